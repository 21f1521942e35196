//! The embedded, single-machine storage engine.
//!
//! All reads are served from memory. The files exist only to rebuild that memory, and keep one promise: the store
//! either opens with every synced write that it acknowledged, or refuses to open.
//!
//! # Files
//!
//! | File | Content | Module |
//! | --- | --- | --- |
//! | `log-N` | The write-ahead log (WAL) of generation N: a header, and one frame per commit | [`crate::log`] |
//! | `snapshot-N` | The whole state at the start of `log-N`. Generation 1 has none | [`crate::snapshot`] |
//! | `mark` | The last revision that reached the log | [`crate::mark`] |
//! | `unsynced` | The writes after the last frame that must survive a crash of the process | [`crate::unsynced`] |
//! | `reserve` | Zeros, which are given up on a full disk so that deletions still work | [`crate::reserve`] |
//!
//! Each frame ([`crate::frame`]) carries its own checksum and that of the frame before it, and each log's header says
//! where the previous log ends. Logs and snapshots are created as `NAME.new`, synced and renamed, so a file under its
//! real name always has a whole header, and a snapshot is complete.
//!
//! # A commit
//!
//! One writer at a time ([`crate::writer`]) takes all queued transactions through these steps:
//!
//! 1. It checks each one's expectations against memory and the batch so far, and gives it the next revision. A crash
//!    here leaves no trace.
//! 2. It appends the batch to the log as one frame, and waits until that is durable. A crash leaves the whole frame or
//!    a torn one. A torn frame at the end is cut off at the next start; a whole one is replayed, although no client was
//!    told. If the append fails, the frame is invalidated and the whole batch fails.
//! 3. It writes the revision to the mark, without a sync. The mark may therefore lag behind the log, but is never ahead
//!    of it.
//! 4. It applies the batch to memory, where reads and watches see it, and then acknowledges it. So nobody sees a synced
//!    write that a crash could undo.
//!
//! [`Durability::Relaxed`](crate::Durability::Relaxed) writes skip steps 2 and 3. They go out with the next frame,
//! after `relaxed_age_max` at the latest, and a crash before that loses them. Two rules keep such a loss from
//! misleading clients. Each frame reserves a range of revisions ahead of it, and a start after a crash skips that
//! range, so no revision is issued twice. And a collection is recorded as relaxed before its first such write is
//! acknowledged; after a crash its history is discarded, so that its watchers list again.
//! [`Durability::Written`](crate::Durability::Written) writes are relaxed too, but also go to `unsynced` before step 4.
//!
//! # A snapshot
//!
//! A snapshot is due when the logs since the last one exceed both `log_bytes_min` and the size of the data, or when the
//! encryption keys have changed ([`crate::disk`]).
//!
//! 1. The writer flushes relaxed writes and starts `log-N+1`. After a crash here, replay runs through both logs.
//! 2. A thread writes `snapshot-N+1` from the entries of that moment, while commits continue. A crash leaves a `.new`
//!    file, which the next start deletes.
//! 3. The older generations stay for `history_disk_age_min`, within `history_disk_bytes_max`, and are then deleted, the
//!    oldest first. Until then they provide history for watches, and a second copy. A change of keys or a full disk
//!    removes them at once.
//!
//! # Lost files
//!
//! At most once a second, before a write or while idle, and at a shutdown, the writer checks that the files are still in
//! place. It replaces lost ones with a snapshot of the memory, and refuses writes while it cannot. It also reads all
//! checksums after [`Embedded::read`] has found damage, which that call signals by changing the time of the lock file.
//!
//! # A start
//!
//! [`crate::opening`] changes nothing while it reads. It replays from the oldest snapshot that has all of its later
//! logs, which gives the most history, and falls back to newer ones if a file is damaged. Where the frames end, it must
//! tell a torn, unacknowledged write from a loss:
//!
//! | Finding | Meaning | Result |
//! | --- | --- | --- |
//! | The last frame records a clean shutdown | Nothing is missing, even if the mark is | Opens |
//! | The log reaches the mark's revision | Any rest is a torn write | Opens, after the reserved revisions |
//! | The log ends before the mark's revision | It was truncated or replaced | [`StoreError::Damaged`] |
//! | A valid frame follows an invalid one | Corruption: a frame is durable before the next begins | [`StoreError::Damaged`] |
//! | No clean shutdown, and no readable mark | Completeness cannot be proved | [`StoreError::Damaged`] |
//!
//! One loss goes unnoticed: after a power failure, damage to the last frames of the log, if the mark's updates for them
//! had not reached the disk either.
//!
//! With [`Options::accept_data_loss`], a damaged store is rebuilt as a new snapshot of what is readable. Such a store,
//! like a backup ([`crate::backup`]), may hold less than clients have seen. Its first start therefore writes a snapshot in
//! which all entries have far higher revisions ([`crate::jump`]). It has no history, so every older watch fails as
//! compacted and its client lists again.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use coracle_tasks::{broadcast, spawn_thread};
use tokio::sync::{mpsc, oneshot};

