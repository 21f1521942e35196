//! Errors of preparing a cluster. Each message names the file and, if there is one, the remedy.

use std::path::PathBuf;

/// Result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{verb} {}", path.display())]
    File { verb: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{verb} {}: permission denied: run this as {owner}", path.display())]
    Denied { verb: &'static str, path: PathBuf, owner: String },
    #[error("data directory {} is in use by process {pid}: stop that one first, or choose another with --data-dir", path.display())]
    InUse { path: PathBuf, pid: String },
    #[error("data directory {} was written by a newer Coracle (format {found}, this one supports {known}): use that version, or another --data-dir", path.display())]
    Newer { path: PathBuf, found: u32, known: u32 },
    #[error("the cluster in {} has {setting} {stored}, not {requested}: omit the flag, or create a new cluster with another --data-dir (or after `coracle reset`)", path.display())]
    Changed { path: PathBuf, setting: &'static str, stored: String, requested: String },
    #[error("{setting} {value:?} is not valid: {reason}")]
    Setting { setting: &'static str, value: String, reason: String },
    #[error("{} is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error("{} is not empty: choose a new directory", .0.display())]
    NotEmpty(PathBuf),
    #[error("data directory {} is a file: pass a directory with --data-dir", .0.display())]
    NotADirectory(PathBuf),
    #[error("the cluster in {} has lost its data: {} is gone. Put it back from a copy, or remove the rest of the cluster with `coracle reset` and create a new one", root.display(), store.display())]
    Lost { root: PathBuf, store: PathBuf },
    #[error("credentials")]
    Pki(#[from] coracle_pki::Error),
    #[error("{0}")]
    Kubeconfig(String),
    #[error("there is no cluster in {}: pass its data directory with --data-dir, or create one with `coracle up`", .0.display())]
    NoCluster(PathBuf),
    #[error("cannot reach the cluster in {}: {reason}", path.display())]
    Control { path: PathBuf, reason: String },
    #[error("the cluster in {} is not running", .0.display())]
    NotRunning(PathBuf),
    #[error("the cluster in {} has no node, and so no images: it was started with --no-node", .0.display())]
    NoNode(PathBuf),
    #[error("{} belongs to a worker, not to a control plane: start the worker with `coracle join`, or leave its cluster with `coracle reset`", .0.display())]
    Worker(PathBuf),
    /// An error returned by the running cluster.
    #[error("{0}")]
    Refused(String),
}
