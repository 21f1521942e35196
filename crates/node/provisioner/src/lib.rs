//! The `local-path` provisioner. Each PVC of that class gets a directory on a node, created when its first pod is
//! scheduled and deleted with the PVC.
//!
//! [`run`] is the control plane's half, and the only one that reads or writes PVCs and PVs. [`node::run`] does the file
//! system work that it asks for in an annotation of the Node. So a node can affect only the volumes that are on it.
//!
//! The PVs are of type `local`, so the scheduler keeps pods with their data and the kubelet applies `fsGroup`. The
//! requested size is enforced if the file system has project quotas. A provisioned PV never causes a deletion outside
//! the volumes directory, whatever path it names.

mod clone_sources;
pub mod node;
mod orphans;
mod plan;
mod requests;
mod run;

use coracle_well_known::names;
#[cfg(test)]
mod tests;
mod volume;

pub use requests::DIRECTORY_ANNOTATION;
pub use run::run;
pub use volume::allows;

/// The value of `provisioner` in StorageClasses.
pub const PROVISIONER: &str = names::LOCAL_PATH_PROVISIONER;

/// Configuration of the control plane's half.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// Whether to reclaim the PVs that users created, as kube-controller-manager does on its own machine.
    pub reclaim_manual_volumes: bool,
    /// Whether to create volumes. Those that exist are reclaimed and expanded regardless.
    pub provision: bool,
}

fn failed(verb: &'static str, resource: &str, message: impl ToString) -> coracle_driver::Failure {
    coracle_driver::Failure {
        verb,
        resource: resource.to_owned(),
        message: message.to_string(),
        reason: String::new(),
        requeue_after: None,
    }
}
