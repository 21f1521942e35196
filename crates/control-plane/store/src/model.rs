//! The store's data model and the [`Store`] trait.

use std::any::Any;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;

use crate::disk::unix_now;
use crate::{Indexed, Limits, SealId, StoreError, Watch};

/// A position in the global history. Each committed transaction takes at least one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies an entry. A collection is the unit of listing and watching, and is ordered by name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    /// The group of entries that are listed and watched together, such as all pods.
    pub collection: Arc<str>,
    /// Unique within the collection.
    pub name: Arc<str>,
}

impl Key {
    /// Creates a key. Passing an `Arc<str>` shares it instead of copying.
    #[must_use]
    pub fn new(collection: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self { collection: collection.into(), name: name.into() }
    }
}

/// A value to write. The store inserts the write's revision, in decimal, at offset `revision_at`.
#[derive(Debug, Clone, Default)]
pub struct Content {
    /// The value, without its revision.
    pub bytes: Bytes,
    /// A byte offset into `bytes`. With `None` the value is stored as it is.
    pub revision_at: Option<usize>,
}

impl Content {
    /// A value that does not contain its revision.
    #[must_use]
    pub fn plain(bytes: impl Into<Bytes>) -> Self {
        Self { bytes: bytes.into(), revision_at: None }
    }

    pub(crate) fn with_revision(self, revision: Revision) -> Bytes {
        match self.revision_at {
            Some(at) if at <= self.bytes.len() => splice(&self.bytes, at, 0, revision),
            _ => self.bytes,
        }
    }
}

fn splice(bytes: &[u8], at: usize, old_len: usize, revision: Revision) -> Bytes {
    let digits = revision.to_string();
    let mut out = Vec::with_capacity(bytes.len() + digits.len());
    out.extend_from_slice(&bytes[..at]);
    out.extend_from_slice(digits.as_bytes());
    out.extend_from_slice(&bytes[at + old_len..]);
    out.into()
}

/// A cache slot for data that readers derive from a shared value, so that it is computed once.
pub type CacheSlot = OnceLock<Arc<dyn Any + Send + Sync>>;

/// One version of one key, shared by the index, the history and all readers.
#[derive(Default)]
pub struct Entry {
    /// The content, in plaintext and with its revision inserted.
    pub value: Bytes,
    /// The revision that created the key. It changes if the key is deleted and written again.
    pub created: Revision,
    /// The revision that wrote this version.
    pub modified: Revision,
    /// Number of writes to the key since its creation, starting at 1.
    pub version: u64,
    /// Seconds since the Unix epoch.
    pub expires_at: Option<u64>,
    /// The byte offset at which `value` contains `modified`, if it does.
    pub revision_at: Option<usize>,
    /// Caches what a reader derives from the value, for all readers. It is not persisted.
    pub note: CacheSlot,
    /// A bitset that a reader derives from the value, so that ranges can skip entries without parsing them. See
    /// [`Range::tags`].
    pub tags: OnceLock<u64>,
    /// The hash of the field that the collection is indexed by.
    pub(crate) indexed: OnceLock<u64>,
    /// Caches [`crate::Limits::derived_bytes`] of the value.
    pub(crate) derived_bytes: OnceLock<u32>,
    pub(crate) name: Option<Arc<str>>,
    /// The key that the entry is encrypted with on disk.
    pub(crate) seal: SealId,
}

impl Entry {
    /// Returns the entry's name within its collection.
    #[must_use]
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn derived_bytes(&self, collection: &str, limits: &Limits) -> u32 {
        *self.derived_bytes.get_or_init(|| limits.derived_bytes_of(collection, &self.value))
    }

    pub(crate) fn may_have_tags(&self, tags: u64) -> bool {
        tags == 0 || self.tags.get().is_none_or(|actual| actual & tags == tags)
    }

    /// Returns the value with another revision embedded in it, as needed for a deletion event.
    #[must_use]
    pub fn value_at(&self, revision: Revision) -> Bytes {
        let old_len = self.modified.to_string().len();
        match self.revision_at {
            Some(at) if at + old_len <= self.value.len() => splice(&self.value, at, old_len, revision),
            _ => self.value.clone(),
        }
    }

    /// Returns the write that stores this value again, with the rest of its time to live.
    pub(crate) fn to_write(&self, key: Key) -> Write {
        let ttl = self.expires_at.map(|at| Duration::from_secs(at.saturating_sub(unix_now())));
        Write::Put { key, content: self.content(), ttl }
    }

    /// Returns the content that was written, without the revision.
    pub(crate) fn content(&self) -> Content {
        let digits = self.modified.to_string().len();
        match self.revision_at {
            Some(at) if at + digits <= self.value.len() => Content {
                bytes: [&self.value[..at], &self.value[at + digits..]].concat().into(),
                revision_at: Some(at),
            },
            _ => Content::plain(self.value.clone()),
        }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Entry({} at {}, {} bytes)", self.name(), self.modified, self.value.len())
    }
}

