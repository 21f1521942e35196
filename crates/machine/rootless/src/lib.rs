//! The namespaces in which an ordinary user runs clusters and containers.
//!
//! Each user has one set of user, mount, network and cgroup namespaces, which stands for the host. A command that needs root
//! calls [`enter`] and goes on as root there. A process of its own, the keeper, creates and holds the namespaces, runs pasta
//! for connections to the outside, and relays ports of the host to the inside. It ends when nothing else is left in them.
//!
//! The keeper stays in the host's network, so it can relay ports in both directions without pasta, and so do the
//! commands that pull images. A relay lasts as long as a connection to the keeper (the API, `run -p`), or as a
//! cluster's run directory (Services, the Ingress), so it ends when what it leads to does.

mod advice;
mod cgroup;
mod enter;
mod forward;
mod host;
mod host_files;
mod ids;
mod keeper;
mod load_balancer;
mod logout;
mod mount_source;
mod protocol;
mod relay;
mod services;
mod state;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

pub use advice::{Lack, Topic};
pub use enter::{Reach, enter, has_namespaces, keeper_ended, lacks, leave, localhost_port, may_own};
pub use forward::{Forward, Held, Protocol, Publisher, hold};
pub use host::{dial_from_host, host_address, host_address_file, host_snapshot};
pub use host_files::check_host_path;
pub use keeper::run_internal_command;
pub use load_balancer::OnLocalhost;
pub use mount_source::{MountSource, MountUser, check_mount_source, mount_source};
pub use relay::{Listener, Relay, Target};
pub use services::{internal_ips, publish_services, source_ranges};

/// The address of the user's network namespace, at which the keeper reaches what listens on all addresses.
pub const NODE_IP: Ipv4Addr = Ipv4Addr::new(10, 254, 254, 2);

/// Returns whether this process is in the namespaces of an ordinary user. It is root there, but not on the host.
#[must_use]
pub fn is_inside() -> bool {
    Path::new(state::STATE_LINK).is_symlink()
}

/// In a user's namespaces, returns the network namespace that stands for the host, in which a command need not be.
#[must_use]
pub fn netns() -> Option<&'static Path> {
    is_inside().then(|| Path::new(state::NETNS))
}

/// Returns where to create a socket whose usual place is `path`, so that the user's other programs find it. In the user's
/// namespaces, `/run` is private.
#[must_use]
pub fn shared_socket(path: &Path) -> PathBuf {
    match (std::fs::read_link(state::STATE_LINK), path.file_name()) {
        (Ok(state), Some(name)) if path.parent() == Some(Path::new("/run")) => {
            state::runtime_dir().unwrap_or(state).join(name)
        }
        _ => path.to_owned(),
    }
}

/// Reads a short file, such as one of `/proc`. A missing one is empty.
fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn find_program(name: &str) -> Option<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&search_path).filter(|dir| dir.is_absolute());
    dirs.map(|dir| dir.join(name)).find(|path| rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok())
}
