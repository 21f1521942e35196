//! Group commit: takes all queued transactions, checks them in order, commits them together, makes them visible and
//! acknowledges them. This runs on a dedicated thread, except that an uncontended caller commits inline, which saves
//! two thread wakeups.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use crate::disk::{Disk, unix_now};
use crate::memory::{Change, Memory};
use crate::progress::Progress;
use crate::quota::{self, Quota};
use crate::record::Row;
use crate::seal::Sealed;
use crate::{Durability, Encryptor, Entry, Guard, Key, Outcome, Revision, SealError, StoreError, Transaction, Write};

const BATCH_TRANSACTIONS_MAX: usize = 1024;
const PRUNE_INTERVAL: Duration = Duration::from_secs(30);
/// How often a full disk is rechecked.
const FULL_INTERVAL: Duration = Duration::from_secs(1);
/// The files are checked before a write if the last check is this old.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a running snapshot is polled for completion.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);
/// How much an update may grow an object on a full disk: enough to mark it as deleted or to remove finalizers.
const FULL_GROWTH_BYTES_MAX: usize = 512;
/// If the last commit took longer than this, callers do not commit inline.
const BLOCKING_TIME_MAX: Duration = Duration::from_millis(5);
const EXPIRED_PER_BATCH_MAX: usize = 512;

/// The reply channel of a transaction. The caller may have gone away.
pub(crate) struct Reply {
    sender: oneshot::Sender<Result<Outcome, StoreError>>,
    held: Option<Guard>,
}

impl Reply {
    pub(crate) fn new(transaction: &mut Transaction) -> (Self, oneshot::Receiver<Result<Outcome, StoreError>>) {
        let (sender, response) = oneshot::channel();
        (Self { sender, held: transaction.guard.take() }, response)
    }

    fn send(self, response: Result<Outcome, StoreError>) {
        // Drop the guard first: a caller that sees a failure may retry immediately.
        drop(self.held);
        let _ = self.sender.send(response);
    }
}

pub(crate) enum Request {
    Commit(Transaction, Reply),
    /// Wakes the writer thread to do maintenance.
    Wake,
    Close(oneshot::Sender<()>),
}

pub(crate) struct Writer {
    disk: Disk,
    memory: Arc<Memory>,
    /// Includes the batch in progress.
    pub(crate) quota: Quota,
    revision: Revision,
    /// The latest version of each key that is acknowledged but not yet on disk.
    pending: BTreeMap<Key, Pending>,
    pending_since: Option<Instant>,
    expiries: BinaryHeap<Reverse<(u64, Key)>>,
    pruned: Instant,
    seal: Option<Arc<dyn Encryptor>>,
    /// Set while the disk is full, to the time of the last check. Only writes that free space are accepted.
    full_since: Option<Instant>,
    /// The last commit exceeded [`BLOCKING_TIME_MAX`].
    is_slow: bool,
    is_closed: bool,
    checked: Instant,
    /// Why the files cannot be brought back after they were lost. No write is accepted meanwhile.
    loss: Option<StoreError>,
}

/// A write that is not yet on disk.
struct Pending {
    entry: Option<Arc<Entry>>,
    sealed: Option<Vec<u8>>,
    revision: Revision,
}

/// A batch of transactions that are checked but not yet committed.
#[derive(Default)]
struct CommitBatch {
    changes: Vec<Change>,
    /// The ciphertext of the change at the same index.
    sealed: Vec<Option<Vec<u8>>>,
    /// The entries of the keys changed so far in this batch.
    overlay: foldhash::HashMap<Key, Option<Arc<Entry>>>,
    replies: Vec<(Reply, Outcome)>,
    /// Transactions whose values could not be encrypted.
    failed: Vec<(Reply, StoreError)>,
    synced: bool,
    /// The positions of the changes that must survive a crash of the process.
    written: Vec<usize>,
    /// Collections with relaxed writes that are not yet recorded as relaxed on disk.
    relaxed: Vec<Arc<str>>,
    /// Every write in the batch is allowed on a full disk.
    frees_space: bool,
}

