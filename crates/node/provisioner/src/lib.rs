//! The `local-path` provisioner. Each PVC of that class gets a directory on the node, created when its first pod is
//! scheduled and deleted with the PVC.
//!
//! [`ensure_class`] creates the default StorageClass. [`run`] provisions PVCs for this node and reclaims the PVs that
//! it created. Decisions are made in [`volume`], and [`dirs`] does the file system work. The PVs are of type
//! `local`, so the scheduler keeps pods with their data and the kubelet applies `fsGroup`. The requested size is
//! enforced if the file system has project quotas. A provisioned PV never causes a deletion outside the volumes
//! directory, whatever path it names.

mod class;
mod dirs;
mod orphans;
mod quota;
mod run;
mod volume;

use std::path::PathBuf;

pub use class::{ensure_class, remove_class};
pub use orphans::release_orphans;
pub use run::run;

/// The value of `provisioner` in StorageClasses.
pub const PROVISIONER: &str = "coracle.local/local-path";

/// Configuration of the provisioner.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// Holds one directory per volume.
    pub volumes_dir: PathBuf,
    /// Whether to reclaim the PVs that users created, as kube-controller-manager does on its own machine.
    pub reclaim_manual_volumes: bool,
    /// Whether to create volumes. Those that exist are reclaimed and expanded regardless.
    pub provision: bool,
}
