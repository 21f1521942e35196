//! What writes: takes all transactions that wait, checks them in order, commits them together, makes them visible, acknowledges
//! them. A thread of its own does that, and a caller who is alone does it for himself, which saves waking the thread and being
//! woken by it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use crate::disk::{Disk, unix_now};
use crate::memory::{Change, Memory};
use crate::record::Row;
use crate::seal::Sealed;
use crate::{Condition, Durability, Entry, Held, Key, Outcome, Revision, Seal, StoreError, Transaction, Write};

const BATCH_TRANSACTIONS_MAX: usize = 1024;
const TIDY_INTERVAL: Duration = Duration::from_secs(30);
/// How often a full disk is looked at again.
const FULL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a snapshot that is being written is asked whether it is finished.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);
/// Growth of an object that is still written to a full disk: marks of deletions, finalizers that go.
const FULL_GROWTH_BYTES_MAX: usize = 512;
/// A disk that took longer last time is left to the thread that writes.
const BLOCKING_TIME_MAX: Duration = Duration::from_millis(5);
const EXPIRED_PER_ROUND_MAX: usize = 512;

/// To whoever waits for a transaction, if he still does.
pub(crate) struct Reply {
    to: oneshot::Sender<Result<Outcome, StoreError>>,
    held: Option<Held>,
}

impl Reply {
    pub(crate) fn new(transaction: &mut Transaction) -> (Self, oneshot::Receiver<Result<Outcome, StoreError>>) {
        let (to, answer) = oneshot::channel();
        (Self { to, held: transaction.held.take() }, answer)
    }

    fn send(self, answer: Result<Outcome, StoreError>) {
        // First: who hears that nothing was written may try again at once.
        drop(self.held);
        let _ = self.to.send(answer);
    }
}

pub(crate) enum Request {
    Commit(Transaction, Reply),
    /// There may be something to look after.
    Look,
    Close(oneshot::Sender<()>),
}

pub(crate) struct Writer {
    disk: Disk,
    memory: Arc<Memory>,
    revision: Revision,
    /// Acknowledged but not on disk yet; the latest version of each key.
    pending: BTreeMap<Key, Pending>,
    pending_since: Option<Instant>,
    expiries: BinaryHeap<Reverse<(u64, Key)>>,
    tidied: Instant,
    seal: Option<Arc<dyn Seal>>,
    /// The disk is full: since when it was last looked at. Only what frees room is written.
    full_since: Option<Instant>,
    /// The last commit took long.
    is_slow: bool,
    is_closed: bool,
}

/// A write that is not on disk yet.
struct Pending {
    entry: Option<Arc<Entry>>,
    sealed: Option<Vec<u8>>,
    revision: Revision,
}

/// Transactions of one round, checked but not committed.
#[derive(Default)]
struct Round {
    changes: Vec<Change>,
    /// What is written on disk in place of the value of the change at the same place.
    sealed: Vec<Option<Vec<u8>>>,
    /// What the changes so far make of the keys they touch.
    overlay: foldhash::HashMap<Key, Option<Arc<Entry>>>,
    replies: Vec<(Reply, Outcome)>,
    /// Transactions whose values could not be sealed.
    refused: Vec<(Reply, StoreError)>,
    synced: bool,
    /// Collections with relaxed writes that the disk does not know as such.
    relaxed: Vec<Arc<str>>,
    /// Everything in the round may be written to a full disk.
    frees: bool,
}

/// A write whose bytes are made, but not its place in history.
struct Staged {
    key: Key,
    /// `None` for a deletion; with what is written on disk in place of the value.
    put: Option<(Entry, Option<Vec<u8>>)>,
}

impl Writer {
    pub(crate) fn new(
        disk: Disk,
        memory: Arc<Memory>,
        expiries: impl IntoIterator<Item = (u64, Key)>,
        seal: Option<Arc<dyn Seal>>,
    ) -> Self {
        let revision = memory.read().revision;
        let room = disk.hold_reserve().inspect_err(|error| tracing::warn!(%error, "keep some room on the disk"));
        // Writes are refused after another look: until then a server can begin.
        let is_full = matches!(room, Err(StoreError::DiskFull { .. }));
        Self {
            disk,
            memory,
            revision,
            pending: BTreeMap::new(),
            pending_since: None,
            expiries: expiries.into_iter().map(Reverse).collect(),
            tidied: Instant::now(),
            seal,
            full_since: is_full.then(Instant::now),
            is_slow: false,
            is_closed: false,
        }
    }

