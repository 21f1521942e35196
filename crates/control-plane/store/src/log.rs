//! The log that writes go to: each commit is one frame behind the last one, on the disk before it is acknowledged.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::blocks::Blocks;
use crate::files;
use crate::frame::{End, Frame, Header, Kind};

/// The file grows by this in zeros, as a write that need not make it longer is cheaper.
const ROOM_BYTES: usize = 256 << 10;

pub(crate) struct Log {
    blocks: Blocks,
    path: PathBuf,
    salt: u64,
    end: End,
    /// Length of the file.
    bytes: u64,
    /// A write failed, and nobody knows what of it is on the disk: the next frame must go to another log.
    spoilt: bool,
}

impl Log {
    pub(crate) fn create(folder: &Path, generation: u64, revision: u64, previous: End) -> io::Result<Self> {
        let path = files::log(folder, generation);
        let header = Header { kind: Kind::Log, generation, salt: salt(), revision, previous };
        let (bytes, end) = header.encode();
        files::create(&path, |file| file.write_all_at(&bytes, 0))?;
        Self::open(path, header.salt, end)
    }

    /// Goes on behind `end`. What lies there was never acknowledged.
    pub(crate) fn reopen(folder: &Path, generation: u64, salt: u64, end: End) -> io::Result<Self> {
        let path = files::log(folder, generation);
        std::fs::File::options().write(true).open(&path)?.set_len(end.bytes)?;
        Self::open(path, salt, end)
    }

    fn open(path: PathBuf, salt: u64, end: End) -> io::Result<Self> {
        Ok(Self { blocks: Blocks::open(&path, end.bytes)?, path, salt, end, bytes: end.bytes, spoilt: false })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn end(&self) -> End {
        self.end
    }

    pub(crate) fn is_spoilt(&self) -> bool {
        self.spoilt
    }

    /// Nothing more may go here.
    pub(crate) fn spoil(&mut self) {
        self.spoilt = true;
    }

    /// Returns when the frame is on the disk. After an error it is as if nothing had been written.
    pub(crate) fn append(&mut self, frame: &mut Frame) -> io::Result<()> {
        let (bytes, end) = frame.end(self.salt, self.end);
        let room = if end.bytes > self.bytes { ROOM_BYTES } else { 0 };
        let mut written = self.blocks.write(bytes, room);
        if room > 0 && written.as_ref().is_err_and(files::is_full) {
            written = self.blocks.write(bytes, 0);
        }
        match written {
            Ok(length) => {
                self.blocks.keep(bytes);
                self.bytes = self.bytes.max(length);
                self.end = end;
                Ok(())
            }
            Err(error) => {
                // Without its first word it is no frame. Where a full disk has no place for that, there is none of the frame.
                let undone = self.blocks.write(&[0; 8], 0);
                self.spoilt = !files::is_full(&error) || undone.is_err_and(|error| !files::is_full(&error));
                Err(error)
            }
        }
    }
}

/// Differs from file to file.
pub(crate) fn salt() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(std::process::id()) | 1
}
