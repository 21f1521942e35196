//! The writer's view of the disk: appends to the log and replaces long logs with a snapshot.

mod repair;

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::files::{self, failure};
use crate::frame::{End, Frame};
use crate::lock::DirLock;
use crate::log::Log;
use crate::mark::Mark;
use crate::opening::{self, Opened};
use crate::record::{self, Checkpoint, Payload, Row};
use crate::replay::{History, Replay};
use crate::reserve::Reserve;
use crate::snapshot::{self, SnapshotJob, SnapshotTask, State};
use crate::unsynced::Unsynced;
use crate::{Encryptor, Entry, Key, Limits, Options, Revision, StoreError, jump};

/// Number of revisions that may be issued between two commits. They are skipped after a crash, so none is issued twice.
const RESERVED_REVISIONS: u64 = 100_000;
/// Delay before a failed snapshot is retried.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Disk {
    dir: PathBuf,
    /// Tells a deleted directory from one that has moved.
    open_dir: File,
    /// Taken after the file of the first lock was deleted.
    renewed_lock: Option<DirLock>,
    /// [`DirLock::changed_at`] when the checksums were last read.
    checked_at: Option<std::time::SystemTime>,
    /// A checksum is wrong, and the files have not been written again yet.
    is_damaged: bool,
    log: Log,
    generation: u64,
    frame: Frame,
    checkpoint: Checkpoint,
    mark: Mark,
    /// Whether the last update of the mark succeeded.
    mark_ok: bool,
    unsynced: Unsynced,
    reserve: Reserve,
    log_headroom_bytes: u64,
    seal: Option<Arc<dyn Encryptor>>,
    /// [`Encryptor::edition`] of the newest snapshot (`None` if the keys changed while the store was closed), and of the
    /// snapshot in progress.
    edition: Option<u64>,
    pending_edition: u64,
    /// Collections whose writes may be lost in a crash, each with the revision at which its history starts.
    relaxed: HashMap<Arc<str>, Revision>,
    /// The newest generation that has a snapshot.
    snapshot: u64,
    /// The newest generation whose snapshot this process has read or written. A later snapshot may be corrupt, in which
    /// case the older files are the only complete record.
    verified: u64,
    running: Option<SnapshotTask>,
    /// Earliest time of the next snapshot attempt, until one succeeds.
    not_before: Option<Instant>,
    /// The last snapshot failed for a reason other than a full disk.
    snapshot_failed: bool,
    older: VecDeque<OldGeneration>,
    /// Whether generations superseded by a snapshot are retained for a while. False while the disk is full.
    keeps_history: bool,
}

/// A generation that is no longer written to.
struct OldGeneration {
    generation: u64,
    log_bytes: u64,
    since: Instant,
}

pub(crate) struct Loaded {
    pub(crate) disk: Disk,
    pub(crate) revision: Revision,
    pub(crate) entries: Vec<(Key, Arc<Entry>)>,
    pub(crate) history: History,
}