    /// Commits one transaction at once, in the caller's thread; gives it back where the thread that writes has to know of it.
    pub(crate) fn commit(&mut self, mut transaction: Transaction) -> Result<Result<Outcome, StoreError>, Transaction> {
        let expires = |write: &Write| matches!(write, Write::Put { ttl: Some(_), .. });
        let is_plain = transaction.durability == Durability::Synced && !transaction.writes.iter().any(expires);
        if !is_plain || self.is_slow || self.is_closed || self.full_since.is_some() {
            return Err(transaction);
        }
        let (reply, mut answer) = Reply::new(&mut transaction);
        let mut round = Round { frees: true, ..Round::default() };
        self.check(transaction, reply, &mut round);
        self.finish(round);
        Ok(answer.try_recv().unwrap_or(Err(StoreError::Closed)))
    }

    /// Something is to be looked after before the thread that writes would do so by itself.
    pub(crate) fn is_due(&self) -> bool {
        self.full_since.is_some() || self.wants_snapshot()
    }

    fn wants_snapshot(&self) -> bool {
        self.disk.wants_snapshot(|| self.memory.bytes(), self.memory.limits())
    }

    fn wait(&self) -> Duration {
        let now = Instant::now();
        let flush = self.pending_since.map(|since| (since + self.memory.limits().relaxed_age_max).duration_since(now));
        let expiry =
            self.expiries.peek().map(|Reverse((at, _))| Duration::from_secs(at.saturating_sub(unix_now()).max(1)));
        let full = self.full_since.map(|since| (since + FULL_INTERVAL).duration_since(now));
        let snapshot = self.disk.is_writing_snapshot().then_some(SNAPSHOT_INTERVAL);
        [flush, expiry, full, snapshot].into_iter().flatten().min().unwrap_or(TIDY_INTERVAL).min(TIDY_INTERVAL)
    }

    fn take(&mut self, request: Request, round: &mut Round) -> Option<oneshot::Sender<()>> {
        match request {
            Request::Commit(transaction, reply) => {
                self.check(transaction, reply, round);
                None
            }
            Request::Look => None,
            Request::Close(done) => Some(done),
        }
    }

    fn current(&self, round: &Round, key: &Key) -> Option<Arc<Entry>> {
        round.overlay.get(key).cloned().unwrap_or_else(|| self.memory.get(key))
    }

    fn check(&mut self, transaction: Transaction, reply: Reply, round: &mut Round) {
        for (index, expectation) in transaction.expect.iter().enumerate() {
            let current = self.current(round, &expectation.key);
            let holds = match (expectation.condition, &current) {
                (Condition::Absent, None) | (Condition::Present, Some(_)) => true,
                (Condition::Modified(revision), Some(entry)) => entry.modified == revision,
                _ => false,
            };
            if !holds {
                let refused = Outcome::Refused { index, current };
                if round.overlay.contains_key(&expectation.key) {
                    // Only true if the round is written.
                    round.replies.push((reply, refused));
                } else {
                    reply.send(Ok(refused));
                }
                return;
            }
        }
        let frees = transaction.writes.iter().all(|write| self.frees_room(write, round));
        if let Some(error) = self.memory.trouble().filter(|_| self.full_since.is_some() && !frees) {
            reply.send(Err(error));
            return;
        }
        round.frees &= frees;
        let revision = Revision(self.revision.0 + 1);
        let staged = match transaction.writes.into_iter().map(|write| self.prepare(write, revision)).collect() {
            Ok::<Vec<Staged>, _>(staged) => staged,
            Err(error) => {
                tracing::error!(%error, "seal a value");
                round.refused.push((reply, error));
                return;
            }
        };
        self.revision = revision;
        match transaction.durability {
            Durability::Synced => round.synced = true,
            Durability::Relaxed => self.note_relaxed(&staged, round),
        }
        let entries = staged.into_iter().map(|write| self.stage(write, revision, round)).collect();
        round.replies.push((reply, Outcome::Committed { revision, entries }));
    }

    /// The disk must know which collections a crash may set back before one of their writes is acknowledged.
    fn note_relaxed(&self, staged: &[Staged], round: &mut Round) {
        for write in staged {
            let collection = &write.key.collection;
            if !self.disk.knows_relaxed(collection) && !round.relaxed.contains(collection) {
                round.relaxed.push(Arc::clone(collection));
                round.synced = true;
            }
        }
    }

    fn frees_room(&self, write: &Write, round: &Round) -> bool {
        match write {
            Write::Delete { .. } => true,
            Write::Put { key, content, .. } => {
                let hardly_grows = |entry: Arc<Entry>| content.bytes.len() <= entry.value.len() + FULL_GROWTH_BYTES_MAX;
                // Each update makes the log longer. The rest is for deletions.
                (self.full_since.is_none() || self.disk.has_half_the_reserve())
                    && self.current(round, key).is_some_and(hardly_grows)
            }
        }
    }

