//! Volumes on the node's own disk: claims of the class `local-path` get a folder each, made when their first pod has been
//! given a node, and removed with the claim.
//!
//! [`ensure_class`] makes the class, the default one; [`run`] serves the claims whose node is ours and gives back the
//! volumes that it made. What a claim gets is decided in [`volume`]; folders are made and removed in [`folders`]. A volume
//! is a `local` one, so that the scheduler keeps its pods where the data is and the kubelet gives it the group that a pod
//! asks for. How much a claim may hold is written down and not enforced. Nothing outside the one folder is ever touched,
//! whatever an object says.

mod class;
mod folders;
mod run;
mod volume;

use std::path::PathBuf;

pub use class::ensure_class;
pub use run::run;

/// What classes call us by.
pub const PROVISIONER: &str = "coracle.local/local-path";

/// Whose disk is given out.
#[derive(Debug, Clone)]
pub struct Config {
    pub node_name: String,
    /// Holds one folder for each volume.
    pub folder: PathBuf,
}
