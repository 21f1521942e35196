//! What the writer does with the disk: appends to a log, and puts a snapshot in the place of logs that have grown long.

use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::files::{self, failure};
use crate::frame::{End, Frame};
use crate::log::Log;
use crate::mark::Mark;
use crate::opening::{self, Opened};
use crate::record::{self, Facts, Row};
use crate::replay::Past;
use crate::reserve::Reserve;
use crate::snapshot::{self, Job, Running, State};
use crate::{Entry, Key, Limits, Options, Revision, Seal, StoreError};

/// Revisions that may be given out between two commits; skipped after a crash, so that none is given out twice.
const RESERVE: u64 = 100_000;
/// A snapshot that failed is tried again after this.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Disk {
    folder: PathBuf,
    log: Log,
    generation: u64,
    frame: Frame,
    facts: Facts,
    mark: Mark,
    /// The last attempt went well.
    notes_mark: bool,
    reserve: Reserve,
    seal: Option<Arc<dyn Seal>>,
    /// [`Seal::edition`] of the newest snapshot, and of the one that is being written. None: the keys changed while the
    /// store was closed.
    edition: Option<u64>,
    begun_edition: u64,
    /// Collections whose writes may be lost by a crash, with where their history starts.
    relaxed: HashMap<Arc<str>, Revision>,
    /// The newest generation that begins with a snapshot.
    snapshot: u64,
    /// The newest that reading began with, or whose snapshot this process wrote: a later snapshot may be spoilt, and what is older
    /// the only way to all there is.
    proven: u64,
    running: Option<Running>,
    /// The last attempt at a snapshot did not succeed yet: when to try again.
    not_before: Option<Instant>,
    /// It failed, and not for want of room.
    refused: bool,
    older: VecDeque<Older>,
    /// Generations that a snapshot stands for are kept for a while. Given up while the disk is full.
    keeps_history: bool,
}

/// A generation that no more is written to.
struct Older {
    generation: u64,
    log_bytes: u64,
    since: Instant,
}

pub(crate) struct Loaded {
    pub(crate) disk: Disk,
    pub(crate) revision: Revision,
    pub(crate) entries: Vec<(Key, Arc<Entry>)>,
    pub(crate) past: Past,
}

impl Disk {
    pub(crate) fn open(folder: &Path, options: &Options) -> Result<Loaded, StoreError> {
        let Opened { replay, generations, last, raised } = opening::open(folder, options)?;
        let found = replay.facts();
        let clean = found.last || found == Facts::default();
        let reached = if clean { found.revision } else { found.revision.max(found.reserved) };
        let revision = raised.unwrap_or(reached);
        let (entries, mut past) = replay.finish()?;
        if raised.is_some() {
            past.events.clear();
            past.floor = Revision(revision);
        }
        if !clean {
            // A crash may have lost relaxed writes that were seen: what came before it says nothing about them any more.
            past.floors.values_mut().for_each(|floor| *floor = Revision(revision));
        }
        let io = |error: std::io::Error| failure(folder, &error);
        files::remove_unfinished(folder);
        let newest = generations.keys().next_back().copied().unwrap_or(0);
        // A log that follows a snapshot is not the first.
        let begins_anew = last.is_none() && raised.is_some();
        let generation = last.map_or(newest.max(begins_anew.into()) + 1, |last| last.generation);
        let facts = Facts { revision, reserved: revision, ..Facts::default() };
        if begins_anew {
            // Before anything else changes: without a log of its own it makes every start refuse, and what is left is in it.
            let relaxed = past.floors.iter().map(|(collection, floor)| (Arc::clone(collection), *floor)).collect();
            let (folder, state, seal) = (folder.to_owned(), state_of(&entries), options.seal.clone());
            Job { folder, generation, facts, relaxed, state, seal }.run(&false.into())?;
        }
        // It must be there before the store can hold anything.
        let mark = Mark::open(folder, found.revision).map_err(io)?;
        let log = match last {
            Some(last) => Log::reopen(folder, generation, last.salt, last.end),
            None => Log::create(folder, generation, revision, End::default()),
        };
        let snapshot = generations.iter().rev().find(|(_, own)| own.snapshot).map_or(1, |(generation, _)| *generation);
        let older = generations.keys().filter(|own| **own < generation);
        let edition = options.seal.as_ref().map_or(0, |seal| seal.edition());
        let is_stale = |seal: &dyn Seal| entries.iter().any(|(key, entry)| seal.current(&key.collection) != entry.seal);
        let mut disk = Self {
            log: log.map_err(io)?,
            generation,
            frame: Frame::default(),
            facts,
            mark,
            notes_mark: true,
            reserve: Reserve::new(folder, options.limits.reserve_bytes),
            seal: options.seal.clone(),
            edition: (!options.seal.as_deref().is_some_and(is_stale)).then_some(edition),
            begun_edition: edition,
            relaxed: past.floors.clone(),
            snapshot: if begins_anew { generation } else { snapshot },
            proven: last.map_or(generation, |last| last.start),
            running: None,
            not_before: None,
            refused: false,
            older: older.map(|generation| Older::found(folder, *generation)).collect(),
            keeps_history: true,
            folder: folder.to_owned(),
        };
        if begins_anew {
            disk.older.drain(..).for_each(|older| files::remove(folder, older.generation));
        }
        let floors: Vec<_> = if clean { Vec::new() } else { disk.relaxed.clone().into_iter().collect() };
        disk.insist(|disk| {
            disk.write(Revision(revision), |out| {
                floors.iter().for_each(|(collection, floor)| record::relaxed(out, collection, *floor));
            })
        })?;
        Ok(Loaded { disk, revision: Revision(revision), entries, past })
    }