impl Disk {
    /// Opens the store, which then continues above `floor`.
    pub(crate) fn open(dir: &Path, options: &Options, floor: Revision) -> Result<Loaded, StoreError> {
        let Opened { mut replay, generations, last, raised } = opening::open(dir, options)?;
        let unsynced = Unsynced::new(dir);
        let unsynced_rows = match last {
            // The file may be what cannot be read or decrypted.
            Some(last) if !options.accept_data_loss => {
                recover(&unsynced, last.end, &mut replay).map_err(|error| failure(dir, &error))?
            }
            _ => Vec::new(),
        };
        let recovered = replay.checkpoint();
        let clean = recovered.last || recovered == Checkpoint::default();
        let reached = if clean { recovered.revision } else { recovered.revision.max(recovered.reserved) };
        let (mut entries, mut history) = replay.finish()?;
        let revision = raised.map_or(reached.max(floor.0), |start| jump::renumber(&mut entries, start).0);
        if raised.is_some() {
            history.events.clear();
            history.floor = Revision(revision);
        }
        if !clean {
            // The crash may have lost relaxed writes that clients saw, so the earlier history of those collections is
            // invalid.
            history.floors.values_mut().for_each(|floor| *floor = Revision(revision));
        }
        let io = |error: std::io::Error| failure(dir, &error);
        files::remove_unfinished(dir);
        let newest = generations.keys().next_back().copied().unwrap_or(0);
        // A log that follows a snapshot is never generation 1.
        let rebuild = raised.is_some();
        let (last, whole_copy) = if rebuild { (None, last) } else { (last, None) };
        let generation = last.map_or(newest.max(rebuild.into()) + 1, |last| last.generation);
        let checkpoint = Checkpoint { revision, reserved: revision, ..Checkpoint::default() };
        if let Some(copy) = whole_copy {
            // This empty log continues the copy, which so still opens after a crash. It is replaced below.
            Log::create(dir, generation, revision, copy.end).map_err(io)?;
        }
        if rebuild {
            // The snapshot holds all surviving data, and until it has a log a normal start refuses to open the store.
            let relaxed = history.floors.iter().map(|(collection, floor)| (Arc::clone(collection), *floor)).collect();
            let dir = dir.to_owned();
            let state = group_by_collection(&entries);
            let seal = options.seal.clone();
            SnapshotJob { dir, generation, checkpoint, relaxed, state, seal }.run(&false.into())?;
        }
        // The mark must exist before the store accepts any write.
        let mark = Mark::open(dir, recovered.revision).map_err(io)?;
        let log = match last {
            Some(last) => Log::reopen(dir, generation, last.salt, last.end),
            None => Log::create(dir, generation, revision, End::default()),
        };
        let snapshot =
            generations.iter().rev().find(|(_, files)| files.snapshot).map_or(1, |(generation, _)| *generation);
        let older = generations.keys().filter(|files| **files < generation);
        let edition = options.seal.as_ref().map_or(0, |seal| seal.edition());
        let is_stale =
            |seal: &dyn Encryptor| entries.iter().any(|(key, entry)| seal.current(&key.collection) != entry.seal);
        let mut disk = Self {
            open_dir: File::open(dir).map_err(io)?,
            renewed_lock: None,
            checked_at: DirLock::changed_at(dir),
            is_damaged: false,
            log: log.map_err(io)?,
            generation,
            frame: Frame::default(),
            checkpoint,
            mark,
            mark_ok: true,
            unsynced,
            reserve: Reserve::new(dir, options.limits.reserve_bytes),
            log_headroom_bytes: options.limits.log_headroom_bytes,
            seal: options.seal.clone(),
            edition: (!options.seal.as_deref().is_some_and(is_stale)).then_some(edition),
            pending_edition: edition,
            relaxed: history.floors.clone(),
            snapshot: if rebuild { generation } else { snapshot },
            verified: last.map_or(generation, |last| last.start),
            running: None,
            not_before: None,
            snapshot_failed: false,
            older: older.map(|generation| OldGeneration::from_disk(dir, *generation)).collect(),
            keeps_history: true,
            dir: dir.to_owned(),
        };
        if rebuild {
            disk.older.drain(..).for_each(|older| files::remove(dir, older.generation));
        }
        disk.log.set_headroom(disk.log_headroom_bytes);
        let floors: Vec<_> = if clean { Vec::new() } else { disk.relaxed.clone().into_iter().collect() };
        disk.retry_with_reserve(|disk| {
            disk.write(Revision(revision), |out| {
                floors.iter().for_each(|(collection, floor)| record::relaxed(out, collection, *floor));
                out.extend_from_slice(&unsynced_rows);
            })
        })?;
        disk.unsynced.remove();
        Ok(Loaded { disk, revision: Revision(revision), entries, history })
    }

    /// Records the latest revision that may be acknowledged.
    fn update_mark(&mut self) {
        let result = self.mark.set(self.checkpoint.revision);
        match &result {
            // Warn once, not on every write. An older mark is still valid.
            Err(error) if self.mark_ok => tracing::warn!(%error, "failed to record the last acknowledged revision"),
            _ => {}
        }
        self.mark_ok = result.is_ok();
    }

    /// Returns whether the collection is recorded as one whose writes may be lost in a crash.
    pub(crate) fn is_relaxed(&self, collection: &str) -> bool {
        self.relaxed.contains_key(collection)
    }

    /// Returns the highest revision that may be acknowledged before the next commit.
    pub(crate) fn reserved(&self) -> Revision {
        Revision(self.checkpoint.reserved)
    }