    /// Makes the bytes that go to memory and to disk. Nothing has happened yet when that fails.
    fn prepare(&self, write: Write, revision: Revision) -> Result<Staged, StoreError> {
        let (key, content, ttl) = match write {
            Write::Put { key, content, ttl } => (key, content, ttl),
            Write::Delete { key } => return Ok(Staged { key, put: None }),
        };
        let revision_at = content.revision_at;
        let value = content.with_revision(revision);
        let sealed = match &self.seal {
            Some(seal) => seal.seal(&key, &value).map_err(|detail| StoreError::Seal { key: key.clone(), detail })?,
            None => Sealed::default(),
        };
        let expires_at = ttl.map(|ttl| unix_now() + ttl.as_secs().max(1));
        let entry = Entry {
            revision_at,
            value,
            expires_at,
            name: Some(Arc::clone(&key.name)),
            seal: sealed.id,
            ..Entry::default()
        };
        Ok(Staged { key, put: Some((entry, sealed.value)) })
    }

    fn stage(&mut self, write: Staged, revision: Revision, round: &mut Round) -> Option<Arc<Entry>> {
        let Staged { key, put } = write;
        let current = self.current(round, &key);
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
        round.overlay.insert(key.clone(), entry.clone());
        round.changes.push(Change { key, entry: entry.clone(), revision });
        round.sealed.push(sealed);
        entry
    }

    fn expire(&mut self, round: &mut Round) {
        let now = unix_now();
        for _ in 0..EXPIRED_PER_ROUND_MAX {
            let Some(Reverse((at, _))) = self.expiries.peek() else { return };
            if *at > now {
                return;
            }
            let Some(Reverse((_, key))) = self.expiries.pop() else { return };
            let due = self.current(round, &key).and_then(|entry| entry.expires_at).is_some_and(|at| at <= now);
            if due {
                self.revision.0 += 1;
                self.stage(Staged { key, put: None }, self.revision, round);
            }
        }
    }

    /// What is still there although its deletion was under way expires in another round.
    fn expire_later(&mut self, failed: Vec<Change>) {
        for key in failed.into_iter().filter(|change| change.entry.is_none()).map(|change| change.key) {
            if let Some(at) = self.memory.get(&key).and_then(|entry| entry.expires_at) {
                self.expiries.push(Reverse((at, key)));
            }
        }
    }

    fn finish(&mut self, mut round: Round) {
        for (reply, error) in round.refused.drain(..) {
            reply.send(Err(error));
        }
        let must_sync = round.synced || self.revision >= self.disk.reserved();
        if must_sync && let Err(error) = self.flush_or_make_room(&round) {
            tracing::error!(%error, "commit to disk");
            self.revision = self.memory.read().revision;
            self.expire_later(round.changes);
            for (reply, _) in round.replies {
                reply.send(Err(error.clone()));
            }
            return;
        }
        if !must_sync && !round.changes.is_empty() {
            self.pending_since.get_or_insert_with(Instant::now);
            let sealed = std::mem::take(&mut round.sealed);
            let changes = round.changes.iter().zip(sealed).map(|(change, sealed)| {
                let pending = Pending { entry: change.entry.clone(), sealed, revision: change.revision };
                (change.key.clone(), pending)
            });
            self.pending.extend(changes);
        }
        if !round.changes.is_empty() {
            self.memory.apply(round.changes);
        }
        for (reply, outcome) in round.replies {
            reply.send(Ok(outcome));
        }
    }

    /// A full disk takes what frees room, for which the reserve is given up.
    fn flush_or_make_room(&mut self, round: &Round) -> Result<(), StoreError> {
        let mut result = self.flush(round);
        if let Err(error @ StoreError::DiskFull { .. }) = &result {
            self.full_since = Some(Instant::now());
            // Also where this round still finds room: what it leaves is not for others.
            self.memory.set_trouble(Some(error.clone()));
            self.disk.keep_history(false, self.memory.limits());
            while round.frees
                && matches!(result, Err(StoreError::DiskFull { .. }))
                && (self.disk.release_reserve() || self.disk.cancel_snapshot())
            {
                result = self.flush(round);
            }
        }
        match &result {
            Err(error) => self.memory.set_trouble(Some(error.clone())),
            Ok(()) if self.full_since.is_none() && self.memory.trouble().is_some() => self.memory.set_trouble(None),
            Ok(()) => {}
        }
        result
    }

