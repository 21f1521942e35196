//! Finds the blocks of a file that differ from those that were sent before.
//!
//! The digests of what was sent are in a file without a name, so that memory does not grow with a volume's bytes.

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::{Progress, put_extent};
use crate::wire;

const BLOCK_BYTES: u64 = 64 << 10;
const PAGE_BYTES: usize = 4096;
/// A block's offset and digest.
const RECORD_BYTES: usize = 8 + 16;
const BATCH_BYTES: usize = 1024 * RECORD_BYTES;

type Digest = [u8; 16];

/// The part of the file of digests that describes one file, by ascending offset. Holes have no record.
pub(super) type Sent = Range<u64>;

pub(super) struct Blocks {
    /// GMAC is several times as fast as SHA-256, and pods are frozen meanwhile. Neither the random key nor a digest is ever
    /// sent, so a tenant cannot make two blocks collide, and the nonce can be constant.
    key: LessSafeKey,
    digests: File,
    end: u64,
    /// A write of digests has failed, as on a full disk.
    is_full: bool,
    buffer: Vec<u8>,
}

impl Blocks {
    pub fn new(scratch_dir: &Path) -> io::Result<Self> {
        let mut secret = [0; 16];
        aws_lc_rs::rand::fill(&mut secret).map_err(io::Error::other)?;
        let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &secret).map_err(io::Error::other)?);
        let digests = tempfile::tempfile_in(scratch_dir)?;
        Ok(Self { key, digests, end: 0, is_full: false, buffer: vec![0; BLOCK_BYTES as usize] })
    }

    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Writes the extents that turn what was `sent` into the first `size` bytes of `file`, and their end. Returns what has
    /// then been sent, or `None` if that could not be recorded.
    pub fn put_changes(
        &mut self,
        file: &File,
        size: u64,
        sent: Sent,
        out: &mut dyn Write,
        progress: Progress<'_>,
    ) -> io::Result<Option<Sent>> {
        let start = self.end;
        let mut old = Records { left: sent, batch: Vec::new(), at: 0 };
        let mut new = Vec::new();
        let mut data = 0..0;
        let mut offset = 0;

        while offset < size {
            progress()?;
            if offset >= data.end {
                data = next_data(file, offset, size)?;
            }

            // A block that was sent is visited even if it has become a hole.
            let known = old.first_from(&self.digests, offset)?;
            let next = known.map_or(data.start, |(at, _)| at.min(data.start));
            if next >= size {
                break;
            }
            offset = offset.max(next - next % BLOCK_BYTES);

            let end = size.min(offset + BLOCK_BYTES);
            let block = &mut self.buffer[..(end - offset) as usize];
            read_padded(file, block, offset)?;
            let digest = digest(&self.key, block)?;
            match known.filter(|(at, _)| *at == offset) {
                Some((_, before)) if before == digest => {}
                None if offset < data.start || end > data.end => put_with_holes(out, offset, block)?,
                _ => put_extent(out, offset, block)?,
            }

            new.extend_from_slice(&offset.to_le_bytes());
            new.extend_from_slice(&digest);
            if new.len() >= BATCH_BYTES {
                self.append(&mut new);
            }
            offset = end;
        }

        self.append(&mut new);
        wire::put_bytes(out, &[])?;
        Ok((!self.is_full).then_some(start..self.end))
    }

    fn append(&mut self, records: &mut Vec<u8>) {
        self.is_full = self.is_full || self.digests.write_all_at(records, self.end).is_err();
        self.end += records.len() as u64;
        records.clear();
    }
}

/// Reads the records of one file.
struct Records {
    left: Sent,
    batch: Vec<u8>,
    at: usize,
}

impl Records {
    /// Returns the first block that begins at or after `offset`, which must not decrease between calls.
    fn first_from(&mut self, digests: &File, offset: u64) -> io::Result<Option<(u64, Digest)>> {
        loop {
            if self.at == self.batch.len() {
                if self.left.is_empty() {
                    return Ok(None);
                }
                self.batch = vec![0; (self.left.end - self.left.start).min(BATCH_BYTES as u64) as usize];
                digests.read_exact_at(&mut self.batch, self.left.start)?;
                self.left.start += self.batch.len() as u64;
                self.at = 0;
            }

            let mut record = &self.batch[self.at..];
            let at = wire::get_u64(&mut record)?;
            if at >= offset {
                return Ok(Some((at, wire::get(&mut record)?)));
            }
            self.at += RECORD_BYTES;
        }
    }
}

/// Returns the first range from `offset` on that is no hole, or an empty one at `size`.
pub(super) fn next_data(file: &File, offset: u64, size: u64) -> io::Result<Range<u64>> {
    let start = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => return Ok(size..size),
        data => data?.min(size),
    };
    Ok(start..rustix::fs::seek(file, SeekFrom::Hole(start)).map_or(size, |hole| hole.clamp(start, size)))
}

/// The file may have shrunk meanwhile, which the next pass sees.
fn read_padded(file: &File, block: &mut [u8], offset: u64) -> io::Result<()> {
    let mut filled = 0;
    while filled < block.len() {
        match file.read_at(&mut block[filled..], offset + filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    block[filled..].fill(0);
    Ok(())
}

fn put_with_holes(out: &mut dyn Write, offset: u64, block: &[u8]) -> io::Result<()> {
    static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
    let mut pages = block.chunks(PAGE_BYTES).enumerate().filter(|(_, page)| !ZEROS.starts_with(page));
    pages.try_for_each(|(index, page)| put_extent(out, offset + (index * PAGE_BYTES) as u64, page))
}

fn digest(key: &LessSafeKey, block: &[u8]) -> io::Result<Digest> {
    let nonce = Nonce::assume_unique_for_key([0; 12]);
    let tag = key.seal_in_place_separate_tag(nonce, Aad::from(block), &mut []).map_err(io::Error::other)?;
    Digest::try_from(tag.as_ref()).map_err(io::Error::other)
}
