//! A ballast file that is truncated when the disk is full, to make space for deletions.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "reserve";
const CHUNK_BYTES: u64 = 64 * 1024;
/// The amount released at a time. It is small because other processes may take the freed space first.
const PIECE_BYTES: u64 = 512 * 1024;

#[derive(Debug)]
pub(crate) struct Reserve {
    path: PathBuf,
    bytes: u64,
}

impl Reserve {
    pub(crate) fn new(dir: &Path, bytes: u64) -> Self {
        Self { path: dir.join(FILE_NAME), bytes }
    }

    /// Returns the configured size.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the current size.
    pub(crate) fn held(&self) -> u64 {
        std::fs::metadata(&self.path).map_or(0, |file| file.len())
    }

    /// Grows the file to its configured size. It is filled with zeros, because a sparse file would reserve nothing.
    pub(crate) fn hold(&self) -> io::Result<()> {
        let held = self.held();
        if held >= self.bytes {
            return Ok(());
        }
        let file = OpenOptions::new().append(true).create(true).open(&self.path)?;
        let result = fill(&file, self.bytes - held);
        if result.is_err() {
            let _ = file.set_len(held);
        }
        result
    }

    /// Releases one piece. Returns false if nothing is left.
    pub(crate) fn release(&self) -> bool {
        let held = self.held();
        let truncate = |file: File| file.set_len(held.saturating_sub(PIECE_BYTES));
        held > 0 && OpenOptions::new().write(true).open(&self.path).and_then(truncate).is_ok()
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
    fn releases_in_pieces() {
        let dir = tempfile::tempdir().expect("directory");
        let reserve = Reserve::new(dir.path(), 2 * PIECE_BYTES);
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
