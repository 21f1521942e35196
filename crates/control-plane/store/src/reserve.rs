//! A file that is there to be made smaller: when the disk is full, what it held lets objects be deleted.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "reserve";
const CHUNK_BYTES: u64 = 64 * 1024;
/// What is given up at once. Others write to the same disk, and may take it first.
const PIECE_BYTES: u64 = 512 * 1024;

#[derive(Debug)]
pub(crate) struct Reserve {
    path: PathBuf,
    bytes: u64,
}

impl Reserve {
    pub(crate) fn new(folder: &Path, bytes: u64) -> Self {
        Self { path: folder.join(FILE_NAME), bytes }
    }

    /// What it should hold.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// What was not given up yet.
    pub(crate) fn held(&self) -> u64 {
        std::fs::metadata(&self.path).map_or(0, |file| file.len())
    }

    /// Makes the file where it is missing or too small. A file with holes would hold nothing, so it is written.
    pub(crate) fn hold(&self) -> io::Result<()> {
        let held = self.held();
        if held >= self.bytes {
            return Ok(());
        }
        let file = OpenOptions::new().append(true).create(true).open(&self.path)?;
        let written = fill(&file, self.bytes - held);
        if written.is_err() {
            let _ = file.set_len(held);
        }
        written
    }

    /// Gives up a piece. False: nothing is left.
    pub(crate) fn release(&self) -> bool {
        let held = self.held();
        let cut = |file: File| file.set_len(held.saturating_sub(PIECE_BYTES));
        held > 0 && OpenOptions::new().write(true).open(&self.path).and_then(cut).is_ok()
    }
}

fn fill(mut file: &File, bytes: u64) -> io::Result<()> {
    let chunk = vec![0; usize::try_from(CHUNK_BYTES.min(bytes)).unwrap_or_default()];
    for _ in 0..bytes.div_ceil(CHUNK_BYTES) {
        file.write_all(&chunk)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_goes_piece_by_piece() {
        let folder = tempfile::tempdir().expect("folder");
        let reserve = Reserve::new(folder.path(), 2 * PIECE_BYTES);
        assert!(!reserve.release());
        for _ in 0..2 {
            reserve.hold().expect("room");
            assert_eq!(reserve.held(), 2 * PIECE_BYTES);
            assert!(reserve.release());
            assert_eq!(reserve.held(), PIECE_BYTES);
        }
        assert!(reserve.release());
        assert!(!reserve.release());
    }
}
