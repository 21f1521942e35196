//! Reading a store, and judging whether all of it is there, before anything is changed.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::files::{self, Generations, failure};
use crate::frame::{End, FORMAT, Header, Kind, NoHeader, Reader};
use crate::mark::{Found, Mark};
use crate::record::Facts;
use crate::replay::Replay;
use crate::{Options, StoreError};

/// How far above what is known a store goes on at least. Nobody writes so much between a copy and its use.
const RAISE: u64 = 1_000_000_000;
/// Clocks are not believed beyond this. Clients may read revisions as floating-point numbers, exact up to twice as much.
const CLOCK_MICROS_MAX: u64 = 1 << 52;

/// A store as it was found.
pub(crate) struct Opened<'a> {
    pub(crate) replay: Replay<'a>,
    pub(crate) generations: Generations,
    /// The log to go on with; `None` for a new store, and for one of which something is lost: that begins anew with a
    /// snapshot.
    pub(crate) last: Option<LastLog>,
    /// Others may have seen later revisions than what was read: the store goes on with this one, and knows nothing before it.
    pub(crate) raised: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct LastLog {
    pub(crate) generation: u64,
    pub(crate) salt: u64,
    pub(crate) end: End,
    /// The generation that reading began with. Nobody looked into later snapshots.
    pub(crate) start: u64,
}

pub(crate) fn exists(folder: &Path) -> bool {
    files::list(folder).is_ok_and(|found| !found.is_empty())
        || files::old_format(folder).is_some()
        || std::fs::metadata(Mark::path(folder)).is_ok_and(|file| file.len() > 0)
}

/// Changes nothing.
pub(crate) fn open<'a>(folder: &'a Path, options: &'a Options) -> Result<Opened<'a>, StoreError> {
    if let Some(path) = files::old_format(folder) {
        return Err(StoreError::OldFormat { path });
    }
    let io = |error: std::io::Error| failure(folder, &error);
    let generations = files::list(folder).map_err(io)?;
    let mark = Mark::read(folder).map_err(io)?;
    Files { folder, generations, mark, options }.read()
}

/// Why reading came to an end before everything was read.
enum Trouble {
    /// A file does not hold what it should.
    Damage {
        path: PathBuf,
        why: String,
    },
    Other(StoreError),
}

impl From<StoreError> for Trouble {
    fn from(error: StoreError) -> Self {
        Self::Other(error)
    }
}

struct Files<'a> {
    folder: &'a Path,
    generations: Generations,
    mark: Found,
    options: &'a Options,
}

impl<'a> Files<'a> {
    fn acknowledged(&self) -> u64 {
        if let Found::Revision(revision) = self.mark { revision } else { 0 }
    }