    /// Puts what is pending and then the changes of the round on disk. Pending writes stay pending when that fails.
    fn flush(&mut self, round: &Round) -> Result<(), StoreError> {
        if self.pending.is_empty() && round.changes.is_empty() {
            return Ok(());
        }
        let pending = self.pending.iter().map(|(key, own)| Row {
            key,
            entry: own.entry.as_deref(),
            sealed: own.sealed.as_deref(),
            revision: own.revision,
        });
        let changes = round.changes.iter().zip(&round.sealed).map(|(change, sealed)| Row {
            key: &change.key,
            entry: change.entry.as_deref(),
            sealed: sealed.as_deref(),
            revision: change.revision,
        });
        let started = Instant::now();
        let committed = self.disk.commit(pending.chain(changes), self.revision, &round.relaxed);
        self.is_slow = started.elapsed() > BLOCKING_TIME_MAX;
        committed?;
        self.pending.clear();
        self.pending_since = None;
        Ok(())
    }

    fn look_after(&mut self) {
        let now = Instant::now();
        let due =
            self.pending_since.is_some_and(|since| now.duration_since(since) >= self.memory.limits().relaxed_age_max);
        if due && let Err(error) = self.flush(&Round::default()) {
            tracing::error!(%error, "write out relaxed writes");
            self.pending_since = Some(now);
        }
        if self.full_since.is_some_and(|since| now.duration_since(since) >= FULL_INTERVAL) {
            self.find_room();
        }
        // On a full disk that is for `find_room` to say.
        if self.full_since.is_none() && self.wants_snapshot() {
            let bytes = self.memory.bytes();
            if self.disk.can_shrink(bytes) && self.disk.make_room(bytes) {
                // No write has failed yet, but the disk is full. `find_room` makes the reserve whole again.
                self.full_since = Some(now);
                self.disk.keep_history(false, self.memory.limits());
            }
            self.begin_snapshot();
        }
        if now.duration_since(self.tidied) >= TIDY_INTERVAL {
            self.tidied = now;
            self.memory.tidy(now);
            self.disk.tidy(self.memory.limits());
        } else if self.disk.is_writing_snapshot() {
            self.disk.tidy(self.memory.limits());
        }
    }

    /// Looks whether the disk is still full, and makes it less so where that can be done.
    fn find_room(&mut self) {
        if self.disk.is_writing_snapshot() {
            // It needs the room that there is.
            self.full_since = Some(Instant::now());
            return;
        }
        let room = self.disk.find_room();
        self.full_since = room.is_err().then(Instant::now);
        self.disk.keep_history(room.is_ok(), self.memory.limits());
        let bytes = self.memory.bytes();
        if room.is_err() && self.disk.can_shrink(bytes) {
            self.disk.make_room(bytes);
            self.begin_snapshot();
        }
        self.memory.set_trouble(room.err());
    }

    /// The log holds everything that memory does before a snapshot takes its place.
    fn begin_snapshot(&mut self) {
        let begun = self.flush(&Round::default()).and_then(|()| self.disk.begin_snapshot(self.memory.capture()));
        if let Err(error) = begun {
            tracing::warn!(%error, "begin a snapshot; the log goes on");
        }
    }

    fn shut_down(&mut self) {
        self.is_closed = true;
        self.disk.cancel_snapshot();
        // What was acknowledged is worth the reserve.
        let written = self.flush_or_make_room(&Round { frees: true, ..Round::default() });
        if let Err(error) = written.and_then(|()| self.disk.close(self.revision)) {
            tracing::error!(%error, "write out the store");
        }
    }
}

/// Does what is asked until told to close, until all handles are gone or until a panic left the writer nobody knows how. Who told
/// so is to be answered when the folder is free.
pub(crate) fn run(
    writer: &Mutex<Writer>,
    mut requests: mpsc::Receiver<Request>,
    runtime: &tokio::runtime::Runtime,
) -> Option<oneshot::Sender<()>> {
    let mut closing = None;
    while closing.is_none() {
        let wait = writer.lock().ok()?.wait();
        let first = runtime.block_on(async { tokio::time::timeout(wait, requests.recv()).await });
        let mut writer = writer.lock().ok()?;
        let mut round = Round { frees: true, ..Round::default() };
        match first {
            Ok(None) => break,
            Ok(Some(request)) => {
                closing = writer.take(request, &mut round);
                for _ in 1..BATCH_TRANSACTIONS_MAX {
                    if closing.is_some() {
                        break;
                    }
                    let Ok(request) = requests.try_recv() else { break };
                    closing = writer.take(request, &mut round);
                }
            }
            Err(_) => {}
        }
        writer.expire(&mut round);
        writer.finish(round);
        writer.look_after();
    }
    requests.close();
    while let Ok(request) = requests.try_recv() {
        match request {
            Request::Commit(_, reply) => reply.send(Err(StoreError::Closed)),
            Request::Look => {}
            Request::Close(done) => drop(done.send(())),
        }
    }
    writer.lock().ok()?.shut_down();
    closing
}