impl CommitBatch {
    fn row(&self, index: usize) -> Row<'_> {
        let Change { key, entry, revision } = &self.changes[index];
        Row { key, entry: entry.as_deref(), sealed: self.sealed[index].as_deref(), revision: *revision }
    }
}

/// A write that is encoded but not yet added to a batch.
struct Staged {
    key: Key,
    revision: Revision,
    /// The entry and its ciphertext, or `None` for a deletion.
    put: Option<(Entry, Option<Vec<u8>>)>,
}

impl Writer {
    pub(crate) fn new(
        disk: Disk,
        memory: Arc<Memory>,
        expiries: impl IntoIterator<Item = (u64, Key)>,
        seal: Option<Arc<dyn Encryptor>>,
    ) -> Self {
        let revision = memory.read().revision;
        let reserve =
            disk.allocate_reserve().inspect_err(|error| tracing::warn!(%error, "failed to reserve disk space"));
        // Writes are only rejected after the next check, which lets the server start.
        let is_full = matches!(reserve, Err(StoreError::DiskFull { .. }));
        Self {
            disk,
            quota: Quota::new(&memory),
            memory,
            revision,
            pending: BTreeMap::new(),
            pending_since: None,
            expiries: expiries.into_iter().map(Reverse).collect(),
            pruned: Instant::now(),
            seal,
            full_since: is_full.then(Instant::now),
            is_slow: false,
            is_closed: false,
            checked: Instant::now(),
            loss: None,
        }
    }

    /// Commits one transaction on the caller's thread, or returns it if it must go through the writer thread.
    pub(crate) fn commit(&mut self, mut transaction: Transaction) -> Result<Result<Outcome, StoreError>, Transaction> {
        let expires = |write: &Write| matches!(write, Write::Put { ttl: Some(_), .. });
        let is_plain = transaction.durability == Durability::Synced && !transaction.writes.iter().any(expires);
        if !is_plain || self.is_slow || self.is_closed || self.full_since.is_some() {
            return Err(transaction);
        }
        self.check_files_if_due();
        let (reply, mut response) = Reply::new(&mut transaction);
        let mut batch = CommitBatch { frees_space: true, ..CommitBatch::default() };
        self.check(transaction, reply, &mut batch);
        self.finish(batch);
        Ok(response.try_recv().unwrap_or(Err(StoreError::Closed)))
    }

    /// Returns whether the writer thread should wake before its next timer.
    pub(crate) fn needs_maintenance(&self) -> bool {
        self.full_since.is_some() || self.wants_snapshot()
    }

    fn wants_snapshot(&self) -> bool {
        self.disk.wants_snapshot(|| self.memory.bytes(), self.memory.limits())
    }

    fn next_wakeup(&self) -> Duration {
        if self.loss.is_some() {
            return CHECK_INTERVAL;
        }
        let now = Instant::now();
        let flush = self.pending_since.map(|since| (since + self.memory.limits().relaxed_age_max).duration_since(now));
        let expiry =
            self.expiries.peek().map(|Reverse((at, _))| Duration::from_secs(at.saturating_sub(unix_now()).max(1)));
        let full = self.full_since.map(|since| (since + FULL_INTERVAL).duration_since(now));
        let snapshot = self.disk.is_writing_snapshot().then_some(SNAPSHOT_INTERVAL);
        [flush, expiry, full, snapshot].into_iter().flatten().min().unwrap_or(PRUNE_INTERVAL).min(PRUNE_INTERVAL)
    }

    fn take(&mut self, request: Request, batch: &mut CommitBatch) -> Option<oneshot::Sender<()>> {
        match request {
            Request::Commit(transaction, reply) => {
                self.check(transaction, reply, batch);
                None
            }
            Request::Wake => None,
            Request::Close(done) => Some(done),
        }
    }

    fn current(&self, batch: &CommitBatch, key: &Key) -> Option<Arc<Entry>> {
        batch.overlay.get(key).cloned().unwrap_or_else(|| self.memory.get(key))
    }

