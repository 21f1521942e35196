//! How far writes were acknowledged, kept beside the log that must hold them: a log that holds less has lost some.
//!
//! Written after every commit and before its acknowledgment, and not synced, so it costs next to nothing. What is written
//! outlives the process; after a power failure the mark may be older than the log, never newer, as the log is synced first.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use crate::hash::Hash;

const FILE_NAME: &str = "mark";
const MAGIC: u64 = u64::from_le_bytes(*b"coracle1");
/// What disks write whole or not at all. Two of them are used in turn.
const SLOT_BYTES: usize = 512;
const SLOTS: u64 = 2;

/// What is known about the mark before it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Found {
    Missing,
    Damaged,
    Revision(u64),
}

pub(crate) struct Mark {
    file: File,
    sequence: u64,
}

impl Mark {
    pub(crate) fn path(folder: &Path) -> PathBuf {
        folder.join(FILE_NAME)
    }

    pub(crate) fn read(folder: &Path) -> io::Result<Found> {
        let bytes = match std::fs::read(Self::path(folder)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Found::Missing),
            Err(error) => return Err(error),
        };
        let latest = bytes.chunks(SLOT_BYTES).filter_map(slot).max();
        // One whose first writing was cut off is none.
        let none = if bytes.iter().all(|byte| *byte == 0) { Found::Missing } else { Found::Damaged };
        Ok(latest.map_or(none, |(_, revision)| Found::Revision(revision)))
    }

    /// Makes the file or begins it anew, on the disk when this returns.
    pub(crate) fn open(folder: &Path, revision: u64) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(Self::path(folder))?;
        let mut mark = Self { file, sequence: 0 };
        for _ in 0..SLOTS {
            mark.set(revision)?;
        }
        mark.file.set_len(SLOTS * SLOT_BYTES as u64)?;
        mark.file.sync_all()?;
        File::open(folder)?.sync_all()?;
        Ok(mark)
    }

    pub(crate) fn set(&mut self, revision: u64) -> io::Result<()> {
        self.sequence += 1;
        let words = [MAGIC, self.sequence, revision];
        let mut bytes = [0; SLOT_BYTES];
        for (place, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words.into_iter().chain([hash(&words)])) {
            *place = word.to_le_bytes();
        }
        self.file.write_all_at(&bytes, (self.sequence % SLOTS) * SLOT_BYTES as u64)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

/// Sequence and revision.
fn slot(bytes: &[u8]) -> Option<(u64, u64)> {
    let mut words = bytes.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word));
    let known = [words.next()?, words.next()?, words.next()?];
    let [magic, sequence, revision] = known;
    (magic == MAGIC && words.next()? == hash(&known)).then_some((sequence, revision))
}

fn hash(words: &[u64]) -> u64 {
    words.iter().fold(Hash::default(), |hash, word| hash.number(*word)).finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_slot_that_is_whole_counts() {
        let folder = tempfile::tempdir().expect("folder");
        assert_eq!(Mark::read(folder.path()).expect("read"), Found::Missing);
        let mut mark = Mark::open(folder.path(), 7).expect("made");
        for revision in 8..12 {
            mark.set(revision).expect("set");
            assert_eq!(Mark::read(folder.path()).expect("read"), Found::Revision(revision));
        }
        let path = Mark::path(folder.path());
        let good = std::fs::read(&path).expect("read");
        let check = |bytes: Vec<u8>, want| {
            std::fs::write(&path, bytes).expect("write");
            assert_eq!(Mark::read(folder.path()).expect("read"), want);
        };
        let spoilt = |places: &[usize]| {
            let mut bytes = good.clone();
            places.iter().for_each(|at| bytes[*at] ^= 1);
            bytes
        };
        check(spoilt(&[17]), Found::Revision(10));
        check(spoilt(&[SLOT_BYTES + 17]), Found::Revision(11));
        check(spoilt(&[17, SLOT_BYTES + 17]), Found::Damaged);
        check(good[..20].to_vec(), Found::Damaged);
        check(Vec::new(), Found::Missing);
    }
}