    /// Writes all rows in one frame and waits until it is durable.
    pub(crate) fn commit<'a>(
        &mut self,
        rows: impl Iterator<Item = Row<'a>>,
        revision: Revision,
        relaxed: &[Arc<str>],
    ) -> Result<(), StoreError> {
        self.write(revision, |out| {
            relaxed.iter().for_each(|collection| record::relaxed(out, collection, Revision(0)));
            rows.for_each(|row| row.encode(out));
        })?;
        for collection in relaxed {
            self.relaxed.entry(Arc::clone(collection)).or_default();
        }
        Ok(())
    }

    /// Keeps a row from a crash of the process until the next commit, without waiting for the disk.
    pub(crate) fn write_unsynced(&mut self, row: &Row<'_>) -> std::io::Result<()> {
        // The next commit starts a new log, and that voids the rows even if the commit fails.
        if self.log.is_poisoned() {
            return Err(std::io::Error::other("the last write to the log has failed"));
        }
        self.unsynced.write(row, self.log.end())
    }

    /// Runs `write`, releasing the reserve piece by piece while it fails on a full disk.
    fn retry_with_reserve(&mut self, write: impl Fn(&mut Self) -> Result<(), StoreError>) -> Result<(), StoreError> {
        let mut result = write(self);
        while matches!(result, Err(StoreError::DiskFull { .. })) && self.reserve.release() {
            result = write(self);
        }
        result
    }

    fn write(&mut self, revision: Revision, rows: impl FnOnce(&mut Vec<u8>)) -> Result<(), StoreError> {
        let current = self.checkpoint.reserved;
        let reserved =
            if revision.0 + RESERVED_REVISIONS / 2 > current { revision.0 + RESERVED_REVISIONS } else { current };
        self.write_frame(Checkpoint { revision: revision.0, reserved, time: unix_now(), ..Checkpoint::default() }, rows)
    }

    fn write_frame(&mut self, checkpoint: Checkpoint, rows: impl FnOnce(&mut Vec<u8>)) -> Result<(), StoreError> {
        if self.log.is_poisoned() {
            self.rotate_log()?;
        }
        let payload = self.frame.begin();
        checkpoint.encode(payload);
        rows(payload);
        self.log.append(&mut self.frame).map_err(|error| failure(self.log.path(), &error))?;
        self.checkpoint = checkpoint;
        self.update_mark();
        Ok(())
    }

    /// Starts a new log for subsequent writes.
    fn rotate_log(&mut self) -> Result<(), StoreError> {
        let end = self.log.end();
        let generation = self.generation + 1;
        match Log::create(&self.dir, generation, self.checkpoint.revision, end) {
            Ok(log) => {
                std::mem::replace(&mut self.log, log).set_headroom(0);
                self.log.set_headroom(self.log_headroom_bytes);
            }
            Err(error) => {
                let path = files::log(&self.dir, generation);
                // If the new log exists, its header tells readers that the current log ends here.
                if !matches!(path.try_exists(), Ok(false)) {
                    self.log.poison();
                }
                return Err(failure(&path, &error));
            }
        }
        self.older.push_back(OldGeneration {
            generation: self.generation,
            log_bytes: end.bytes,
            since: Instant::now(),
        });
        self.generation = generation;
        Ok(())
    }

    /// Returns whether a snapshot is due: the keys changed, or the logs have outgrown `state_bytes`.
    pub(crate) fn wants_snapshot(&self, state_bytes: impl FnOnce() -> u64, limits: &Limits) -> bool {
        let older = self.older.iter().filter(|older| older.generation >= self.snapshot).map(|older| older.log_bytes);
        let logged = self.log.end().bytes + older.sum::<u64>();
        let can_start = self.running.is_none() && !self.is_backing_off();
        can_start
            && (self.edition != Some(self.current_edition()) || logged > limits.log_bytes_min && logged > state_bytes())
    }

    fn current_edition(&self) -> u64 {
        self.seal.as_ref().map_or(0, |seal| seal.edition())
    }

    fn is_backing_off(&self) -> bool {
        self.not_before.is_some_and(|at| at > Instant::now())
    }

    /// Returns whether a snapshot would free space on a full disk, and fits on it.
    pub(crate) fn can_reclaim_space(&self, state_bytes: u64) -> bool {
        let logged = self.log.end().bytes + self.older.iter().map(|older| older.log_bytes).sum::<u64>();
        let can_start = self.running.is_none() && !(self.snapshot_failed && self.is_backing_off());
        logged > 2 * state_bytes && can_start && snapshot::fits(&self.dir, state_bytes, self.reserve_for_snapshot())
    }

    /// Returns the part of the reserve that is not kept for deletions. It exceeds what updates may use, so that they
    /// cannot leave too little for a snapshot.
    fn reserve_for_snapshot(&self) -> u64 {
        self.reserve.held().saturating_sub(self.reserve.bytes() / 8)
    }

    /// Releases as much of the reserve as a snapshot needs. Returns whether any was released.
    pub(crate) fn release_reserve_for_snapshot(&self, state_bytes: u64) -> bool {
        let held = self.reserve.held();
        while self.reserve_for_snapshot() > 0 && !snapshot::fits(&self.dir, state_bytes, 0) {
            if !self.reserve.release() {
                break;
            }
        }
        self.reserve.held() < held
    }

    /// Starts a snapshot of `state`, which must match the current end of the log.
    pub(crate) fn begin_snapshot(&mut self, state: State) -> Result<(), StoreError> {
        self.not_before = Some(Instant::now() + SNAPSHOT_RETRY_INTERVAL);
        self.snapshot_failed = false;
        self.pending_edition = self.current_edition();
        self.rotate_log()?;
        // It may hold values that are encrypted with old keys.
        self.unsynced.remove();
        let running = SnapshotTask::start(self.job(state)).map_err(|error| failure(&self.dir, &error))?;
        self.running = Some(running);
        Ok(())
    }

    fn job(&self, state: State) -> SnapshotJob {
        SnapshotJob {
            dir: self.dir.clone(),
            generation: self.generation,
            checkpoint: self.checkpoint,
            relaxed: self.relaxed.iter().map(|(collection, floor)| (Arc::clone(collection), *floor)).collect(),
            state,
            seal: self.seal.clone(),
        }
    }

    pub(crate) fn is_writing_snapshot(&self) -> bool {
        self.running.is_some()
    }

    /// Collects the result of a finished snapshot and removes generations that exceed the age or size limit.
    pub(crate) fn prune(&mut self, limits: &Limits) {
        if let Some(running) = self.running.take_if(|running| running.is_finished()) {
            let generation = running.generation;
            match running.finish() {
                Ok(()) => {
                    self.not_before = None;
                    (self.snapshot, self.verified) = (generation, generation);
                    if self.edition != Some(self.pending_edition) {
                        self.edition = Some(self.pending_edition);
                        self.remove_superseded();
                        tracing::info!("re-encrypted the store with the current keys");
                    }
                    let now = Instant::now();
                    self.older.iter_mut().for_each(|older| older.since = now);
                }
                Err(error) => {
                    self.snapshot_failed = !matches!(error, StoreError::DiskFull { .. });
                    tracing::warn!(%error, "failed to write a snapshot, keeping the log");
                }
            }
        }
        // On a full disk, rely on the newest snapshot even if it is unverified.
        let start = if self.keeps_history { self.verified } else { self.snapshot };
        while let Some(oldest) = self.older.front().filter(|older| older.generation < start) {
            let bytes: u64 = self.older.iter().map(|older| older.log_bytes).sum();
            let within_limits =
                oldest.since.elapsed() <= limits.history_disk_age_min && bytes <= limits.history_disk_bytes_max;
            if within_limits && self.keeps_history {
                return;
            }
            files::remove(&self.dir, oldest.generation);
            self.older.pop_front();
        }
    }

    /// Removes the generations before the newest snapshot, which may hold plaintext or data encrypted with old keys.
    fn remove_superseded(&mut self) {
        while let Some(oldest) = self.older.pop_front_if(|older| older.generation < self.snapshot) {
            files::remove(&self.dir, oldest.generation);
        }
    }

    /// Turns the retention of old generations on or off. It is off while the disk is full.
    pub(crate) fn keep_history(&mut self, keep: bool, limits: &Limits) {
        self.keeps_history = keep;
        self.prune(limits);
    }

    /// Allocates the space reserved for deletions. Fails if the disk is full.
    pub(crate) fn allocate_reserve(&self) -> Result<(), StoreError> {
        self.reserve.hold().map_err(|error| failure(&self.dir, &error))
    }

    /// Restores the reserve after the disk was full. Fails while little space is left besides it.
    pub(crate) fn restore_reserve(&self) -> Result<(), StoreError> {
        self.allocate_reserve()?;
        if self.is_below_half_reserve(0) {
            return Err(StoreError::DiskFull { path: self.dir.clone() });
        }
        Ok(())
    }

    /// Returns whether free space plus the remaining reserve is at least half of the configured reserve.
    pub(crate) fn has_half_reserve(&self) -> bool {
        !self.is_below_half_reserve(self.reserve.held())
    }

    fn is_below_half_reserve(&self, held: u64) -> bool {
        snapshot::free_bytes(&self.dir).is_some_and(|free| free + held < self.reserve.bytes() / 2)
    }

    /// Releases a piece of the reserve. Returns false if none is left.
    pub(crate) fn release_reserve(&self) -> bool {
        self.reserve.release()
    }

    /// Cancels the snapshot in progress. Returns whether there was one.
    pub(crate) fn cancel_snapshot(&mut self) -> bool {
        self.running.take().map(SnapshotTask::cancel).is_some()
    }

    /// Records a clean shutdown: every issued revision is on disk.
    pub(crate) fn close(&mut self, revision: Revision) -> Result<(), StoreError> {
        let checkpoint = Checkpoint { revision: revision.0, time: unix_now(), last: true, ..self.checkpoint };
        self.retry_with_reserve(|disk| disk.write_frame(checkpoint, |_| {}))?;
        self.unsynced.remove();
        self.mark.sync().map_err(|error| failure(&self.dir, &error))
    }

    /// Lets another process open the store, once its first lock is released too.
    pub(crate) fn unlock(&mut self) {
        self.renewed_lock = None;
    }
}