/// The memory of an [`Event`] besides its values.
const OVERHEAD_BYTES: usize = 256;

/// A change to one key.
pub struct Event {
    /// The revision of the write.
    pub revision: Revision,
    /// The key's name within the watched collection.
    pub name: Arc<str>,
    /// `None` when the key was deleted.
    pub entry: Option<Arc<Entry>>,
    /// The version before the change; `None` when the key was created.
    pub prev: Option<Arc<Entry>>,
    /// When the event entered the history in memory, from which its age is measured.
    pub at: Instant,
    /// Caches encodings of the event that all watchers share.
    pub note: CacheSlot,
}

impl Event {
    /// Estimates the memory that the event retains. A version is charged to the event that wrote it, and the last one
    /// also to the deletion.
    pub(crate) fn bytes(&self) -> usize {
        let last = self.entry.as_ref().or(self.prev.as_ref());
        last.map_or(0, |entry| entry.value.len()) + OVERHEAD_BYTES
    }

    /// Like [`Self::bytes`], for the worst case: the larger version is charged, with what readers have attached to it.
    pub(crate) fn bytes_max(&self, collection: &str, limits: &Limits) -> u64 {
        let bytes = |entry: &Arc<Entry>| entry.value.len() as u64 + u64::from(entry.derived_bytes(collection, limits));
        self.entry.iter().chain(&self.prev).map(bytes).max().unwrap_or(0) + OVERHEAD_BYTES as u64
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = match (&self.prev, &self.entry) {
            (None, _) => "create",
            (Some(_), Some(_)) => "update",
            (Some(_), None) => "delete",
        };
        write!(f, "{} {action} {}", self.revision, self.name)
    }
}

/// A precondition of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists, in any version.
    Present,
    /// Last written at this revision.
    Modified(Revision),
}

impl Condition {
    /// Returns the condition that a key still has the entry `seen`.
    #[must_use]
    pub fn unchanged(seen: Option<&Entry>) -> Self {
        seen.map_or(Self::Absent, |entry| Self::Modified(entry.modified))
    }

    pub(crate) fn holds(self, current: Option<&Entry>) -> bool {
        match (self, current) {
            (Self::Absent, None) | (Self::Present, Some(_)) => true,
            (Self::Modified(revision), Some(entry)) => entry.modified == revision,
            _ => false,
        }
    }
}

/// A condition on one key.
#[derive(Debug, Clone)]
pub struct Expectation {
    /// The key to check, which the transaction need not write.
    pub key: Key,
    /// What must be true of it.
    pub condition: Condition,
}

/// A write in a transaction.
#[derive(Debug, Clone)]
pub enum Write {
    /// Creates or replaces a key.
    Put {
        /// The key to write.
        key: Key,
        /// Its new value.
        content: Content,
        /// The key is deleted after this time, in whole seconds. With `None` it stays, even if it had a TTL before.
        ttl: Option<Duration>,
    },
    /// Removes a key. If it does not exist, there is no event.
    Delete {
        /// The key to remove.
        key: Key,
    },
}

impl Write {
    /// Returns the key that is written or deleted.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }
}

/// When a transaction is acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Durability {
    /// Once it is on disk.
    #[default]
    Synced,
    /// Once the kernel has it. A power failure may lose it, as if it were relaxed, but a crash of the process does not.
    Written,
    /// As soon as it is visible to readers. A crash within [`crate::Limits::relaxed_age_max`] may lose it.
    Relaxed,
}

/// How far a transaction may grow the store. It counts for the namespace of its first write, which is the part
/// of the name before a slash. A transaction that adds no bytes is always accepted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Allowance {
    /// Up to the namespace's share of [`crate::Limits::bytes_max`].
    Share,
    /// Also into a reserve above that limit.
    Reserve,
    /// By any amount.
    #[default]
    Unlimited,
}

/// A guard that is kept alive until a transaction completes.
pub type Guard = Arc<dyn Any + Send + Sync>;

/// Writes that are applied atomically if all expectations hold.
///
/// Two values of one collection never get the same revision, because a watch resumes after a revision. To that end,
/// [`crate::Etcd`] writes all but a collection's first value earlier, and undoes that if the transaction fails.
#[derive(Debug, Clone, Default)]
pub struct Transaction {
    /// Checked in order, against the state before the writes.
    pub expect: Vec<Expectation>,
    /// Applied in order.
    pub writes: Vec<Write>,
    /// Whether the writes must be on disk before they are acknowledged.
    pub durability: Durability,
    /// How far the writes may grow the store.
    pub allowance: Allowance,
    /// The caller's thread may block on the disk, which is cheaper than handing the write to the writer thread.
    pub may_block: bool,
    /// Dropped when the transaction is committed or fails, which may be long after the caller was cancelled.
    pub guard: Option<Guard>,
}

