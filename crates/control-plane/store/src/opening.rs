//! Reads a store and verifies that it is complete, without modifying it.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::files::{self, Generations, failure};
use crate::frame::{End, FORMAT, Header, HeaderError, Kind, Reader};
use crate::lock::DirLock;
use crate::mark::{Mark, MarkState};
use crate::record::Checkpoint;
use crate::replay::Replay;
use crate::{Options, Revision, StoreError, jump};

/// A read is retried if the writer removes a file meanwhile.
const ATTEMPTS_MAX: usize = 5;
/// How long a reader waits until the writer has replaced damaged files.
/// The writer of an idle store wakes only every 30 s.
const REPAIR_TIME_MAX: Duration = Duration::from_secs(60);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A store as read from disk.
pub(crate) struct Opened<'a> {
    pub(crate) replay: Replay<'a>,
    pub(crate) generations: Generations,
    /// The log to append to. `None` for a new store and after data loss, when the store is rebuilt from a new snapshot.
    pub(crate) last: Option<LastLog>,
    /// Set if clients may have seen later revisions than were read. The store and its entries continue above
    /// this revision, with no earlier history.
    pub(crate) raised: Option<Revision>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct LastLog {
    pub(crate) generation: u64,
    pub(crate) salt: u64,
    pub(crate) end: End,
    /// The generation that replay started from. Later snapshots are unverified.
    pub(crate) start: u64,
}

/// Returns the highest revision that the mark or a file's header names, however damaged the store is.
pub(crate) fn last_known_revision(dir: &Path) -> Revision {
    let generations = files::list(dir).unwrap_or_default();
    let paths = generations.keys().flat_map(|it| [files::log(dir, *it), files::snapshot(dir, *it)]);
    let in_headers = paths.filter_map(|path| Reader::open(&path).ok()).map(|(header, _)| header.revision);
    let in_mark = if let Ok(MarkState::Revision(revision)) = Mark::read(dir) { revision } else { 0 };
    Revision(in_headers.fold(in_mark, u64::max))
}

pub(crate) fn exists(dir: &Path) -> bool {
    files::list(dir).is_ok_and(|generations| !generations.is_empty())
        || files::old_format(dir).is_some()
        || std::fs::metadata(Mark::path(dir)).is_ok_and(|file| file.len() > 0)
}

/// Reads the store in `dir` without modifying it.
pub(crate) fn open<'a>(dir: &'a Path, options: &'a Options) -> Result<Opened<'a>, StoreError> {
    Loader::new(dir, options)?.read()
}

/// Like [`open`], for a store that another process may be writing. It finds every write acknowledged before the call.
///
/// That process has all data in memory, so it is asked to write damaged files again.
pub(crate) fn open_in_use<'a>(dir: &'a Path, options: &'a Options) -> Result<Opened<'a>, StoreError> {
    let listed = files::list(dir).ok();
    match read_in_use(dir, options) {
        Err(StoreError::Damaged { .. } | StoreError::Io { .. }) if DirLock::ask_holder_to_verify(dir) => {}
        result => return result,
    }

    // The repair ends by removing the old files.
    let deadline = Instant::now() + REPAIR_TIME_MAX;
    let oldest = listed.and_then(|listed| listed.into_keys().next());
    while Instant::now() < deadline && files::list(dir).is_ok_and(|now| now.into_keys().next() == oldest) {
        std::thread::sleep(REPAIR_POLL_INTERVAL);
    }
    read_in_use(dir, options)
}

fn read_in_use<'a>(dir: &'a Path, options: &'a Options) -> Result<Opened<'a>, StoreError> {
    let mut attempts = 1;
    loop {
        let loader = Loader { is_in_use: true, ..Loader::new(dir, options)? };
        let listed = loader.generations.clone();
        match loader.read() {
            Err(_) if attempts < ATTEMPTS_MAX && files::list(dir).is_ok_and(|now| now != listed) => attempts += 1,
            result => return result,
        }
    }
}

/// Why reading stopped early.
enum ReadError {
    /// A file is missing or corrupt.
    Damage {
        path: PathBuf,
        reason: String,
    },
    Other(StoreError),
}

impl From<StoreError> for ReadError {
    fn from(error: StoreError) -> Self {
        Self::Other(error)
    }
}

struct Loader<'a> {
    dir: &'a Path,
    generations: Generations,
    mark: MarkState,
    options: &'a Options,
    /// Whether the last log may grow while it is read. Only the mark then proves that nothing is missing.
    is_in_use: bool,
}