impl OldGeneration {
    fn from_disk(dir: &Path, generation: u64) -> Self {
        let log_bytes = std::fs::metadata(files::log(dir, generation)).map_or(0, |file| file.len());
        Self { generation, log_bytes, since: Instant::now() }
    }
}

/// Applies the writes that only the file `unsynced` has, and returns their rows for the next frame.
fn recover(unsynced: &Unsynced, log_end: End, replay: &mut Replay<'_>) -> std::io::Result<Vec<u8>> {
    let rows = unsynced.read(log_end)?;
    replay.read_rows(Payload(&rows)).ok_or_else(|| std::io::Error::other("an unsynced write cannot be decoded"))?;
    Ok(rows)
}

/// Groups entries, which must be sorted by key, by collection.
fn group_by_collection(entries: &[(Key, Arc<Entry>)]) -> State {
    let mut state = State::new();
    for (key, entry) in entries {
        match state.last_mut().filter(|(collection, _)| *collection == key.collection) {
            Some((_, entries)) => entries.push(Arc::clone(entry)),
            None => state.push((Arc::clone(&key.collection), vec![Arc::clone(entry)])),
        }
    }
    state
}

pub(crate) fn unix_now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Opened as OpenedValue, SealId, Sealed};

    /// A seal whose keys are unavailable.
    struct UnavailableKeys;

    impl Encryptor for UnavailableKeys {
        fn seal(&self, _: &Key, _: &[u8]) -> Result<Sealed, crate::SealError> {
            Err(crate::SealError("keys unavailable".to_owned()))
        }

        fn open(&self, _: &Key, _: &[u8]) -> Result<OpenedValue, crate::SealError> {
            Err(crate::SealError("keys unavailable".to_owned()))
        }

        fn current(&self, _: &str) -> SealId {
            SealId::default()
        }
    }

    #[test]
    fn failed_snapshot_backs_off() {
        let dir = tempfile::tempdir().expect("directory");
        let options = Options { seal: Some(Arc::new(UnavailableKeys)), ..Options::default() };
        let mut disk = Disk::open(dir.path(), &options, Revision(0)).expect("new").disk;
        assert!(disk.can_reclaim_space(0));
        let entry = Arc::new(Entry { name: Some("a".into()), ..Entry::default() });
        disk.begin_snapshot(vec![("pods".into(), vec![entry])]).expect("started");
        while disk.is_writing_snapshot() {
            disk.prune(&options.limits);
            std::thread::yield_now();
        }
        assert!(!disk.can_reclaim_space(0));
    }

    #[test]
    fn keeps_log_superseded_by_corrupt_snapshot() {
        let dir = tempfile::tempdir().expect("directory");
        let options = Options::default();
        let mut disk = Disk::open(dir.path(), &options, Revision(0)).expect("new").disk;
        disk.begin_snapshot(State::new()).expect("started");
        while disk.is_writing_snapshot() {
            disk.prune(&options.limits);
            std::thread::yield_now();
        }
        drop(disk);
        std::fs::write(files::snapshot(dir.path(), 2), "corrupt").expect("written");
        let mut disk = Disk::open(dir.path(), &options, Revision(0)).expect("the first log is complete").disk;
        disk.prune(&Limits { history_disk_bytes_max: 0, ..options.limits });
        assert!(files::log(dir.path(), 1).exists());
    }
}
