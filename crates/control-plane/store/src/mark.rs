//! The mark file records the last acknowledged revision, so that a log that has lost writes is detected.
//!
//! It is written between each commit and its acknowledgment and is not synced, so it costs almost nothing. It survives
//! a process crash. After a power failure it may be older than the log but never newer, because the log is synced
//! first.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use crate::hash::Hash;

const FILE_NAME: &str = "mark";
const MAGIC: u64 = u64::from_le_bytes(*b"coracle1");
/// The size that disks write atomically. Two slots are used alternately.
const SLOT_BYTES: usize = 512;
const SLOTS: u64 = 2;

/// The result of reading the mark file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkState {
    Missing,
    Damaged,
    Revision(u64),
}

pub(crate) struct Mark {
    file: File,
    sequence: u64,
}

impl Mark {
    pub(crate) fn path(dir: &Path) -> PathBuf {
        dir.join(FILE_NAME)
    }

    pub(crate) fn read(dir: &Path) -> io::Result<MarkState> {
        let bytes = match std::fs::read(Self::path(dir)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(MarkState::Missing),
            Err(error) => return Err(error),
        };
        let latest = bytes.chunks(SLOT_BYTES).filter_map(decode_slot).max();
        // An all-zero file is an interrupted first write and counts as missing.
        let fallback = if bytes.iter().all(|byte| *byte == 0) { MarkState::Missing } else { MarkState::Damaged };
        Ok(latest.map_or(fallback, |(_, revision)| MarkState::Revision(revision)))
    }

    /// Creates or resets the mark file, durably.
    pub(crate) fn open(dir: &Path, revision: u64) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(Self::path(dir))?;
        let mut mark = Self { file, sequence: 0 };
        for _ in 0..SLOTS {
            mark.set(revision)?;
        }
        mark.file.set_len(SLOTS * SLOT_BYTES as u64)?;
        mark.file.sync_all()?;
        File::open(dir)?.sync_all()?;
        Ok(mark)
    }

    pub(crate) fn set(&mut self, revision: u64) -> io::Result<()> {
        self.sequence += 1;
        let words = [MAGIC, self.sequence, revision];
        let mut bytes = [0; SLOT_BYTES];
        for (chunk, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words.into_iter().chain([hash(&words)])) {
            *chunk = word.to_le_bytes();
        }
        self.file.write_all_at(&bytes, (self.sequence % SLOTS) * SLOT_BYTES as u64)
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

/// Decodes a slot into its sequence number and revision.
fn decode_slot(bytes: &[u8]) -> Option<(u64, u64)> {
    let mut words = bytes.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word));
    let fields = [words.next()?, words.next()?, words.next()?];
    let [magic, sequence, revision] = fields;
    (magic == MAGIC && words.next()? == hash(&fields)).then_some((sequence, revision))
}

fn hash(words: &[u64]) -> u64 {
    words.iter().fold(Hash::default(), |hash, word| hash.number(*word)).finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_latest_valid_slot() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(Mark::read(dir.path()).expect("read"), MarkState::Missing);
        let mut mark = Mark::open(dir.path(), 7).expect("made");
        for revision in 8..12 {
            mark.set(revision).expect("set");
            assert_eq!(Mark::read(dir.path()).expect("read"), MarkState::Revision(revision));
        }
        let path = Mark::path(dir.path());
        let good = std::fs::read(&path).expect("read");
        let check = |bytes: Vec<u8>, expected| {
            std::fs::write(&path, bytes).expect("write");
            assert_eq!(Mark::read(dir.path()).expect("read"), expected);
        };
        let corrupt = |offsets: &[usize]| {
            let mut bytes = good.clone();
            offsets.iter().for_each(|at| bytes[*at] ^= 1);
            bytes
        };
        check(corrupt(&[17]), MarkState::Revision(10));
        check(corrupt(&[SLOT_BYTES + 17]), MarkState::Revision(11));
        check(corrupt(&[17, SLOT_BYTES + 17]), MarkState::Damaged);
        check(good[..20].to_vec(), MarkState::Damaged);
        check(Vec::new(), MarkState::Missing);
    }
}
