//! Reads a plain stream as the sections of a file.

use std::io::{self, Cursor, ErrorKind, Read};

use memchr::memmem::Finder;

use super::{
    COPY, COPY_END, Checksums, END, ESCAPED, MARK, MESSAGE_BYTES_MAX, PADDING, SECTION, SECTION_END, SECTION_FAILED,
    SEEK,
};
use crate::archive::HEADER_BYTES_MAX;
use crate::envelope::altered;
use crate::wire::{self, BUFFER_BYTES};

/// A section ends only if its checksum is right, and the stream only if no section is missing.
pub(crate) struct Reader<'a> {
    input: Input<'a>,
    finder: Finder<'static>,
    decoded: Cursor<Vec<u8>>,
    /// That of the last copy in this section.
    number: u64,
    /// Where the next data belongs, while a copy is open.
    offset: Option<u64>,
    has_ended: bool,
    /// A caller that skips the rest of a section must not get past an error.
    failure: Option<(ErrorKind, String)>,
}

impl<'a> Reader<'a> {
    /// `source` is what follows the header.
    pub fn new(source: Box<dyn Read + Send + 'a>) -> Self {
        Self {
            input: Input { source, buffer: Vec::new(), start: 0, sums: Checksums::default() },
            finder: Finder::new(MARK),
            decoded: Cursor::default(),
            number: 0,
            offset: None,
            has_ended: false,
            failure: None,
        }
    }

    /// Decodes one mark, or some of the data before it.
    fn decode(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let ahead = self.input.peek(MARK.len())?;
        let length = self.finder.find(ahead).unwrap_or(ahead.len() + 1 - MARK.len());
        if length > 0 {
            return put_data(self.input.consume(length), &mut self.offset, out);
        }

        let input = &mut self.input;
        input.consume(MARK.len());
        match wire::get(input)? {
            [ESCAPED] => put_data(MARK, &mut self.offset, out),
            [SECTION] => {
                self.number = 0;
                self.offset = None;
                wire::put_bytes(out, &wire::get_bytes(input, HEADER_BYTES_MAX)?)
            }
            [SECTION_END] => input.verify(Checksums::end_section).and_then(|()| wire::put_bytes(out, &[])),
            [SECTION_FAILED] => {
                let message = wire::get_bytes(input, MESSAGE_BYTES_MAX)?;
                input.verify(Checksums::end_section)?;
                wire::put_failure(out, &String::from_utf8_lossy(&message))
            }
            [COPY] => {
                self.number = self.number.wrapping_add(wire::get_u64(input)?);
                self.offset = Some(0);
                wire::put_bytes(out, &[self.number.to_le_bytes(), wire::get(input)?].concat())
            }
            [SEEK] => wire::get_u64(input).map(|offset| self.offset = Some(offset)),
            [COPY_END] => {
                wire::get_bytes(input, PADDING.len())?;
                self.offset = None;
                wire::put_bytes(out, &0_u32.to_le_bytes())
            }
            [END] => {
                input.verify(Checksums::end)?;
                wire::expect_end(&mut input.buffer[input.start..].chain(&mut input.source))?;
                self.has_ended = true;
                Ok(())
            }
            _ => Err(altered()),
        }
    }
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some((kind, message)) = &self.failure {
            return Err(io::Error::new(*kind, message.clone()));
        }
        while self.decoded.position() == self.decoded.get_ref().len() as u64 && !self.has_ended {
            let mut out = std::mem::take(&mut self.decoded).into_inner();
            out.clear();
            self.decode(&mut out).inspect_err(|error| self.failure = Some((error.kind(), error.to_string())))?;
            self.decoded = Cursor::new(out);
        }
        self.decoded.read(buffer)
    }
}

/// Writes chunks that hold the data, as an extent if a copy is open.
fn put_data(data: &[u8], offset: &mut Option<u64>, out: &mut Vec<u8>) -> io::Result<()> {
    let Some(offset) = offset else { return wire::put_bytes(out, data) };
    for part in [&(data.len() as u32).to_le_bytes(), data, &offset.to_le_bytes()] {
        wire::put_bytes(out, part)?;
    }
    *offset = offset.saturating_add(data.len() as u64);
    Ok(())
}

/// Looks ahead in the stream, and hashes what is consumed.
struct Input<'a> {
    source: Box<dyn Read + Send + 'a>,
    buffer: Vec<u8>,
    start: usize,
    sums: Checksums,
}

impl Input<'_> {
    /// Returns at least `bytes_min` bytes, and no more than an extent may have.
    fn peek(&mut self, bytes_min: usize) -> io::Result<&[u8]> {
        if self.buffer.len() - self.start < bytes_min {
            self.buffer.drain(..std::mem::take(&mut self.start));
            let room = BUFFER_BYTES - self.buffer.len();
            self.source.by_ref().take(room as u64).read_to_end(&mut self.buffer)?;
        }
        Some(&self.buffer[self.start..]).filter(|ahead| ahead.len() >= bytes_min).ok_or_else(wire::truncated)
    }

    fn consume(&mut self, count: usize) -> &[u8] {
        let bytes = &self.buffer[self.start..][..count];
        self.start += count;
        self.sums.section.update(bytes);
        bytes
    }

    /// Reads a checksum, which is not hashed itself.
    fn verify(&mut self, sum: fn(&mut Checksums) -> [u8; 32]) -> io::Result<()> {
        let expected = sum(&mut self.sums);
        let is_right = self.peek(expected.len())?.starts_with(&expected);
        self.start += expected.len();
        if is_right { Ok(()) } else { Err(altered()) }
    }
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.peek(1)?.len().min(buffer.len());
        buffer[..count].copy_from_slice(self.consume(count));
        Ok(count)
    }
}
