//! Checks the passes of a volume without writing anything.

use std::io::{self, Read};

use super::{Entry, Kind, Pass, Visitor, pass_after_last, walk};
use crate::wire::invalid;

/// The unit in which most file systems allocate space.
const BLOCK_BYTES: u64 = 4096;

/// What a volume holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Of all files, without their holes. A sparse file that changed between passes may count as more.
    pub bytes: u64,
    /// An estimate of its size on a disk, where each file and directory takes whole blocks.
    pub disk_bytes: u64,
    /// How many device files were left out.
    pub devices: u64,
    /// In how many passes it came.
    pub passes: u32,
}

/// The passes of one volume that were read so far.
#[derive(Debug, Clone, Default)]
pub struct Scan {
    usage: Usage,
    /// The bytes in each copy, until a file takes it.
    copies: Vec<Option<u64>>,
    open: Option<OpenFile>,
    is_whole: bool,
}

#[derive(Debug, Clone)]
struct OpenFile {
    /// Its index, if it is a copy in an early pass.
    copy: Option<usize>,
    size: u64,
    bytes: u64,
}

impl Scan {
    /// Reads one pass and nothing after it. Fails on anything that [`super::unpack`] would reject.
    pub fn add(&mut self, input: &mut dyn Read) -> io::Result<()> {
        if self.is_whole {
            return Err(pass_after_last());
        }

        self.usage.passes = self.usage.passes.saturating_add(1);
        if walk(input, self)? == Pass::Last {
            self.is_whole = true;
            self.copies = Vec::new();
        }
        Ok(())
    }

    /// Returns `None` until the last pass was read.
    #[must_use]
    pub fn usage(&self) -> Option<Usage> {
        self.is_whole.then_some(self.usage)
    }

    fn take(&mut self, number: u64) -> io::Result<u64> {
        let copy = number.checked_sub(1).and_then(|index| self.copies.get_mut(usize::try_from(index).ok()?)?.take());
        copy.ok_or_else(|| invalid("it refers to a file that it does not have"))
    }
}

impl Visitor for Scan {
    fn copy(&mut self, number: u64, size: u64) -> io::Result<()> {
        if number == self.copies.len() as u64 + 1 {
            self.copies.push(Some(0));
        }
        self.open = Some(OpenFile { bytes: self.take(number)?, size, copy: Some(number as usize - 1) });
        Ok(())
    }

    fn entry(&mut self, entry: Entry) -> io::Result<()> {
        match entry.kind {
            Kind::Directory => self.usage.disk_bytes += BLOCK_BYTES,
            Kind::Device => self.usage.devices += 1,
            Kind::File(size) => self.open = Some(OpenFile { bytes: 0, size, copy: None }),
            Kind::Copied { size, number } => self.open = Some(OpenFile { bytes: self.take(number)?, size, copy: None }),
            _ => {}
        }
        Ok(())
    }

    fn extent(&mut self, _: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(file) = &mut self.open {
            file.bytes += bytes.len() as u64;
        }
        Ok(())
    }

    fn close(&mut self) -> io::Result<()> {
        match self.open.take() {
            Some(OpenFile { copy: Some(index), size, bytes }) => self.copies[index] = Some(bytes.min(size)),
            Some(OpenFile { copy: None, size, bytes }) => {
                self.usage.bytes += bytes.min(size);
                self.usage.disk_bytes += bytes.min(size).next_multiple_of(BLOCK_BYTES);
            }
            None => {}
        }
        Ok(())
    }
}

/// Checks a volume that comes in one pass.
pub fn scan(input: &mut dyn Read) -> io::Result<Usage> {
    let mut scan = Scan::default();
    scan.add(input)?;
    scan.usage().ok_or_else(crate::wire::truncated)
}
