//! The write-ahead log. Each commit appends one frame, which is durable before the commit is acknowledged.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::blocks::BlockWriter;
use crate::files;
use crate::frame::{End, Frame, Header, Kind};

/// The file is preallocated with this many zeros at a time, because a write that does not extend it is cheaper.
const PREALLOCATE_BYTES: usize = 256 << 10;

pub(crate) struct Log {
    blocks: BlockWriter,
    path: PathBuf,
    salt: u64,
    end: End,
    /// Length of the file.
    bytes: u64,
    /// How many bytes to keep allocated beyond that length.
    headroom: u64,
    /// The disk had no space for the headroom, so each append tries again.
    lacks_headroom: bool,
    /// A write failed and left the file in an unknown state, so the next frame must go to a new log.
    corrupt: bool,
}

impl Log {
    pub(crate) fn create(dir: &Path, generation: u64, revision: u64, previous: End) -> io::Result<Self> {
        let path = files::log(dir, generation);
        let header = Header { kind: Kind::Log, generation, salt: salt(), revision, previous };
        let (bytes, end) = header.encode();
        files::create(&path, |file| file.write_all_at(&bytes, 0))?;
        Self::open(path, header.salt, end)
    }

    /// Reopens a log for appending at `end`, discarding the unacknowledged data after it.
    pub(crate) fn reopen(dir: &Path, generation: u64, salt: u64, end: End) -> io::Result<Self> {
        let path = files::log(dir, generation);
        let rest = std::fs::metadata(&path)?.len().saturating_sub(end.bytes);
        let mut log = Self::open(path, salt, end)?;
        if rest > 0 {
            // Zeros are written over it, because truncating also frees the headroom, which another process may take.
            match usize::try_from(rest).map_err(io::Error::other).and_then(|rest| log.blocks.write(&[], rest)) {
                Ok(length) => log.bytes = length,
                Err(_) => std::fs::File::options().write(true).open(&log.path)?.set_len(end.bytes)?,
            }
        }
        Ok(log)
    }

    fn open(path: PathBuf, salt: u64, end: End) -> io::Result<Self> {
        Ok(Self {
            blocks: BlockWriter::open(&path, end.bytes)?,
            path,
            salt,
            end,
            bytes: end.bytes,
            headroom: 0,
            lacks_headroom: false,
            corrupt: false,
        })
    }

    /// Keeps `bytes` allocated beyond the end of the file from now on. Unlike space that is released on demand, no other
    /// writer can take them. With 0, what was allocated is freed.
    pub(crate) fn set_headroom(&mut self, bytes: u64) {
        if std::mem::replace(&mut self.headroom, bytes) > bytes && !self.corrupt {
            // What stays is freed with the file.
            let _ = std::fs::File::options().write(true).open(&self.path).and_then(|file| file.set_len(self.bytes));
        }
        self.allocate_headroom();
    }

    /// Leaves the last free space to snapshots and deletions. A file system that cannot allocate ahead has no headroom.
    fn allocate_headroom(&mut self) {
        self.lacks_headroom = self.headroom > 0
            && crate::snapshot::free_bytes(&self.path).is_some_and(|free| {
                free <= 2 * self.headroom
                    || self.blocks.allocate(self.bytes, self.headroom).is_err_and(|error| files::is_full(&error))
            });
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn file(&self) -> &std::fs::File {
        self.blocks.file()
    }

    pub(crate) fn end(&self) -> End {
        self.end
    }

    pub(crate) fn is_poisoned(&self) -> bool {
        self.corrupt
    }

    /// Marks the log as unusable for further writes.
    pub(crate) fn poison(&mut self) {
        self.corrupt = true;
    }

    /// Appends a frame and returns once it is durable. A failed append has no effect.
    pub(crate) fn append(&mut self, frame: &mut Frame) -> io::Result<()> {
        let (bytes, end) = frame.end(self.salt, self.end);
        let padding = if end.bytes > self.bytes { PREALLOCATE_BYTES } else { 0 };
        let mut result = self.blocks.write(bytes, padding);
        if padding > 0 && result.as_ref().is_err_and(files::is_full) {
            result = self.blocks.write(bytes, 0);
        }
        match result {
            Ok(length) => {
                self.blocks.advance(bytes);
                self.bytes = self.bytes.max(length);
                self.end = end;
                if padding > 0 || self.lacks_headroom {
                    self.allocate_headroom();
                }
                Ok(())
            }
            Err(error) => {
                // Zeroing the first word invalidates the frame. If a full disk has no space even for that, none of the
                // frame was written.
                let undone = self.blocks.write(&[0; 8], 0);
                self.corrupt = !files::is_full(&error) || undone.is_err_and(|error| !files::is_full(&error));
                Err(error)
            }
        }
    }
}

/// Returns a random salt for a new file.
pub(crate) fn salt() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(std::process::id()) | 1
}