    /// Notes how far writes may be acknowledged now.
    fn note_mark(&mut self) {
        let noted = self.mark.set(self.facts.revision);
        match &noted {
            // Once, and not with every write that follows. An older mark is still true.
            Err(error) if self.notes_mark => tracing::warn!(%error, "note how far writes were acknowledged"),
            _ => {}
        }
        self.notes_mark = noted.is_ok();
    }

    /// Whether the collection is noted as one whose writes may be lost by a crash.
    pub(crate) fn knows_relaxed(&self, collection: &str) -> bool {
        self.relaxed.contains_key(collection)
    }

    /// The last revision that may be acknowledged before the next commit.
    pub(crate) fn reserved(&self) -> Revision {
        Revision(self.facts.reserved)
    }

    /// Writes all rows at once and waits until they are on the disk.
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

    /// On a full disk the reserve is given up for this, as far as is needed.
    fn insist(&mut self, write: impl Fn(&mut Self) -> Result<(), StoreError>) -> Result<(), StoreError> {
        let mut written = write(self);
        while matches!(written, Err(StoreError::DiskFull { .. })) && self.reserve.release() {
            written = write(self);
        }
        written
    }

    fn write(&mut self, revision: Revision, rows: impl FnOnce(&mut Vec<u8>)) -> Result<(), StoreError> {
        let own = self.facts.reserved;
        let reserved = if revision.0 + RESERVE / 2 > own { revision.0 + RESERVE } else { own };
        self.write_facts(Facts { revision: revision.0, reserved, time: unix_now(), ..Facts::default() }, rows)
    }

    fn write_facts(&mut self, facts: Facts, rows: impl FnOnce(&mut Vec<u8>)) -> Result<(), StoreError> {
        if self.log.is_spoilt() {
            self.begin_log()?;
        }
        let payload = self.frame.begin();
        facts.encode(payload);
        rows(payload);
        self.log.append(&mut self.frame).map_err(|error| failure(self.log.path(), &error))?;
        self.facts = facts;
        self.note_mark();
        Ok(())
    }

    /// Later writes go to a new log.
    fn begin_log(&mut self) -> Result<(), StoreError> {
        let (end, generation) = (self.log.end(), self.generation + 1);
        match Log::create(&self.folder, generation, self.facts.revision, end) {
            Ok(log) => self.log = log,
            Err(error) => {
                let path = files::log(&self.folder, generation);
                // Once it has its name, it tells every reader that this log ends here.
                if !matches!(path.try_exists(), Ok(false)) {
                    self.log.spoil();
                }
                return Err(failure(&path, &error));
            }
        }
        self.older.push_back(Older { generation: self.generation, log_bytes: end.bytes, since: Instant::now() });
        self.generation = generation;
        Ok(())
    }

