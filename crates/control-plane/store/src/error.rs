//! Store errors.

use std::path::PathBuf;

use crate::{Key, Revision};

/// An error from a store operation.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// A range or watch requested a revision that is no longer in the history.
    #[error("revision {requested} has been compacted, the oldest is {oldest}")]
    Compacted {
        /// The revision that the caller asked for.
        requested: Revision,
        /// The revision at which the history now starts.
        oldest: Revision,
    },
    /// A range requested a revision that does not exist yet.
    #[error("revision {requested} is in the future, the latest is {latest}")]
    Future {
        /// The revision that the caller asked for.
        requested: Revision,
        /// The store's current revision.
        latest: Revision,
    },
    /// The disk or a quota is full. The write had no effect.
    #[error("no space left on the disk of {path}; free some and try again")]
    DiskFull {
        /// The file or directory concerned.
        path: PathBuf,
    },
    /// The write would take a namespace over its share of the store's size limit. It had no effect.
    #[error(
        "{limit} has no more room for {tenant}, which takes {} MiB; {} of {} MiB are in use: delete objects, or raise --store-size-limit",
        held_bytes >> 20, total_bytes >> 20, bytes_max >> 20
    )]
    OverLimit {
        /// Names the limit that is reached.
        limit: &'static str,
        /// The namespace, or the collection of a name without one.
        tenant: String,
        /// The size of its entries.
        held_bytes: u64,
        /// The size of all entries.
        total_bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// A file operation failed for another reason than a full disk.
    #[error("failed to access {path}: {detail}")]
    Io {
        /// The file or directory concerned.
        path: PathBuf,
        /// The operating system's message.
        detail: String,
    },
    /// The files are corrupt or lack acknowledged writes. Nothing was modified.
    #[error("{} is damaged: {reason}. Put a backup in its place with `coracle restore BACKUPS --replace`, where BACKUPS is the value of --backup-to or else DATA-DIR/backups, or start once with --accept-data-loss to continue with the readable data", path.display())]
    Damaged {
        /// The file or directory concerned.
        path: PathBuf,
        /// What is wrong with it and, if that is known, which writes are lost.
        reason: String,
    },
    /// The directory has a database in a format that no release reads.
    #[error("{path} was written by a pre-release version and cannot be read; remove the cluster with `coracle reset`")]
    OldFormat {
        /// The database file.
        path: PathBuf,
    },
    /// The files are from a later version. Nothing was modified.
    #[error(
        "data directory {path} has format {found}, but this version supports up to {supported}; run the newer version that wrote it"
    )]
    NewerFormat {
        /// The store's directory.
        path: PathBuf,
        /// The format of the files.
        found: u64,
        /// The newest format that this version reads.
        supported: u64,
    },
    /// Another process has the store open.
    #[error(
        "data directory {path} is in use by process {pid}; stop that process first, or choose another directory with --data-dir"
    )]
    Locked {
        /// The store's directory.
        path: PathBuf,
        /// The process, as the lock file names it.
        pid: String,
    },
    /// A value could not be encrypted or decrypted.
    #[error("failed to encrypt or decrypt {}/{}: {detail}", key.collection, key.name)]
    Encryption {
        /// The entry whose value it is.
        key: Key,
        /// The provider's message, such as which key is missing.
        detail: String,
    },
    /// No etcd member with a leader could be reached. Nothing was written.
    #[error("etcd is unavailable: {detail}")]
    Unavailable {
        /// The member that was tried, and how it failed.
        detail: String,
    },
    /// A write was sent to etcd, and its outcome is unknown.
    #[error("etcd did not confirm the write, which may still take effect: {detail}")]
    Unconfirmed {
        /// The member that was tried, and how it failed.
        detail: String,
    },
    /// etcd has reached its space quota, and accepts no writes that need more.
    #[error(
        "etcdserver: mvcc: database space exceeded; delete objects, compact and defragment etcd, then run `etcdctl alarm disarm`"
    )]
    EtcdFull,
    /// etcd rejected a write for its size. Nothing was written.
    #[error("etcdserver: request is too large; etcd's --max-request-bytes sets the limit")]
    EtcdTooLarge,
    /// The etcd options or data are unusable, or etcd rejected a request. Retrying does not help.
    #[error("{detail}")]
    Etcd {
        /// The whole message.
        detail: String,
    },
    /// The write queue is full; nothing was written.
    #[error("too many writes are waiting")]
    Busy,
    /// The store was closed, or its thread has ended.
    #[error("the store is closed")]
    Closed,
}