    fn check(&mut self, transaction: Transaction, reply: Reply, batch: &mut CommitBatch) {
        for (index, expectation) in transaction.expect.iter().enumerate() {
            let current = self.current(batch, &expectation.key);
            if !expectation.condition.holds(current.as_deref()) {
                let refused = Outcome::Refused { index, current };
                if batch.overlay.contains_key(&expectation.key) {
                    // The conflict is only real if the batch commits.
                    batch.replies.push((reply, refused));
                } else {
                    reply.send(Ok(refused));
                }
                return;
            }
        }
        if let Some(error) = &self.loss {
            reply.send(Err(error.clone()));
            return;
        }
        let frees_space = transaction.writes.iter().all(|write| self.allowed_when_full(write, batch));
        if let Some(error) = self.memory.write_error().filter(|_| self.full_since.is_some() && !frees_space) {
            reply.send(Err(error));
            return;
        }
        let derived = quota::derived_bytes(&transaction.writes, self.memory.limits());
        if let Err(error) = self.check_size(&transaction, &derived, batch) {
            coracle_tasks::warn_limited!(%error, "refused a write");
            reply.send(Err(error));
            return;
        }
        batch.frees_space &= frees_space;
        let revision = Revision(self.revision.0 + 1);
        let revisions = revisions_of(&transaction.writes, revision);
        let writes = transaction.writes.into_iter().zip(derived).zip(revisions);
        let staged = match writes.map(|((write, derived), revision)| self.prepare(write, derived, revision)).collect() {
            Ok::<Vec<Staged>, _>(staged) => staged,
            Err(error) => {
                tracing::error!(%error, "failed to encrypt a value");
                batch.failed.push((reply, error));
                return;
            }
        };
        self.revision = staged.last().map_or(revision, |write| write.revision);
        match transaction.durability {
            Durability::Synced => batch.synced = true,
            Durability::Written | Durability::Relaxed => self.record_relaxed(&staged, batch),
        }
        let first_change = batch.changes.len();
        let entries = staged.into_iter().map(|write| self.stage(write, batch)).collect();
        if transaction.durability == Durability::Written {
            batch.written.extend(first_change..batch.changes.len());
        }
        batch.replies.push((reply, Outcome::Committed { revision, entries }));
    }

    fn check_size(&self, transaction: &Transaction, derived: &[u32], batch: &CommitBatch) -> Result<(), StoreError> {
        let Some(first) = transaction.writes.first() else { return Ok(()) };
        let growth = quota::growth(&transaction.writes, derived, self.memory.limits(), |key| self.current(batch, key));
        self.quota.check(first.key(), growth, transaction.allowance)
    }

    /// Records new relaxed collections, which must be on disk before any of their writes is acknowledged.
    fn record_relaxed(&self, staged: &[Staged], batch: &mut CommitBatch) {
        for write in staged {
            let collection = &write.key.collection;
            if !self.disk.is_relaxed(collection) && !batch.relaxed.contains(collection) {
                batch.relaxed.push(Arc::clone(collection));
                batch.synced = true;
            }
        }
    }

    fn allowed_when_full(&self, write: &Write, batch: &CommitBatch) -> bool {
        match write {
            Write::Delete { .. } => true,
            Write::Put { key, content, .. } => {
                let grows_little = |entry: Arc<Entry>| content.bytes.len() <= entry.value.len() + FULL_GROWTH_BYTES_MAX;
                // Every update grows the log, so keep the rest of the reserve for deletions.
                (self.full_since.is_none() || self.disk.has_half_reserve())
                    && self.current(batch, key).is_some_and(grows_little)
            }
        }
    }

    /// Builds the entry and its ciphertext. A failure has no side effects.
    fn prepare(&self, write: Write, derived_bytes: u32, revision: Revision) -> Result<Staged, StoreError> {
        let (key, content, ttl) = match write {
            Write::Put { key, content, ttl } => (key, content, ttl),
            Write::Delete { key } => return Ok(Staged { key, revision, put: None }),
        };
        let revision_at = content.revision_at;
        let value = content.with_revision(revision);
        let sealed = match &self.seal {
            Some(seal) => seal
                .seal(&key, &value)
                .map_err(|SealError(detail)| StoreError::Encryption { key: key.clone(), detail })?,
            None => Sealed::default(),
        };
        let expires_at = ttl.map(|ttl| unix_now() + ttl.as_secs().max(1));
        let entry = Entry {
            revision_at,
            value,
            expires_at,
            name: Some(Arc::clone(&key.name)),
            seal: sealed.id,
            derived_bytes: derived_bytes.into(),
            ..Entry::default()
        };
        Ok(Staged { key, revision, put: Some((entry, sealed.value)) })
    }

