//! A revisioned key-value store with watches, made durable by group commit.
//!
//! [`Store`] is the interface that the API server needs: compare-and-swap transactions that each take a [`Revision`],
//! ranges at the current or a recent revision, watches from a revision, expiry and compaction. [`Embedded`] keeps the
//! current state and a bounded history in memory, so all keys must fit there. One writer thread appends all queued
//! transactions to a log as one frame, syncs it and acknowledges them. A long log is replaced by a snapshot, and is
//! retained for a few more minutes so that watches can resume after a restart.
//!
//! On startup the store verifies that it has every acknowledged write, and refuses to open otherwise: frame checksums
//! are chained, and a separate mark file detects a truncated log.
//!
//! [`Etcd`] keeps the data in an etcd cluster that several processes share, and mirrors it into the same memory index.
//!
//! Values can be encrypted on disk ([`Encryptor`]); in memory they are plaintext.
//!
//! The on-disk format is private to this crate. Values are opaque to it, except for the offset of their revision.

mod backup;
mod blocks;
mod disk;
mod embedded;
mod error;
mod etcd;
mod export;
mod files;
mod frame;
mod hash;
mod index;
mod jump;
mod lock;
mod log;
mod mark;
mod memory;
mod model;
mod opening;
mod progress;
mod quota;
mod record;
mod replay;
mod reserve;
mod seal;
mod snapshot;
mod unsynced;
mod watch;
mod writer;

pub use embedded::{Embedded, Options};
pub use error::StoreError;
pub use etcd::{Etcd, EtcdOptions, connect_to_member};
pub use export::Export;
pub use index::{Extract, Indexed};
pub use memory::Limits;
pub use model::{
    Allowance, Condition, Content, Durability, Entry, Event, Expectation, Guard, Key, Outcome, Page, Range, Revision,
    Store, Transaction, Write,
};
pub use seal::{Encryptor, Opened, SealError, SealId, Sealed};
pub use watch::{Batch, Watch};
