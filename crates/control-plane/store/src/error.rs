//! Store errors.

use std::path::{Path, PathBuf};

use crate::{Key, Revision};

/// An error from a store operation.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// A range or watch requested a revision that is no longer in the history.
    #[error("revision {requested} has been compacted, the oldest is {oldest}")]
    Compacted { requested: Revision, oldest: Revision },
    /// A range requested a revision that does not exist yet.
    #[error("revision {requested} is in the future, the latest is {latest}")]
    Future { requested: Revision, latest: Revision },
    #[error("no space left on the disk of {path}; free some and try again")]
    DiskFull { path: PathBuf },
    #[error("failed to access {path}: {detail}")]
    Io { path: PathBuf, detail: String },
    /// The files are corrupt or lack acknowledged writes. Nothing was modified.
    #[error("{} is damaged: {reason}. {}", path.display(), remedy(path))]
    Damaged { path: PathBuf, reason: String },
    #[error("{path} was written by a pre-release version and cannot be read; remove the cluster with `coracle reset`")]
    OldFormat { path: PathBuf },
    #[error(
        "data directory {path} has format {found}, but this version supports up to {supported}; run the newer version that wrote it"
    )]
    NewerFormat { path: PathBuf, found: u64, supported: u64 },
    #[error(
        "data directory {path} is in use by process {pid}; stop that process first, or choose another directory with --data-dir"
    )]
    Locked { path: PathBuf, pid: String },
    /// A value could not be encrypted or decrypted.
    #[error("failed to encrypt or decrypt {}/{}: {detail}", key.collection, key.name)]
    Encryption { key: Key, detail: String },
    /// No etcd member with a leader could be reached. Nothing was written.
    #[error("etcd is unavailable: {detail}")]
    Unavailable { detail: String },
    /// A write was sent to etcd, and its outcome is unknown.
    #[error("etcd did not confirm the write, which may still take effect: {detail}")]
    Unconfirmed { detail: String },
    #[error(
        "etcdserver: mvcc: database space exceeded; delete objects, compact and defragment etcd, then run `etcdctl alarm disarm`"
    )]
    EtcdFull,
    /// The etcd options or data are unusable, or etcd rejected a request. Retrying does not help.
    #[error("{detail}")]
    Etcd { detail: String },
    /// The write queue is full; nothing was written.
    #[error("too many writes are waiting")]
    Busy,
    #[error("the store is closed")]
    Closed,
}

fn remedy(path: &Path) -> String {
    let dir = path.parent().unwrap_or(path).display();
    format!(
        "Restore the directory {dir} from a backup, start once with --accept-data-loss to continue with the readable data, or remove the cluster with `coracle reset`"
    )
}
