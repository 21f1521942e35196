//! Shared test helpers: images built from the host's busybox, a real registry, a real cluster with stock kubectl,
//! machines made of namespaces, and polling.

mod cluster;
mod etcd;
mod image;
mod lab;
mod process;
mod registry;

use std::time::{Duration, Instant};

pub use cluster::{Cluster, Kubectl, Options};
pub use etcd::{EtcdServer, etcd_program};
pub use image::{BUSYBOX, ImageSpec, busybox_files, write_layout};
pub use lab::{Lab, Machine};
pub use process::Process;
pub use registry::Registry;

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Polls `condition` until it returns a value.
///
/// # Panics
/// If it does not within `limit`. `what` names the condition in the message.
pub fn wait_for<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + limit;
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < deadline, "gave up waiting for {what} after {limit:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