use crate::disk::{Disk, Loaded};
use crate::lock::DirLock;
use crate::memory::{Limits, Memory};
use crate::progress::Progress;
use crate::writer::{self, Reply, Request, Writer};
use crate::{Encryptor, Entry, Export, Key, Outcome, Page, Range, Revision, Store, StoreError, Transaction, Watch};

/// Options for [`Embedded::open`].
#[derive(Clone, Default)]
pub struct Options {
    /// The bounds on history, queued writes and files.
    pub limits: Limits,
    /// Encrypts values on disk. `None` stores them in plaintext.
    pub seal: Option<Arc<dyn Encryptor>>,
    /// The directory is expected to contain data, so an empty one is an error and not a new store.
    pub must_exist: bool,
    /// Opens the store with the data that is still readable, even if acknowledged writes were lost.
    pub accept_data_loss: bool,
}

/// A store that owns a directory.
pub struct Embedded {
    dir: PathBuf,
    progress: Arc<Progress>,
    memory: Arc<Memory>,
    writer: Arc<Mutex<Writer>>,
    requests: mpsc::Sender<Request>,
    seal: Option<Arc<dyn Encryptor>>,
}

impl Embedded {
    /// Returns whether `dir` contains a store or the remains of one.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        crate::opening::exists(dir)
    }

    /// Copies the store in `dir`, which another process may be using, to the directory `target`. Blocks.
    pub fn copy(dir: &Path, target: &Path) -> Result<(), StoreError> {
        crate::backup::copy(dir, target)
    }

    /// Returns the entries of the store in `dir`, which another process may be using, with every write that was
    /// acknowledged before the call. It has that process write damaged files again. Blocks.
    pub fn read(dir: &Path, options: &Options) -> Result<Export, StoreError> {
        let replay = crate::opening::open_in_use(dir, options)?.replay;
        let checkpoint = replay.checkpoint();
        let (entries, _) = replay.finish()?;

        let entries = entries.into_iter().map(|(key, entry)| (key.collection, entry));
        Ok(Export::sorted(Revision(checkpoint.revision.max(checkpoint.reserved)), entries.collect()))
    }

    /// Returns the highest revision that the files in `dir` still name, even if the store is damaged. Blocks briefly.
    #[must_use]
    pub fn last_known_revision(dir: &Path) -> Revision {
        crate::opening::last_known_revision(dir)
    }

    /// Opens or creates the store in `dir`, blocking while it loads. Fails with [`StoreError::Damaged`], without
    /// modifying anything, if an acknowledged write is missing.
    pub fn open(dir: &Path, options: Options) -> Result<Self, StoreError> {
        Self::open_above(dir, options, Revision(0))
    }

    fn open_above(dir: &Path, options: Options, floor: Revision) -> Result<Self, StoreError> {
        let io = |error: std::io::Error| StoreError::Io { path: dir.to_owned(), detail: error.to_string() };
        std::fs::create_dir_all(dir).map_err(io)?;
        let lock = DirLock::take(dir)?;
        let Loaded { disk, revision, entries, history } = Disk::open(dir, &options, floor)?;
        let expiries: Vec<(u64, Key)> =
            entries.iter().filter_map(|(key, entry)| Some((entry.expires_at?, key.clone()))).collect();
        let memory = Arc::new(Memory::new(options.limits, revision, entries, history));
        let (requests, receiver) = mpsc::channel(options.limits.queue_max);
        let writer = Writer::new(disk, Arc::clone(&memory), expiries, options.seal.clone());
        let writer = Arc::new(Mutex::new(writer));
        let thread_writer = Arc::clone(&writer);
        let progress = Arc::new(Progress::default());
        let thread_progress = Arc::clone(&progress);
        let runtime = broadcast::runtime(tokio::runtime::Builder::new_current_thread().enable_time()).map_err(io)?;
        spawn_thread("store-writer", move || {
            let closed = writer::run(&thread_writer, &thread_progress, receiver, &runtime);
            drop(lock);
            if let Some(closed) = closed {
                let _ = closed.send(());
            }
        })
        .map_err(io)?;
        Ok(Self { dir: dir.to_owned(), progress, memory, writer, requests, seal: options.seal })
    }

    /// Returns the limit on memory that is in effect, for [`Limits::earlier_memory_bytes_max`].
    #[must_use]
    pub fn memory_bytes_max(&self) -> u64 {
        coracle_tasks::locked(&self.writer).quota.memory_bytes_max()
    }

    /// Returns every entry, as of one revision.
    #[must_use]
    pub fn export(&self) -> Export {
        Export::of(&self.memory)
    }

    /// Writes `export` to a new store in `dir`. Like a backup, that store starts with far higher revisions than the
    /// export's. Blocks briefly.
    #[coracle_tasks::boxed]
    pub async fn import(dir: &Path, options: Options, export: Export) -> Result<(), StoreError> {
        let staging = dir.with_extension("importing");
        let written = async {
            let store = Self::open_above(&staging, options, export.revision)?;
            for writes in export.batches() {
                store.commit(Transaction { writes, ..Transaction::default() }).await?;
            }
            store.close().await;
            Self::copy(&staging, dir)
        };
        let written = written.await;
        written.and(std::fs::remove_dir_all(&staging).map_err(|error| crate::files::failure(&staging, &error)))
    }

    /// Commits on the calling thread if the writer is idle; otherwise returns the transaction.
    fn try_commit_inline(&self, transaction: Transaction) -> Result<Result<Outcome, StoreError>, Transaction> {
        let Ok(mut writer) = self.writer.try_lock() else { return Err(transaction) };
        let outcome = self.progress.during(|| writer.commit(transaction))?;
        if writer.needs_maintenance() {
            // If the queue is full, the writer thread is about to wake anyway.
            let _ = self.requests.try_send(Request::Wake);
        }
        Ok(outcome)
    }
}