    /// Whether the logs have grown so long that a snapshot of `state_bytes` is worth its while.
    pub(crate) fn wants_snapshot(&self, state_bytes: impl FnOnce() -> u64, limits: &Limits) -> bool {
        let older = self.older.iter().filter(|older| older.generation >= self.snapshot).map(|older| older.log_bytes);
        let logged = self.log.end().bytes + older.sum::<u64>();
        let may_begin = self.running.is_none() && !self.must_wait();
        may_begin
            && (self.edition != Some(self.current_edition()) || logged > limits.log_bytes_min && logged > state_bytes())
    }

    fn current_edition(&self) -> u64 {
        self.seal.as_ref().map_or(0, |seal| seal.edition())
    }

    fn must_wait(&self) -> bool {
        self.not_before.is_some_and(|at| at > Instant::now())
    }

    /// Whether a full disk would be less full with a snapshot, and has the room for one.
    pub(crate) fn can_shrink(&self, state_bytes: u64) -> bool {
        let logged = self.log.end().bytes + self.older.iter().map(|older| older.log_bytes).sum::<u64>();
        let may_begin = self.running.is_none() && !(self.refused && self.must_wait());
        logged > 2 * state_bytes && may_begin && snapshot::fits(&self.folder, state_bytes, self.reserve_for_snapshot())
    }

    /// What of the reserve is not for deletions alone. More than updates get, or they could leave too little for a snapshot.
    fn reserve_for_snapshot(&self) -> u64 {
        self.reserve.held().saturating_sub(self.reserve.bytes() / 8)
    }

    /// Gives up some of the reserve where a snapshot needs it. Returns whether it did.
    pub(crate) fn make_room(&self, state_bytes: u64) -> bool {
        let held = self.reserve.held();
        while self.reserve_for_snapshot() > 0 && !snapshot::fits(&self.folder, state_bytes, 0) {
            if !self.reserve.release() {
                break;
            }
        }
        self.reserve.held() < held
    }

    /// Begins a snapshot of `state`, which is what the log holds now.
    pub(crate) fn begin_snapshot(&mut self, state: State) -> Result<(), StoreError> {
        self.not_before = Some(Instant::now() + SNAPSHOT_RETRY_INTERVAL);
        self.refused = false;
        self.begun_edition = self.current_edition();
        self.begin_log()?;
        let running = Running::start(self.job(state)).map_err(|error| failure(&self.folder, &error))?;
        self.running = Some(running);
        Ok(())
    }

    fn job(&self, state: State) -> Job {
        Job {
            folder: self.folder.clone(),
            generation: self.generation,
            facts: self.facts,
            relaxed: self.relaxed.iter().map(|(collection, floor)| (Arc::clone(collection), *floor)).collect(),
            state,
            seal: self.seal.clone(),
        }
    }

    pub(crate) fn is_writing_snapshot(&self) -> bool {
        self.running.is_some()
    }

    /// Takes up a snapshot that is finished, and removes what is too old or too much.
    pub(crate) fn tidy(&mut self, limits: &Limits) {
        if let Some(running) = self.running.take_if(|running| running.is_finished()) {
            let generation = running.generation;
            match running.finish() {
                Ok(()) => {
                    self.not_before = None;
                    (self.snapshot, self.proven) = (generation, generation);
                    if self.edition != Some(self.begun_edition) {
                        self.edition = Some(self.begun_edition);
                        self.forget_history();
                        tracing::info!("all that is stored is sealed with the keys that come first now");
                    }
                    let now = Instant::now();
                    self.older.iter_mut().for_each(|older| older.since = now);
                }
                Err(error) => {
                    self.refused = !matches!(error, StoreError::DiskFull { .. });
                    tracing::warn!(%error, "write a snapshot; the log goes on");
                }
            }
        }
        // A full disk cannot wait for a snapshot of which more is known.
        let start = if self.keeps_history { self.proven } else { self.snapshot };
        while let Some(oldest) = self.older.front().filter(|older| older.generation < start) {
            let bytes: u64 = self.older.iter().map(|older| older.log_bytes).sum();
            let young = oldest.since.elapsed() <= limits.history_disk_age_min && bytes <= limits.history_disk_bytes_max;
            if young && self.keeps_history {
                return;
            }
            files::remove(&self.folder, oldest.generation);
            self.older.pop_front();
        }
    }

    /// What was sealed otherwise, or not at all, is not to be read from the disk any more.
    fn forget_history(&mut self) {
        while let Some(oldest) = self.older.pop_front_if(|older| older.generation < self.snapshot) {
            files::remove(&self.folder, oldest.generation);
        }
    }

