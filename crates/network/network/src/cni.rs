//! The Container Network Interface, in both directions. Source: the CNI specification 1.1.
//!
//! [`Plugins`] is a pod network that runs the plugins of a configuration directory. [`plugin`] makes our own pod network
//! a plugin that another container runtime can run.

mod attachment;
pub mod chain;
mod exec;
mod list;
pub mod offer;
mod orphans;
pub mod plugin;
mod runtime;
mod store;

pub use runtime::{Config, Plugins};

/// The versions that have plugin chains and the current form of results, oldest first.
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// containerd's capability for a pod's annotations.
const POD_ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";
const VALID_ATTACHMENTS: &str = "cni.dev/valid-attachments";
