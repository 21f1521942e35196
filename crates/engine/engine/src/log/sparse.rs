//! Limits the size of a log in the CRI's format, and reads what is left of it.
//!
//! The start of a long log is replaced by a hole. Offsets stay valid, so neither the shim nor a reader has to reopen the file.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::Duration;

use coracle_host::Context as _;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use crate::{Container, Result};

pub(crate) const TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// A log may exceed its limit by this part of it, so that it is not trimmed after every line.
const SLACK_DIVISOR: u64 = 32;

/// Frees the disk space of all but about the allowed end of a container's log, if it has one.
pub(crate) fn limit(container: &Container) -> Result<()> {
    let path = container.sparse_log_path();
    let bytes_max = container.config().log.bytes_max()?;
    let Ok(metadata) = path.metadata() else { return Ok(()) };
    // A hole of whole blocks leaves no zeros to read.
    let block = metadata.blksize().max(1);
    let excess = metadata.len().saturating_sub(bytes_max) / block * block;
    if excess > 0 && metadata.blocks() * 512 > bytes_max + bytes_max / SLACK_DIVISOR + block {
        let operation = || format!("free the start of {}", path.display());
        let file = File::options().write(true).open(&path).context(operation)?;
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, excess).context(operation)?;
    }
    Ok(())
}

/// Reads a log, and skips the records that were dropped.
#[derive(Debug)]
pub(super) struct SparseReader {
    file: File,
    offset: u64,
    has_begun: bool,
    /// Set when records were dropped after reading had begun. The line that ends next is incomplete.
    pub has_skipped: bool,
}

impl SparseReader {
    /// Starts at the record at `offset`, or at the first remaining one after it.
    pub fn new(file: File, offset: u64) -> Self {
        Self { file, offset, has_begun: false, has_skipped: false }
    }

    /// Returns where the data at or after the offset begins, or `None` at the end of the file.
    fn data_start(&self) -> io::Result<Option<u64>> {
        match seek(&self.file, SeekFrom::Data(self.offset)) {
            Err(Errno::NXIO) => Ok(None),
            other => Ok(Some(other?)),
        }
    }
}

impl Read for SparseReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let has_begun = std::mem::replace(&mut self.has_begun, true);
        loop {
            // The hole may grow at any time, so only a later look tells whether these bytes are data.
            let count = self.file.read_at(buffer, self.offset)?;
            let Some(start) = self.data_start()? else { return Ok(0) };
            if start == self.offset {
                self.offset += count as u64;
                return Ok(count);
            }

            // The hole ends within a record. Reading resumes at its newline, which also ends the record before the hole.
            let mut rest = BufReader::new(&self.file);
            rest.skip_until(b'\n')?;
            self.offset = rest.stream_position()? - u64::from(has_begun);
            self.has_skipped |= has_begun;
        }
    }
}