#[async_trait]
impl Store for Embedded {
    async fn commit(&self, mut transaction: Transaction) -> Result<Outcome, StoreError> {
        if transaction.may_block {
            match self.try_commit_inline(transaction) {
                Ok(outcome) => return outcome,
                Err(returned) => transaction = returned,
            }
        }
        let (reply, response) = Reply::new(&mut transaction);
        self.requests.try_send(Request::Commit(transaction, reply)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => StoreError::Busy,
            mpsc::error::TrySendError::Closed(_) => StoreError::Closed,
        })?;
        response.await.unwrap_or(Err(StoreError::Closed))
    }

    async fn get(&self, key: &Key) -> Result<Option<Arc<Entry>>, StoreError> {
        Ok(self.memory.get(key))
    }

    async fn range(&self, range: Range) -> Result<Page, StoreError> {
        self.memory.range(&range)
    }

    async fn revision(&self) -> Result<Revision, StoreError> {
        Ok(self.local_revision())
    }

    fn watch(&self, collection: &str, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        Watch::start(Arc::clone(&self.memory), collection, prefix, after)
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.memory.compact(revision);
        Ok(())
    }

    fn local_get(&self, key: &Key) -> Option<Arc<Entry>> {
        self.memory.get(key)
    }

    fn local_range(&self, collection: &str, prefix: &str) -> Vec<Arc<Entry>> {
        self.memory.local_range(collection, prefix)
    }

    fn local_page(&self, range: &Range) -> Result<Page, StoreError> {
        self.memory.range(range)
    }

    fn local_export(&self) -> Export {
        self.export()
    }

    fn local_size(&self, collection: &str) -> (usize, usize) {
        self.memory.size(collection)
    }

    fn write_error(&self) -> Option<StoreError> {
        let Some(time) = self.progress.stalled_for(std::time::Instant::now()) else { return self.memory.write_error() };
        Some(StoreError::Io {
            path: self.dir.clone(),
            detail: format!("a write has not ended for {}s", time.as_secs()),
        })
    }

    fn local_revision(&self) -> Revision {
        self.memory.read().revision
    }

    fn local_collection_revision(&self, collection: &str) -> Revision {
        self.memory.collection_revision(collection)
    }

    fn changes(&self, collection: &str) -> tokio::sync::watch::Receiver<Revision> {
        self.memory.changes(collection)
    }

    fn is_stale(&self, collection: &str, entry: &Entry) -> bool {
        self.seal.as_ref().is_some_and(|seal| seal.current(collection) != entry.seal)
    }

    async fn close(&self) {
        let (done, finished) = oneshot::channel();
        if self.requests.send(Request::Close(done)).await.is_ok() {
            let _ = finished.await;
        }
    }
}