    fn replay(&self) -> Replay<'a> {
        Replay::new(self.options.seal.as_deref(), &self.options.limits)
    }

    /// From the oldest snapshot on, as that tells most of the past; from a later one where an older file is spoilt.
    fn read(self) -> Result<Opened<'a>, StoreError> {
        if self.generations.is_empty() && !self.options.must_exist && self.acknowledged() == 0 {
            return Ok(Opened { replay: self.replay(), generations: self.generations, last: None, raised: None });
        }
        let mut damage = None;
        let mut best = self.replay();
        let mut shut = None;
        for start in self.starts() {
            let mut replay = self.replay();
            match self.read_from(start, &mut replay) {
                // A later snapshot may be sealed with keys that are still there.
                Ok(last) if replay.is_shut() => shut = Some((replay, last)),
                Ok(last) => {
                    let raised = replay.facts().copied.then(|| self.raise(replay.facts()));
                    return Ok(Opened { replay, generations: self.generations, last: Some(last), raised });
                }
                Err(Trouble::Other(error)) => return Err(error),
                Err(Trouble::Damage { path, why }) => {
                    tracing::debug!(path = %path.display(), why, start, "a file of the store is damaged");
                    damage = Some((path, why));
                    if replay.facts().revision > best.facts().revision {
                        best = replay;
                    }
                }
            }
        }
        if let Some((mut replay, last)) = shut {
            let raised = (self.options.accept_data_loss && replay.leave_out()).then(|| self.raise(replay.facts()));
            let last = raised.is_none().then_some(last);
            return Ok(Opened { replay, generations: self.generations, last, raised });
        }
        let (path, why) = damage.unwrap_or_else(|| (files::log(self.folder, 1), "it is gone".to_owned()));
        let error = StoreError::Damaged { path, why: self.tell_losses(why, best.facts().revision) };
        if !self.options.accept_data_loss {
            return Err(error);
        }
        tracing::warn!(%error, "going on with what can be read");
        best.leave_out();
        let raised = Some(self.raise(best.facts()));
        Ok(Opened { replay: best, generations: self.generations, last: None, raised })
    }

    /// A revision above all that were given out by any store with this past. The time in microseconds is such a one, also where
    /// a copy is used twice, as no store takes a million writes a second for long.
    fn raise(&self, facts: Facts) -> u64 {
        let micros = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros());
        let known = facts.revision.max(facts.reserved).max(self.acknowledged());
        u64::try_from(micros).unwrap_or(0).min(CLOCK_MICROS_MAX).max(known.saturating_add(RAISE))
    }

    /// Where reading may begin: a snapshot, or the very beginning. Where nothing is whole the last try tells what is missing.
    fn starts(&self) -> Vec<u64> {
        let has_log = |generation: &u64| self.generations.get(generation).is_some_and(|own| own.log);
        let begins =
            |generation: &u64| *generation == 1 || self.generations.get(generation).is_some_and(|own| own.snapshot);
        let last = self.generations.keys().next_back().copied().unwrap_or(1);
        let all: Vec<u64> = self.generations.keys().copied().filter(begins).collect();
        let whole: Vec<u64> = all.iter().copied().filter(|start| (*start..=last).all(|own| has_log(&own))).collect();
        match (whole.is_empty(), all.is_empty()) {
            (false, _) => whole,
            (true, false) => all,
            (true, true) => self.generations.keys().copied().take(1).collect(),
        }
    }

    fn tell_losses(&self, why: String, last: u64) -> String {
        match self.acknowledged() {
            0 if self.options.must_exist && last == 0 => format!("{why}, and the cluster had data"),
            acknowledged if acknowledged > last => {
                format!("{why}: writes up to revision {acknowledged} were acknowledged, those after {last} are gone")
            }
            _ => why,
        }
    }

    fn read_from(&self, start: u64, replay: &mut Replay<'_>) -> Result<LastLog, Trouble> {
        if self.generations.get(&start).is_some_and(|own| own.snapshot) {
            self.read_snapshot(start, replay)?;
        } else if start != 1 {
            return Err(damaged(files::snapshot(self.folder, start), "it is gone"));
        }
        let last = self.generations.keys().next_back().copied().unwrap_or(start);
        let mut log = self.open_log(start)?;
        for generation in start..last {
            let next = self.open_log(generation + 1);
            // What this one holds counts also where the next one cannot be read.
            let end = next.as_ref().ok().map(|(header, _)| header.previous);
            self.read_log(generation, log.1, end, replay)?;
            log = next?;
        }
        let (header, reader) = log;
        let end = self.read_log(last, reader, None, replay)?;
        self.judge(last, replay)?;
        Ok(LastLog { generation: last, salt: header.salt, end, start })
    }

    fn open_log(&self, generation: u64) -> Result<(Header, Reader), Trouble> {
        self.open_file(files::log(self.folder, generation), Kind::Log, generation)
    }

    fn open_file(&self, path: PathBuf, kind: Kind, generation: u64) -> Result<(Header, Reader), Trouble> {
        match Reader::open(&path) {
            Ok((header, reader)) if header.kind == kind && header.generation == generation => Ok((header, reader)),
            Ok(_) => Err(damaged(path, "it is another file than it was")),
            Err(NoHeader::Missing) => Err(damaged(path, "it is gone")),
            Err(NoHeader::Empty) => Err(damaged(path, "it is empty")),
            Err(NoHeader::Damaged) => Err(damaged(path, "its first bytes are not what was written")),
            Err(NoHeader::Newer(found)) => {
                let path = self.folder.to_owned();
                Err(StoreError::NewerFormat { path, found, supported: FORMAT }.into())
            }
            Err(NoHeader::Io(error)) => Err(failure(&path, &error).into()),
        }
    }

    fn read_snapshot(&self, generation: u64, replay: &mut Replay<'_>) -> Result<(), Trouble> {
        let path = files::snapshot(self.folder, generation);
        let (_, mut reader) = self.open_file(path.clone(), Kind::Snapshot, generation)?;
        let mut whole = false;
        loop {
            let at = reader.end().bytes;
            let Some(payload) = reader.next().map_err(|error| failure(&path, &error))? else { break };
            whole = replay.restore(payload).ok_or_else(|| unknown(&path, at))?;
        }
        let at = reader.end().bytes;
        if whole { Ok(()) } else { Err(damaged(path, &format!("what stands at byte {at} is not what was written"))) }
    }

    /// Up to `end`, or as far as frames go.
    fn read_log(
        &self,
        generation: u64,
        mut reader: Reader,
        end: Option<End>,
        replay: &mut Replay<'_>,
    ) -> Result<End, Trouble> {
        let path = files::log(self.folder, generation);
        while end.is_none_or(|end| reader.end().bytes < end.bytes) {
            let at = reader.end().bytes;
            let Some(payload) = reader.next().map_err(|error| failure(&path, &error))? else { break };
            replay.read(payload).ok_or_else(|| unknown(&path, at))?;
        }
        let found = reader.end();
        let good = match end {
            Some(end) => end == found,
            None => !reader.holds_more().map_err(|error| failure(&path, &error))?,
        };
        if good {
            return Ok(found);
        }
        let at = found.bytes;
        Err(damaged(path, &format!("what stands at byte {at} is not what was written, and there was more behind it")))
    }

    /// What was read fits together. Was there more?
    fn judge(&self, last: u64, replay: &Replay<'_>) -> Result<(), Trouble> {
        let facts = replay.facts();
        if facts.revision < self.acknowledged() {
            return Err(damaged(files::log(self.folder, last), "it ends too early"));
        }
        // After a shutdown the log itself says that it is whole.
        if !facts.last && !matches!(self.mark, Found::Revision(_)) {
            let what = if self.mark == Found::Missing { "gone" } else { "not what was written" };
            let log = files::log(self.folder, last);
            let log = log.file_name().unwrap_or_default().to_string_lossy();
            let why = format!("it is {what}, and nothing else tells whether {log} holds every acknowledged write");
            return Err(damaged(Mark::path(self.folder), &why));
        }
        Ok(())
    }
}

fn damaged(path: PathBuf, why: &str) -> Trouble {
    Trouble::Damage { path, why: why.to_owned() }
}

/// A frame that is whole and says nothing.
fn unknown(path: &Path, at: u64) -> Trouble {
    damaged(path.to_owned(), &format!("what stands at byte {at} cannot be read"))
}