    fn stage(&mut self, write: Staged, batch: &mut CommitBatch) -> Option<Arc<Entry>> {
        let Staged { key, revision, put } = write;
        let current = self.current(batch, &key);
        let (entry, sealed) = match put {
            Some((entry, sealed)) => {
                if let Some(at) = entry.expires_at {
                    self.expiries.push(Reverse((at, key.clone())));
                }
                let entry = Entry {
                    created: current.as_ref().map_or(revision, |entry| entry.created),
                    modified: revision,
                    version: current.as_ref().map_or(1, |entry| entry.version + 1),
                    ..entry
                };
                (Some(Arc::new(entry)), sealed)
            }
            None => (None, None),
        };
        if entry.is_none() && current.is_none() {
            return None;
        }
        self.quota.replace(&key, current.as_deref(), entry.as_deref());
        batch.overlay.insert(key.clone(), entry.clone());
        batch.changes.push(Change { key, entry: entry.clone(), revision });
        batch.sealed.push(sealed);
        entry
    }

    fn expire(&mut self, batch: &mut CommitBatch) {
        let now = unix_now();
        for _ in 0..EXPIRED_PER_BATCH_MAX {
            let Some(Reverse((at, _))) = self.expiries.peek() else { return };
            if *at > now {
                return;
            }
            let Some(Reverse((_, key))) = self.expiries.pop() else { return };
            let due = self.current(batch, &key).and_then(|entry| entry.expires_at).is_some_and(|at| at <= now);
            if due {
                self.revision.0 += 1;
                self.stage(Staged { key, revision: self.revision, put: None }, batch);
            }
        }
    }

    /// Requeues the expiry of entries whose deletion failed to commit.
    fn requeue_expiries(&mut self, failed: Vec<Change>) {
        for key in failed.into_iter().filter(|change| change.entry.is_none()).map(|change| change.key) {
            if let Some(at) = self.memory.get(&key).and_then(|entry| entry.expires_at) {
                self.expiries.push(Reverse((at, key)));
            }
        }
    }

    fn finish(&mut self, mut batch: CommitBatch) {
        for (reply, error) in batch.failed.drain(..) {
            reply.send(Err(error));
        }
        let must_sync = batch.synced || self.revision >= self.disk.reserved() || self.write_unsynced(&batch).is_err();
        if must_sync && let Err(error) = self.flush_with_reserve(&batch) {
            tracing::error!(%error, "failed to commit to disk");
            self.revision = self.memory.read().revision;
            for (key, staged) in &batch.overlay {
                self.quota.replace(key, staged.as_deref(), self.memory.get(key).as_deref());
            }
            self.requeue_expiries(batch.changes);
            for (reply, _) in batch.replies {
                reply.send(Err(error.clone()));
            }
            return;
        }
        if !must_sync && !batch.changes.is_empty() {
            self.pending_since.get_or_insert_with(Instant::now);
            let sealed = std::mem::take(&mut batch.sealed);
            let changes = batch.changes.iter().zip(sealed).map(|(change, sealed)| {
                let pending = Pending { entry: change.entry.clone(), sealed, revision: change.revision };
                (change.key.clone(), pending)
            });
            self.pending.extend(changes);
        }
        if !batch.changes.is_empty() {
            self.memory.apply(batch.changes);
        }
        for (reply, outcome) in batch.replies {
            reply.send(Ok(outcome));
        }
    }

    /// Hands the [`Durability::Written`] changes to the kernel. If that fails, the batch has to be synced.
    fn write_unsynced(&mut self, batch: &CommitBatch) -> std::io::Result<()> {
        batch.written.iter().try_for_each(|index| self.disk.write_unsynced(&batch.row(*index)))
    }