impl<'a> Loader<'a> {
    fn new(dir: &'a Path, options: &'a Options) -> Result<Self, StoreError> {
        if let Some(path) = files::old_format(dir) {
            return Err(StoreError::OldFormat { path });
        }

        // The mark comes first, because a writer may move on to new files.
        let io = |error: std::io::Error| failure(dir, &error);
        let mark = Mark::read(dir).map_err(io)?;
        let generations = files::list(dir).map_err(io)?;
        Ok(Self { dir, generations, mark, options, is_in_use: false })
    }

    fn acknowledged(&self) -> u64 {
        if let MarkState::Revision(revision) = self.mark { revision } else { 0 }
    }

    fn replay(&self) -> Replay<'a> {
        Replay::new(self.options.seal.as_deref(), &self.options.limits)
    }

    /// Replays from the oldest snapshot, which yields the most history, falling back to later ones if a file is
    /// corrupt.
    fn read(self) -> Result<Opened<'a>, StoreError> {
        if self.generations.is_empty() && !self.options.must_exist && self.acknowledged() == 0 {
            return Ok(Opened { replay: self.replay(), generations: self.generations, last: None, raised: None });
        }
        let mut damage = None;
        let mut best = self.replay();
        let mut undecryptable = None;
        let mut starts = self.start_generations();
        if self.is_in_use {
            // Such a reader needs no history, and the writer removes the oldest files first.
            starts.reverse();
        }
        for start in starts {
            let mut replay = self.replay();
            match self.read_from(start, &mut replay) {
                // A later snapshot may be encrypted with keys that are still available.
                Ok(last) if replay.has_undecryptable() => undecryptable = Some((replay, last)),
                Ok(last) => {
                    let raised = replay.checkpoint().copied.then(|| self.bumped_revision(replay.checkpoint()));
                    return Ok(Opened { replay, generations: self.generations, last: Some(last), raised });
                }
                Err(ReadError::Other(error)) => return Err(error),
                Err(ReadError::Damage { path, reason }) => {
                    tracing::debug!(path = %path.display(), reason, start, "a store file is damaged");
                    damage = Some((path, reason));
                    if replay.checkpoint().revision > best.checkpoint().revision {
                        best = replay;
                    }
                }
            }
        }
        if let Some((mut replay, last)) = undecryptable {
            let raised = (self.options.accept_data_loss && replay.drop_undecryptable())
                .then(|| self.bumped_revision(replay.checkpoint()));
            let last = raised.is_none().then_some(last);
            return Ok(Opened { replay, generations: self.generations, last, raised });
        }
        let (path, reason) = damage.unwrap_or_else(|| (files::log(self.dir, 1), "it is missing".to_owned()));
        let error = StoreError::Damaged { path, reason: self.describe_losses(reason, best.checkpoint().revision) };
        if !self.options.accept_data_loss {
            return Err(error);
        }
        tracing::warn!(%error, "continuing with the readable data");
        best.drop_undecryptable();
        let raised = Some(self.bumped_revision(best.checkpoint()));
        Ok(Opened { replay: best, generations: self.generations, last: None, raised })
    }

    /// Returns a revision above any issued by a store with the same history.
    fn bumped_revision(&self, checkpoint: Checkpoint) -> Revision {
        jump::above(Revision(checkpoint.revision.max(checkpoint.reserved)).max(last_known_revision(self.dir)))
    }

    /// Returns the generations that replay can start from: those with a snapshot, and the first. If none is complete,
    /// the last attempt reports what is missing.
    fn start_generations(&self) -> Vec<u64> {
        let has_log = |generation: &u64| self.generations.get(generation).is_some_and(|files| files.log);
        let is_start =
            |generation: &u64| *generation == 1 || self.generations.get(generation).is_some_and(|files| files.snapshot);
        let last = self.generations.keys().next_back().copied().unwrap_or(1);
        let all: Vec<u64> = self.generations.keys().copied().filter(is_start).collect();
        let complete: Vec<u64> =
            all.iter().copied().filter(|start| (*start..=last).all(|generation| has_log(&generation))).collect();
        match (complete.is_empty(), all.is_empty()) {
            (false, _) => complete,
            (true, false) => all,
            (true, true) => self.generations.keys().copied().take(1).collect(),
        }
    }

    fn describe_losses(&self, reason: String, last: u64) -> String {
        match self.acknowledged() {
            0 if self.options.must_exist && last == 0 => format!("{reason}, but the cluster had data"),
            acknowledged if acknowledged > last => {
                format!(
                    "{reason}: writes up to revision {acknowledged} were acknowledged, but those after {last} are lost"
                )
            }
            _ => reason,
        }
    }

    fn read_from(&self, start: u64, replay: &mut Replay<'_>) -> Result<LastLog, ReadError> {
        if self.generations.get(&start).is_some_and(|files| files.snapshot) {
            self.read_snapshot(start, replay)?;
        } else if start != 1 {
            return Err(damaged(files::snapshot(self.dir, start), "it is missing"));
        }
        let last = self.generations.keys().next_back().copied().unwrap_or(start);
        let mut log = self.open_log(start)?;
        for generation in start..last {
            let next = self.open_log(generation + 1);
            // Replay this log even if the next one is unreadable.
            let end = next.as_ref().ok().map(|(header, _)| header.previous);
            self.read_log(generation, log.1, end, replay)?;
            log = next?;
        }
        let (header, reader) = log;
        let end = self.read_log(last, reader, None, replay)?;
        self.check_complete(last, replay)?;
        Ok(LastLog { generation: last, salt: header.salt, end, start })
    }

    fn open_log(&self, generation: u64) -> Result<(Header, Reader), ReadError> {
        self.open_file(files::log(self.dir, generation), Kind::Log, generation)
    }

    fn open_file(&self, path: PathBuf, kind: Kind, generation: u64) -> Result<(Header, Reader), ReadError> {
        match Reader::open(&path) {
            Ok((header, reader)) if header.kind == kind && header.generation == generation => Ok((header, reader)),
            Ok(_) => Err(damaged(path, "its header belongs to another file")),
            Err(HeaderError::Missing) => Err(damaged(path, "it is missing")),
            Err(HeaderError::Empty) => Err(damaged(path, "it is empty")),
            Err(HeaderError::Damaged) => Err(damaged(path, "its header is corrupt")),
            Err(HeaderError::Newer(found)) => {
                let path = self.dir.to_owned();
                Err(StoreError::NewerFormat { path, found, supported: FORMAT }.into())
            }
            Err(HeaderError::Io(error)) => Err(failure(&path, &error).into()),
        }
    }

    fn read_snapshot(&self, generation: u64, replay: &mut Replay<'_>) -> Result<(), ReadError> {
        let path = files::snapshot(self.dir, generation);
        let (_, mut reader) = self.open_file(path.clone(), Kind::Snapshot, generation)?;
        let mut complete = false;
        loop {
            let at = reader.end().bytes;
            let Some(payload) = reader.next().map_err(|error| failure(&path, &error))? else { break };
            complete = replay.restore(payload).ok_or_else(|| undecodable(&path, at))?;
        }
        let at = reader.end().bytes;
        if complete { Ok(()) } else { Err(damaged(path, &format!("the frame at byte {at} is corrupt"))) }
    }

    /// Replays a log up to `end`, or to its last valid frame.
    fn read_log(
        &self,
        generation: u64,
        mut reader: Reader,
        end: Option<End>,
        replay: &mut Replay<'_>,
    ) -> Result<End, ReadError> {
        let path = files::log(self.dir, generation);
        while end.is_none_or(|end| reader.end().bytes < end.bytes) {
            let at = reader.end().bytes;
            let Some(payload) = reader.next().map_err(|error| failure(&path, &error))? else { break };
            replay.read(payload).ok_or_else(|| undecodable(&path, at))?;
        }
        let actual_end = reader.end();
        let is_valid = match end {
            Some(end) => end == actual_end,
            None if self.is_in_use => true,
            None => !reader.has_later_frames().map_err(|error| failure(&path, &error))?,
        };
        if is_valid {
            return Ok(actual_end);
        }
        let at = actual_end.bytes;
        Err(damaged(path, &format!("the frame at byte {at} is corrupt and is not the last one")))
    }

    /// Checks that no acknowledged write is missing after the frames that were read.
    fn check_complete(&self, last: u64, replay: &Replay<'_>) -> Result<(), ReadError> {
        let checkpoint = replay.checkpoint();
        if checkpoint.revision < self.acknowledged() {
            return Err(damaged(files::log(self.dir, last), "it is truncated"));
        }
        // After a clean shutdown the log itself records that it is complete.
        if !checkpoint.last && !matches!(self.mark, MarkState::Revision(_)) {
            let state = if self.mark == MarkState::Missing { "missing" } else { "corrupt" };
            let log = files::log(self.dir, last);
            let log = log.file_name().unwrap_or_default().to_string_lossy();
            let reason = format!("it is {state}, so there is no proof that {log} has every acknowledged write");
            return Err(damaged(Mark::path(self.dir), &reason));
        }
        Ok(())
    }
}

fn damaged(path: PathBuf, reason: &str) -> ReadError {
    ReadError::Damage { path, reason: reason.to_owned() }
}

/// The error for a frame with a valid checksum that cannot be decoded.
fn undecodable(path: &Path, at: u64) -> ReadError {
    damaged(path.to_owned(), &format!("the frame at byte {at} cannot be decoded"))
}
