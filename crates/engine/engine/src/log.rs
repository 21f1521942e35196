//! Limits the size of a container's log, and reads what is left of it.
//!
//! The start of a long log is replaced by a hole. Offsets stay valid, so neither the shim nor a reader has to reopen the file.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::Duration;

use coracle_host::Context as _;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use crate::{Container, Error, LogConfig, Result};

/// How much of a log's end is kept by default.
const BYTES_DEFAULT: u64 = 64 << 20;
pub(crate) const TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// A log may exceed its limit by this part of it, so that it is not trimmed after every line.
const SLACK_DIVISOR: u64 = 32;

/// Checks the settings, and returns how much of the log's end is kept.
pub(crate) fn bytes_max(config: &LogConfig) -> Result<u64> {
    let invalid = |text: String| Err(Error::Invalid(text));
    if !["", "json-file", "local", "none"].contains(&config.driver.as_str()) {
        return invalid(format!("the log driver {:?} is not supported: use json-file, local or none", config.driver));
    }
    let (mut size, mut files) = (BYTES_DEFAULT, 1);
    for (key, value) in &config.options {
        match (key.as_str(), coracle_format::parse_size(value), value.parse()) {
            ("max-size", ..) if value == "-1" => size = u64::MAX,
            ("max-size", Ok(bytes @ 1..), _) => size = bytes,
            ("max-file", _, Ok(count @ 1_u64..)) => files = count,
            _ => return invalid(format!("invalid log option {key}={value}: use max-size=SIZE and max-file=NUMBER")),
        }
    }
    Ok(size.saturating_mul(files))
}

/// Frees the disk space of all but about the allowed end of a container's log, if it has one.
pub(crate) fn limit(container: &Container) -> Result<()> {
    let (path, bytes_max) = (container.log_path(), bytes_max(&container.config().log)?);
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
