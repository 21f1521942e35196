//! Limits the size of a container's log, and reads what is left of it.
//!
//! The start of a long log is replaced by a hole. Offsets stay valid, so neither the shim nor a reader has to reopen the file.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

/// How much of a log's end is kept.
pub(crate) const BYTES_MAX: u64 = 64 << 20;
pub(crate) const TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// A multiple of every block size, so that a hole leaves no zeros in a block.
const HOLE_ALIGNMENT: u64 = 2 << 20;

/// Frees the disk space of all but about the last `bytes_max` bytes.
pub(crate) fn trim(path: &Path, bytes_max: u64) -> io::Result<()> {
    let metadata = path.metadata()?;
    let excess = metadata.len().saturating_sub(bytes_max) / HOLE_ALIGNMENT * HOLE_ALIGNMENT;
    if excess > 0 && metadata.blocks() * 512 >= bytes_max + HOLE_ALIGNMENT {
        let file = File::options().write(true).open(path)?;
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, excess)?;
    }
    Ok(())
}

/// Reads a log, and skips the records that were dropped.
#[derive(Debug)]
pub struct LogReader {
    file: File,
    offset: u64,
}

impl LogReader {
    /// Opens a log at its first remaining record.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::open(path)?, offset: 0 })
    }
}

impl Read for LogReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let start = match seek(&self.file, SeekFrom::Data(self.offset)) {
            Err(Errno::NXIO) => return Ok(0),
            other => other?,
        };
        if start > self.offset {
            // The hole ends within a record. Reading resumes at its newline, which also ends the record before the hole.
            let mut rest = BufReader::new(&self.file);
            rest.skip_until(b'\n')?;
            self.offset = rest.stream_position()? - u64::from(self.offset > 0);
        }
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}