    /// Flushes a batch. On a full disk, releases the reserve for batches that free space.
    fn flush_with_reserve(&mut self, batch: &CommitBatch) -> Result<(), StoreError> {
        let mut result = self.flush(batch);
        if let Err(error @ StoreError::DiskFull { .. }) = &result {
            self.full_since = Some(Instant::now());
            // Set even if this batch then succeeds, so that other writes do not use the released space.
            self.memory.set_write_error(Some(error.clone()));
            self.disk.keep_history(false, self.memory.limits());
            while batch.frees_space
                && matches!(result, Err(StoreError::DiskFull { .. }))
                && (self.disk.release_reserve() || self.disk.cancel_snapshot())
            {
                result = self.flush(batch);
            }
        }
        match &result {
            Err(error) => self.memory.set_write_error(Some(error.clone())),
            Ok(()) if self.full_since.is_none() && self.memory.write_error().is_some() => {
                self.memory.set_write_error(None)
            }
            Ok(()) => {}
        }
        result
    }

    /// Writes the pending writes and then the batch to disk. On failure, pending writes stay pending.
    fn flush(&mut self, batch: &CommitBatch) -> Result<(), StoreError> {
        if self.pending.is_empty() && batch.changes.is_empty() {
            return Ok(());
        }
        let pending = self.pending.iter().map(|(key, write)| Row {
            key,
            entry: write.entry.as_deref(),
            sealed: write.sealed.as_deref(),
            revision: write.revision,
        });
        let changes = (0..batch.changes.len()).map(|index| batch.row(index));
        let started = Instant::now();
        let committed = self.disk.commit(pending.chain(changes), self.revision, &batch.relaxed);
        self.is_slow = started.elapsed() > BLOCKING_TIME_MAX;
        committed?;
        self.pending.clear();
        self.pending_since = None;
        Ok(())
    }

    fn check_files_if_due(&mut self) {
        if self.checked.elapsed() >= CHECK_INTERVAL {
            self.check_files();
        }
    }

    /// Writes lost files again. There must be no batch in progress.
    fn check_files(&mut self) {
        let loss = self.restore_files().err();
        self.checked = Instant::now();
        if let Some(error) = &loss {
            coracle_tasks::warn_limited!(%error, "failed to write the lost files of the store again");
        }
        if loss.is_some() || self.loss.is_some() {
            self.memory.set_write_error(loss.clone());
        }
        self.loss = loss;
    }

    fn restore_files(&mut self) -> Result<(), StoreError> {
        if self.disk.check_files()? {
            let revision = self.memory.read().revision;
            self.disk.rewrite(self.memory.capture(), self.memory.bytes(), revision)?;
            self.pending.clear();
            self.pending_since = None;
            tracing::warn!("files of the store were deleted or damaged, and have been written again from memory");
        }
        if self.full_since.is_none() && matches!(self.disk.allocate_reserve(), Err(StoreError::DiskFull { .. })) {
            self.full_since = Some(Instant::now());
        }
        Ok(())
    }

    fn maintain(&mut self) {
        if self.loss.is_some() {
            return;
        }
        let now = Instant::now();
        let due =
            self.pending_since.is_some_and(|since| now.duration_since(since) >= self.memory.limits().relaxed_age_max);
        if due && let Err(error) = self.flush(&CommitBatch::default()) {
            tracing::error!(%error, "failed to flush relaxed writes");
            self.pending_since = Some(now);
        }
        if self.full_since.is_some_and(|since| now.duration_since(since) >= FULL_INTERVAL) {
            self.recheck_full_disk();
        }
        // On a full disk, `recheck_full_disk` decides when to snapshot.
        if self.full_since.is_none() && self.wants_snapshot() {
            let bytes = self.memory.bytes();
            if self.disk.can_reclaim_space(bytes) && self.disk.release_reserve_for_snapshot(bytes) {
                // The disk is full although no write has failed yet. `recheck_full_disk` restores the reserve.
                self.full_since = Some(now);
                self.disk.keep_history(false, self.memory.limits());
            }
            self.begin_snapshot();
        }
        if now.duration_since(self.pruned) >= PRUNE_INTERVAL {
            self.pruned = now;
            self.memory.prune(now);
            self.disk.prune(self.memory.limits());
        } else if self.disk.is_writing_snapshot() {
            self.disk.prune(self.memory.limits());
        }
    }

