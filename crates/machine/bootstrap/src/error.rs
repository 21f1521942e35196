//! Errors of preparing a cluster. Each message names the file and, if there is one, the remedy.

use std::path::PathBuf;

/// Result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a cluster's files could not be prepared or used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file operation failed.
    #[error("{verb} {}", path.display())]
    File {
        /// The operation, such as `write`.
        verb: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The current user may not access a file.
    #[error("{verb} {}: permission denied: run this as {owner}", path.display())]
    Denied {
        /// The operation, such as `write`.
        verb: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The user who may.
        owner: String,
    },
    /// Another process has locked the data directory.
    #[error("data directory {} is in use by process {pid}: stop that one first, or choose another with --data-dir", path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The process that holds the lock.
        pid: String,
    },
    /// The data directory is from a later version.
    #[error("data directory {} was written by a newer Coracle (format {found}, this one supports {known}): use that version, or another --data-dir", path.display())]
    Newer {
        /// The data directory.
        path: PathBuf,
        /// The format of the directory.
        found: u32,
        /// The newest format that this version reads.
        known: u32,
    },
    /// A flag contradicts a setting that was fixed when the cluster was created.
    #[error("the cluster in {} has {setting} {stored}, not {requested}: omit the flag, or create a new cluster with {}", path.display(), another_place(path))]
    Changed {
        /// The data directory.
        path: PathBuf,
        /// The name of the setting.
        setting: &'static str,
        /// The cluster's value.
        stored: String,
        /// The flag's value.
        requested: String,
    },
    /// A setting's value is unusable.
    #[error("{setting} {value:?} is not valid: {reason}")]
    Setting {
        /// The name of the setting.
        setting: &'static str,
        /// The value as it was given.
        value: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A file exists, but its content is unusable.
    #[error("{} is damaged: {reason}", path.display())]
    Damaged {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A new data directory holds a file of the user that a start would overwrite.
    #[error("{} is no file of a cluster, and would be overwritten: move it away, or choose another --data-dir", .0.display())]
    Foreign(PathBuf),
    /// The path of the data directory is a file.
    #[error("data directory {} is a file: pass a directory with --data-dir", .0.display())]
    NotADirectory(PathBuf),
    /// The cluster has stored data before, but its store is missing.
    #[error("the cluster in {} has lost its data: {} is gone. Put it back from a copy, run `coracle restore BACKUPS --replace`, where BACKUPS is the value of --backup-to or else DATA-DIR/backups, or remove the rest of the cluster, with its volumes, by `coracle reset`", root.display(), store.display())]
    Lost {
        /// The data directory.
        root: PathBuf,
        /// Where the store should be.
        store: PathBuf,
    },
    /// A key or certificate could not be created or read.
    #[error("credentials")]
    Pki(#[from] coracle_pki::Error),
    /// A kubeconfig could not be read or changed.
    #[error("{0}")]
    Kubeconfig(String),
    /// This data directory has no cluster.
    #[error("there is no cluster in {}: pass its data directory with --data-dir, or create one with `coracle up`", .0.display())]
    NoCluster(PathBuf),
    /// The exchange with the running cluster failed.
    #[error("cannot reach the cluster in {}: {reason}", path.display())]
    Control {
        /// The data directory.
        path: PathBuf,
        /// How it failed.
        reason: String,
    },
    /// The cluster in this data directory is stopped.
    #[error("the cluster in {} is not running", .0.display())]
    NotRunning(PathBuf),
    /// The cluster in this data directory runs only a control plane.
    #[error("the cluster in {} has no node, and so no images: it was started with --no-node", .0.display())]
    NoNode(PathBuf),
    /// This data directory is a worker's, and the command needs a control plane's.
    #[error("{} belongs to a worker, not to a control plane: start the worker with `coracle join`, or leave its cluster with `coracle reset`", .0.display())]
    Worker(PathBuf),
    /// An error returned by the running cluster.
    #[error("{0}")]
    Refused(String),
}

/// Returns where a new cluster can go if there is one in `data_dir`.
fn another_place(data_dir: &std::path::Path) -> String {
    match crate::named::name_of(data_dir) {
        Some(name) => format!("another --name (or after `coracle cluster rm {name}`)"),
        None => "another --data-dir (or after `coracle reset`)".to_owned(),
    }
}