/// The result of a transaction.
#[derive(Debug, Clone)]
pub enum Outcome {
    /// `entries` has one item for each write, `None` for deletions.
    Committed {
        /// The revision of the first write.
        revision: Revision,
        /// The entries as stored, in the order of the writes.
        entries: Vec<Option<Arc<Entry>>>,
    },
    /// `index` is the expectation that failed and `current` the entry of its key.
    Refused {
        /// A position in [`Transaction::expect`].
        index: usize,
        /// `None` if the key does not exist.
        current: Option<Arc<Entry>>,
    },
}

/// Which entries of a collection to read.
#[derive(Debug, Clone, Default)]
pub struct Range {
    /// The collection to read, in the order of its names.
    pub collection: Arc<str>,
    /// Only names that start with this.
    pub prefix: String,
    /// Only names after this one.
    pub after: Option<String>,
    /// Skips entries whose [`Entry::tags`] lack any of these bits. Entries without tags yet are included.
    pub tags: u64,
    /// Skips most entries with another value of the indexed field.
    pub indexed: Option<Indexed>,
    /// Maximum number of entries; 0 means no limit.
    pub limit: usize,
    /// The revision to read at; `None` means the latest.
    pub at: Option<Revision>,
}

/// The result of a range.
#[derive(Debug, Clone)]
pub struct Page {
    /// In the order of their names.
    pub entries: Vec<Arc<Entry>>,
    /// The revision that the page was read at.
    pub revision: Revision,
    /// Number of entries in the range beyond the limit.
    pub remaining: usize,
}

/// A revisioned key-value store.
///
/// The `local_*` methods return immediately from memory. They may lag behind other writers of a shared engine, but
/// never behind writes acknowledged by this handle. The other methods are consistent.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Applies a transaction atomically. An expectation that fails is an [`Outcome::Refused`], not an error. Dropping
    /// the future does not undo a transaction that is under way.
    async fn commit(&self, transaction: Transaction) -> Result<Outcome, StoreError>;
    /// Returns the key's current entry. It reflects every write acknowledged before the call, by any server.
    async fn get(&self, key: &Key) -> Result<Option<Arc<Entry>>, StoreError>;
    /// Reads a page, as current as [`Store::get`] unless [`Range::at`] is set. Fails if that revision is compacted or
    /// in the future.
    async fn range(&self, range: Range) -> Result<Page, StoreError>;
    /// Returns the latest revision. The `local_*` methods reflect it from then on.
    async fn revision(&self) -> Result<Revision, StoreError>;
    /// Watches the names that start with `prefix` for changes after revision `after`.
    fn watch(&self, collection: &str, prefix: &str, after: Revision) -> Result<Watch, StoreError>;
    /// Compacts the history, so that ranges at older revisions fail.
    async fn compact(&self, revision: Revision) -> Result<(), StoreError>;
    /// Like [`Store::get`], from memory.
    fn local_get(&self, key: &Key) -> Option<Arc<Entry>>;
    /// Returns all entries whose names start with `prefix`, in order, from memory.
    fn local_range(&self, collection: &str, prefix: &str) -> Vec<Arc<Entry>>;
    /// Like [`Store::range`], from memory.
    fn local_page(&self, range: &Range) -> Result<Page, StoreError>;
    /// Returns every entry as of one revision, from memory.
    fn local_export(&self) -> crate::Export;
    /// Returns the number of entries in a collection, from memory.
    fn local_count(&self, collection: &str) -> usize {
        self.local_size(collection).0
    }
    /// Returns the number of entries in a collection and the total size of their values.
    fn local_size(&self, collection: &str) -> (usize, usize);
    /// Returns the revision that memory has reached.
    fn local_revision(&self) -> Revision;
    /// Returns the error that writes currently fail with, until one succeeds again. A write that hangs counts too.
    fn write_error(&self) -> Option<StoreError>;
    /// Returns the revision of the collection's last change.
    fn local_collection_revision(&self, collection: &str) -> Revision;
    /// Returns whether the entry is stored under an outdated key, so that rewriting it unchanged would re-encrypt it.
    fn is_stale(&self, _collection: &str, _entry: &Entry) -> bool {
        false
    }
    /// Returns a receiver that is updated with the collection's revision on every change.
    fn changes(&self, collection: &str) -> tokio::sync::watch::Receiver<Revision>;
    /// Returns whether other processes may write to the same data.
    fn is_shared(&self) -> bool {
        false
    }
    /// Flushes pending writes and rejects later ones.
    async fn close(&self);
}
