//! An append-only file whose writes are durable when they return.
//!
//! Writes are whole blocks, with `O_DIRECT` where the file system supports it. That takes a quarter less CPU than a
//! write plus a sync, attributes each error to the write that caused it, and keeps data that is never read again out of
//! the page cache.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

/// An alignment that all disks and file systems accept.
const BLOCK_BYTES: usize = 4096;
/// The buffer shrinks back to this size after a large write.
const BUFFER_BYTES_MAX: usize = 64 << 10;

pub(crate) struct BlockWriter {
    file: File,
    path: PathBuf,
    is_direct: bool,
    /// Offset of the last, partial block.
    offset: u64,
    /// Contents of that block.
    tail: Vec<u8>,
    buffer: Vec<u8>,
}

fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    OpenOptions::new().write(true).custom_flags(flags.bits().cast_signed()).open(path)
}

impl BlockWriter {
    /// Opens the file for appending at offset `end`.
    pub(crate) fn open(path: &Path, end: u64) -> io::Result<Self> {
        let offset = end - end % BLOCK_BYTES as u64;
        let mut tail = vec![0; usize::try_from(end - offset).unwrap_or_default()];
        File::open(path)?.read_exact_at(&mut tail, offset)?;
        let direct = open(path, OFlags::DSYNC | OFlags::DIRECT);
        let is_direct = direct.is_ok();
        let file = direct.or_else(|_| open(path, OFlags::DSYNC))?;
        Ok(Self { file, path: path.to_owned(), is_direct, offset, tail, buffer: Vec::new() })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Writes `bytes` at the end, followed by at least `padding` zeros, and returns the file length once they are
    /// durable. Does not move the end; see [`Self::advance`].
    pub(crate) fn write(&mut self, bytes: &[u8], padding: usize) -> io::Result<u64> {
        let total_bytes = (self.tail.len() + bytes.len() + padding).next_multiple_of(BLOCK_BYTES);
        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.shrink_to(BUFFER_BYTES_MAX);
        buffer.reserve(total_bytes + BLOCK_BYTES);
        let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
        buffer.resize(start, 0);
        buffer.extend_from_slice(&self.tail);
        buffer.extend_from_slice(bytes);
        buffer.resize(start + total_bytes, 0);
        let blocks = buffer.get(start..).unwrap_or_default();
        let mut result = self.file.write_all_at(blocks, self.offset);
        if self.is_direct && result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput) {
            // The file system accepted `O_DIRECT` on open but rejects it on write.
            self.file = open(&self.path, OFlags::DSYNC)?;
            self.is_direct = false;
            result = self.file.write_all_at(blocks, self.offset);
        }
        result.map(|()| self.offset + total_bytes as u64)
    }

    /// Allocates disk space for a range without changing the length of the file.
    pub(crate) fn allocate(&self, offset: u64, bytes: u64) -> io::Result<()> {
        Ok(rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::KEEP_SIZE, offset, bytes)?)
    }

    /// Moves the end past `bytes`, which must be the last data written.
    pub(crate) fn advance(&mut self, bytes: &[u8]) {
        let length = self.tail.len() + bytes.len();
        if length >= BLOCK_BYTES {
            self.tail.clear();
            self.offset += (length - length % BLOCK_BYTES) as u64;
        }
        let rest = length % BLOCK_BYTES - self.tail.len();
        self.tail.extend_from_slice(bytes.get(bytes.len() - rest..).unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also covers file systems without `O_DIRECT`.
    #[test]
    fn appends_are_contiguous() {
        let dir = tempfile::tempdir().expect("directory");
        for is_direct in [true, false] {
            let path = dir.path().join(is_direct.to_string());
            let mut expected = b"head".to_vec();
            std::fs::write(&path, &expected).expect("written");
            let mut blocks = BlockWriter::open(&path, 4).expect("opened");
            if !is_direct {
                blocks.file = open(&path, OFlags::DSYNC).expect("opened");
            }
            for (index, size) in [1, 4091, 1, 4095, 4096, 8192, 0, 3, 10_000, 4089, 200_000, 9].into_iter().enumerate()
            {
                let bytes = vec![b'a' + u8::try_from(index).expect("small"); size];
                blocks.write(b"never kept", 0).expect("written");
                let length = blocks.write(&bytes, index * 1000).expect("written");
                blocks.advance(&bytes);
                expected.extend(&bytes);
                let actual = std::fs::read(&path).expect("read");
                assert!(length >= (expected.len() + index * 1000) as u64 && length <= actual.len() as u64);
                assert_eq!(actual.get(..expected.len()), Some(&*expected), "after {size} bytes");
                if index == 5 {
                    blocks = BlockWriter::open(&path, expected.len() as u64).expect("opened again");
                }
            }
        }
    }
}
