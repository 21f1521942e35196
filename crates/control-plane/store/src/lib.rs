//! Revisioned keyspace with watch, durable by group commit.
//!
//! [`Store`] is what the API server needs: compare-and-swap transactions that each take one [`Revision`], ranges at the
//! present or a recent revision, watches that start from a revision, expiry, compaction. [`Embedded`] keeps the present state
//! and a bounded history in memory and makes writes durable in a log: one writer thread appends everything that waits as one
//! frame, syncs, and acknowledges. A log that has grown long gives way to a snapshot of what there is. The cost of that
//! decision: all keys fit in memory. Logs are kept for some minutes after that, so that watches go on over a restart.
//!
//! What is read at a start is checked to be what was acknowledged before: each frame vouches for those before it, and a mark
//! beside the log tells of one that ends too early. A store with less refuses to open.
//!
//! Values may be sealed on their way to the disk ([`Seal`]); memory holds them as they are.
//!
//! Only this crate knows bytes on disk. It never knows what the values mean, apart from where a value shows its revision.

mod backup;
mod blocks;
mod disk;
mod embedded;
mod error;
mod files;
mod frame;
mod hash;
mod lock;
mod log;
mod mark;
mod memory;
mod model;
mod opening;
mod record;
mod replay;
mod reserve;
mod seal;
mod snapshot;
mod watch;
mod writer;

pub use embedded::{Embedded, Options};
pub use error::StoreError;
pub use memory::Limits;
pub use model::{
    Condition, Content, Durability, Entry, Event, Expectation, Held, Key, Outcome, Page, Range, Revision, Store,
    Transaction, Write,
};
pub use seal::{Opened, Seal, SealId, Sealed};
pub use watch::{Batch, Watch};