    /// Checks whether the disk is still full and reclaims space if possible.
    fn recheck_full_disk(&mut self) {
        if self.disk.is_writing_snapshot() {
            // The snapshot needs the free space.
            self.full_since = Some(Instant::now());
            return;
        }
        let reserve = self.disk.restore_reserve();
        self.full_since = reserve.is_err().then(Instant::now);
        self.disk.keep_history(reserve.is_ok(), self.memory.limits());
        let bytes = self.memory.bytes();
        if reserve.is_err() && self.disk.can_reclaim_space(bytes) {
            self.disk.release_reserve_for_snapshot(bytes);
            self.begin_snapshot();
        }
        self.memory.set_write_error(reserve.err());
    }

    /// Flushes pending writes, so that the log matches memory, and starts a snapshot.
    fn begin_snapshot(&mut self) {
        let result = self.flush(&CommitBatch::default()).and_then(|()| self.disk.begin_snapshot(self.memory.capture()));
        if let Err(error) = result {
            tracing::warn!(%error, "failed to start a snapshot, keeping the log");
        }
    }

    fn shut_down(&mut self) {
        self.is_closed = true;
        self.disk.cancel_snapshot();
        self.check_files();
        // Acknowledged writes may use the reserve.
        let result = self.flush_with_reserve(&CommitBatch { frees_space: true, ..CommitBatch::default() });
        if let Err(error) = result.and_then(|()| self.disk.close(self.revision)) {
            tracing::error!(%error, "failed to flush the store on shutdown");
        }
        self.disk.unlock();
    }
}

/// Returns a revision for each write, from `first` on, such that no two writes to a collection share one.
fn revisions_of(writes: &[Write], first: Revision) -> Vec<Revision> {
    let mut revisions = Vec::with_capacity(writes.len());
    let mut revision = first;
    let mut first_of_revision = 0;
    for (index, write) in writes.iter().enumerate() {
        if writes[first_of_revision..index].iter().any(|other| other.key().collection == write.key().collection) {
            revision.0 += 1;
            first_of_revision = index;
        }
        revisions.push(revision);
    }
    revisions
}

/// Serves requests until the store is closed, all handles are dropped or a panic poisons the writer. Returns the sender
/// of the close request, to be notified once the directory lock is released.
pub(crate) fn run(
    writer: &Mutex<Writer>,
    progress: &Progress,
    mut requests: mpsc::Receiver<Request>,
    runtime: &tokio::runtime::Runtime,
) -> Option<oneshot::Sender<()>> {
    let mut closing = None;
    while closing.is_none() {
        let next_wakeup = writer.lock().ok()?.next_wakeup();
        let first = runtime.block_on(async { tokio::time::timeout(next_wakeup, requests.recv()).await });
        let mut writer = writer.lock().ok()?;
        progress.during(|| writer.check_files_if_due());
        let mut batch = CommitBatch { frees_space: true, ..CommitBatch::default() };
        match first {
            Ok(None) => break,
            Ok(Some(request)) => {
                closing = writer.take(request, &mut batch);
                for _ in 1..BATCH_TRANSACTIONS_MAX {
                    if closing.is_some() {
                        break;
                    }
                    let Ok(request) = requests.try_recv() else { break };
                    closing = writer.take(request, &mut batch);
                }
            }
            Err(_) => {}
        }
        if writer.loss.is_none() {
            writer.expire(&mut batch);
        }
        progress.during(|| writer.finish(batch));
        progress.during(|| writer.maintain());
    }
    requests.close();
    while let Ok(request) = requests.try_recv() {
        match request {
            Request::Commit(_, reply) => reply.send(Err(StoreError::Closed)),
            Request::Wake => {}
            Request::Close(done) => drop(done.send(())),
        }
    }
    writer.lock().ok()?.shut_down();
    closing
}
