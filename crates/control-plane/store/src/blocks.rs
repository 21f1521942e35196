//! A file that grows at its end, each write on the disk when it returns.
//!
//! Whole blocks are written, past the kernel's cache where the file system can do that: it takes a quarter less CPU than a write
//! and a sync, an error belongs to the write that it is told for, and what nobody reads again takes no memory.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

/// What every disk and file system takes.
const BLOCK_BYTES: usize = 4096;
/// A buffer that was needed for one large write is not kept.
const BUFFER_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Blocks {
    file: File,
    path: PathBuf,
    is_direct: bool,
    /// Where the block begins that the file ends in.
    at: u64,
    /// What that block holds.
    tail: Vec<u8>,
    buffer: Vec<u8>,
}

fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    OpenOptions::new().write(true).custom_flags(flags.bits().cast_signed()).open(path)
}

impl Blocks {
    /// Goes on behind the first `end` bytes of the file.
    pub(crate) fn open(path: &Path, end: u64) -> io::Result<Self> {
        let at = end - end % BLOCK_BYTES as u64;
        let mut tail = vec![0; usize::try_from(end - at).unwrap_or_default()];
        File::open(path)?.read_exact_at(&mut tail, at)?;
        let direct = open(path, OFlags::DSYNC | OFlags::DIRECT);
        let is_direct = direct.is_ok();
        let file = direct.or_else(|_| open(path, OFlags::DSYNC))?;
        Ok(Self { file, path: path.to_owned(), is_direct, at, tail, buffer: Vec::new() })
    }

    /// Puts `bytes` behind the end, and zeros behind that, `room` at least. Returns the length of the file when all of it is on the
    /// disk. The end stays where it is.
    pub(crate) fn write(&mut self, bytes: &[u8], room: usize) -> io::Result<u64> {
        let whole = (self.tail.len() + bytes.len() + room).next_multiple_of(BLOCK_BYTES);
        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.shrink_to(BUFFER_BYTES_MAX);
        buffer.reserve(whole + BLOCK_BYTES);
        let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
        buffer.resize(start, 0);
        buffer.extend_from_slice(&self.tail);
        buffer.extend_from_slice(bytes);
        buffer.resize(start + whole, 0);
        let blocks = buffer.get(start..).unwrap_or_default();
        let mut written = self.file.write_all_at(blocks, self.at);
        if self.is_direct && written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput) {
            // It can be opened so, but not written.
            self.file = open(&self.path, OFlags::DSYNC)?;
            self.is_direct = false;
            written = self.file.write_all_at(blocks, self.at);
        }
        written.map(|()| self.at + whole as u64)
    }

    /// The end is now behind `bytes`, which were written last.
    pub(crate) fn keep(&mut self, bytes: &[u8]) {
        let length = self.tail.len() + bytes.len();
        if length >= BLOCK_BYTES {
            self.tail.clear();
            self.at += (length - length % BLOCK_BYTES) as u64;
        }
        let rest = length % BLOCK_BYTES - self.tail.len();
        self.tail.extend_from_slice(bytes.get(bytes.len() - rest..).unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also for a file system that knows only ordinary writes.
    #[test]
    fn everything_stands_behind_each_other() {
        let folder = tempfile::tempdir().expect("folder");
        for is_direct in [true, false] {
            let path = folder.path().join(is_direct.to_string());
            let mut wanted = b"head".to_vec();
            std::fs::write(&path, &wanted).expect("written");
            let mut blocks = Blocks::open(&path, 4).expect("opened");
            if !is_direct {
                blocks.file = open(&path, OFlags::DSYNC).expect("opened");
            }
            for (index, size) in [1, 4091, 1, 4095, 4096, 8192, 0, 3, 10_000, 4089, 200_000, 9].into_iter().enumerate()
            {
                let bytes = vec![b'a' + u8::try_from(index).expect("small"); size];
                blocks.write(b"never kept", 0).expect("written");
                let length = blocks.write(&bytes, index * 1000).expect("written");
                blocks.keep(&bytes);
                wanted.extend(&bytes);
                let found = std::fs::read(&path).expect("read");
                assert!(length >= (wanted.len() + index * 1000) as u64 && length <= found.len() as u64);
                assert_eq!(found.get(..wanted.len()), Some(&*wanted), "after {size} bytes");
                if index == 5 {
                    blocks = Blocks::open(&path, wanted.len() as u64).expect("opened again");
                }
            }
        }
    }
}