    /// A full disk needs the room.
    pub(crate) fn keep_history(&mut self, keep: bool, limits: &Limits) {
        self.keeps_history = keep;
        self.tidy(limits);
    }

    /// Keeps room for deletions. Fails where there is none.
    pub(crate) fn hold_reserve(&self) -> Result<(), StoreError> {
        self.reserve.hold().map_err(|error| failure(&self.folder, &error))
    }

    /// Keeps that room on a disk that was full. Fails while there is little beside it.
    pub(crate) fn find_room(&self) -> Result<(), StoreError> {
        self.hold_reserve()?;
        if self.has_less_than_half(0) {
            return Err(StoreError::DiskFull { path: self.folder.clone() });
        }
        Ok(())
    }

    /// Whether half of that room is left, on the disk or kept.
    pub(crate) fn has_half_the_reserve(&self) -> bool {
        !self.has_less_than_half(self.reserve.held())
    }

    fn has_less_than_half(&self, held: u64) -> bool {
        snapshot::free_bytes(&self.folder).is_some_and(|free| free + held < self.reserve.bytes() / 2)
    }

    /// Gives up some of that room. False when nothing of it is left.
    pub(crate) fn release_reserve(&self) -> bool {
        self.reserve.release()
    }

    /// Returns whether one was being written.
    pub(crate) fn cancel_snapshot(&mut self) -> bool {
        self.running.take().map(Running::cancel).is_some()
    }

    /// Marks a shutdown after which no revision was given out that is not on disk.
    pub(crate) fn close(&mut self, revision: Revision) -> Result<(), StoreError> {
        let facts = Facts { revision: revision.0, time: unix_now(), last: true, ..self.facts };
        self.insist(|disk| disk.write_facts(facts, |_| {}))?;
        self.mark.sync().map_err(|error| failure(&self.folder, &error))
    }
}

impl Older {
    fn found(folder: &Path, generation: u64) -> Self {
        let log_bytes = std::fs::metadata(files::log(folder, generation)).map_or(0, |file| file.len());
        Self { generation, log_bytes, since: Instant::now() }
    }
}

/// Entries in the order of their keys, by collection.
fn state_of(entries: &[(Key, Arc<Entry>)]) -> State {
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
    use crate::{Opened as Found, SealId, Sealed};

    /// One whose keys are out of reach.
    struct Shut;

    impl Seal for Shut {
        fn seal(&self, _: &Key, _: &[u8]) -> Result<Sealed, String> {
            Err("nobody answers".to_owned())
        }

        fn open(&self, _: &Key, _: &[u8]) -> Result<Found, String> {
            Err("nobody answers".to_owned())
        }

        fn current(&self, _: &str) -> SealId {
            SealId::default()
        }
    }

    #[test]
    fn a_snapshot_that_is_refused_is_not_tried_at_once_again() {
        let folder = tempfile::tempdir().expect("folder");
        let options = Options { seal: Some(Arc::new(Shut)), ..Options::default() };
        let mut disk = Disk::open(folder.path(), &options).expect("new").disk;
        assert!(disk.can_shrink(0));
        let entry = Arc::new(Entry { name: Some("a".into()), ..Entry::default() });
        disk.begin_snapshot(vec![("pods".into(), vec![entry])]).expect("begun");
        while disk.is_writing_snapshot() {
            disk.tidy(&options.limits);
            std::thread::yield_now();
        }
        assert!(!disk.can_shrink(0));
    }

    #[test]
    fn what_a_spoilt_snapshot_should_tell_stays() {
        let folder = tempfile::tempdir().expect("folder");
        let options = Options::default();
        let mut disk = Disk::open(folder.path(), &options).expect("new").disk;
        disk.begin_snapshot(State::new()).expect("begun");
        while disk.is_writing_snapshot() {
            disk.tidy(&options.limits);
            std::thread::yield_now();
        }
        drop(disk);
        std::fs::write(files::snapshot(folder.path(), 2), "spoilt").expect("written");
        let mut disk = Disk::open(folder.path(), &options).expect("the first log tells all").disk;
        disk.tidy(&Limits { history_disk_bytes_max: 0, ..options.limits });
        assert!(files::log(folder.path(), 1).exists());
    }
}
