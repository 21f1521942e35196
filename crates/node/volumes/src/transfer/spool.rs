//! Holds a last pass on the node's disk, so that a slow client does not lengthen the freeze.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek as _, Write};
use std::path::Path;

use crate::Space;

/// A file without a name. A write fails when the disk has no more room.
pub(super) struct Spool {
    file: File,
    bytes: u64,
    bytes_max: u64,
}

impl Spool {
    /// `count` spools together take at most half of the room in `dir`.
    pub fn new(dir: &Path, count: u64) -> io::Result<Self> {
        let file = tempfile::tempfile_in(dir)?;
        let space = Space::of(&file)?;
        let bytes_max = space.free.saturating_sub(space.node_reserve()) / 2 / count.max(1);
        Ok(Self { file, bytes: 0, bytes_max })
    }

    pub fn send(mut self, out: &mut dyn Write) -> io::Result<()> {
        self.file.rewind()?;
        io::copy(&mut self.file.take(self.bytes), out).map(drop)
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let end = self.bytes + bytes.len() as u64;
        if end > self.bytes_max {
            return Err(io::Error::new(ErrorKind::StorageFull, "the disk has no room for the last changes"));
        }

        self.file.write_all(bytes)?;
        self.bytes = end;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes to a spool until that is full or flushed, and then passes everything on.
pub(super) struct Overflowing<'a> {
    pub spool: Option<Spool>,
    pub out: &'a mut dyn Write,
}

impl Write for Overflowing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.spool.as_mut().is_some_and(|spool| spool.write_all(bytes).is_ok()) {
            return Ok(bytes.len());
        }

        self.flush()?;
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.spool.take().map_or(Ok(()), |spool| spool.send(self.out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spool_holds_back_what_fits_and_keeps_the_order() -> io::Result<()> {
        for (bytes_max, passed_on) in [(9, ""), (5, "onethree!"), (0, "onethree!")] {
            let mut out = Vec::new();
            let spool = Some(Spool { file: tempfile::tempfile()?, bytes: 0, bytes_max });
            let mut writer = Overflowing { spool, out: &mut out };
            ["one", "three", "!"].iter().try_for_each(|text| writer.write_all(text.as_bytes()))?;
            assert_eq!(out, passed_on.as_bytes());
        }
        Ok(())
    }
}
