//! The container runtime behind the CRI traits.
//!
//! [`Runtime`] implements [`coracle_cri::RuntimeService`] and [`coracle_cri::ImageService`]. Each pod has one small
//! process, the shim, which is the parent of its containers and outlives the runtime. After a restart the runtime loads
//! its records and reconnects to the shims. So no state is lost when the runtime exits, and no pause image is needed.
//!
//! [`standalone`] runs single containers outside of pods, for the container engine.
//!
//! The shim is the same executable, so the binary must call [`run_internal_command`] first thing in `main`.
//!
//! The runtime never talks to the Kubernetes API, and never touches a cgroup or process that it did not create. The
//! only foreign mounts it changes are those it makes shared for mount propagation.
//!
//! A pod's record is written before anything else is created for it, so the next start can clean up after a crash. An
//! orphaned shim exits when it sees that its socket directory was moved.
//!
//! For a handler that names an OCI runtime, the shim's child mounts the root and the volumes, runs that program and
//! exits. The shim inherits the container and treats it like any other.

mod adopt;
mod apparmor;
mod cdi;
mod client;
mod container;
mod failure;
mod features;
mod handlers;
mod hooks;
mod host_shutdown;
mod image_users;
mod image_volumes;
mod images;
mod init;
mod json_log;
mod null;
mod oci;
mod prepare;
mod privileges;
mod propagation;
mod readiness;
mod records;
mod refused_files;
mod runtime;
mod sandbox;
mod seccomp;
mod selinux;
mod service;
mod shim;
mod signals;
mod spec;
pub mod standalone;
mod stats;
mod streams;
mod ulimits;
mod unrecorded;
mod users;

pub use adopt::{pods_too_old, remove_leftovers};
pub use host_shutdown::{is_host_shutting_down, terminate_shims};
pub use image_users::{PodContainer, pod_containers};
pub use refused_files::refused_files;
pub use runtime::{Config, Runtime};
pub use sandbox::is_netns_name;

/// What the fuzzer and the tests that need kernel headers use beside the public items.
#[doc(hidden)]
pub mod internals {
    pub use coracle_cdi::is_valid_spec as is_valid_cdi_spec;

    pub use crate::seccomp::is_valid_profile as is_valid_seccomp_profile;
    pub use crate::seccomp::numbers::{Abi, X32_BIT};
}

/// Runs the internal subcommand that `arguments` (starting with the program name) select, and returns its exit code.
/// Returns `None` for any other command line. Must be called before any thread is started.
#[must_use]
pub fn run_internal_command(arguments: &[String]) -> Option<i32> {
    let rest = arguments.get(2..).unwrap_or_default();
    match arguments.get(1).map(String::as_str) {
        Some("shim") => Some(shim::main(rest)),
        Some("shims") => Some(shim::fork_server::main()),
        Some("host-shutdown") => Some(host_shutdown::main()),
        Some(features::PROBE_COMMAND) => Some(features::probe_main(rest)),
        _ => None,
    }
}
