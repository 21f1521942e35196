//! Writes a plain stream.

use std::io::{self, Write};

use memchr::memmem::Finder;

use super::{
    COPY, COPY_END, Checksums, END, ESCAPED, HEADER, MARK, MESSAGE_BYTES_MAX, PADDING, SECTION, SECTION_END,
    SECTION_FAILED, SEEK,
};
use crate::wire::{self, BUFFER_BYTES};

/// The first byte of an early pass of a volume.
const EARLY_PASS: u8 = 0x80;
/// restic's smallest chunk. With padding at shorter distances, one new file would shift all later cuts.
const PADDED_BYTES_MIN: u64 = 512 << 10;

pub(crate) struct Writer<'a> {
    out: Hashing<'a>,
    finder: Finder<'static>,
    /// How many of the first bytes of [`MARK`] the data ends with.
    matched: usize,
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut dyn Write) -> io::Result<Self> {
        out.write_all(HEADER)?;
        let out = Hashing { out, sums: Checksums::default(), has_failed: false };
        Ok(Self { out, finder: Finder::new(MARK), matched: 0 })
    }

    /// Adds a section, which is withdrawn if `body` fails. The outer error is that of the stream.
    pub fn add<E: std::fmt::Display>(
        &mut self,
        header: &[u8],
        is_pass: bool,
        body: &mut dyn FnMut(&mut dyn Write) -> Result<(), E>,
    ) -> io::Result<Result<(), E>> {
        wire::put_bytes(self.mark(SECTION)?, header)?;
        let next = if is_pass { Field::Kind } else { Field::Rest };
        let result = body(&mut Body { stream: self, next, field: Vec::new(), number: 0, offset: 0, copied: 0 });

        match result.as_ref().err().map(ToString::to_string) {
            None => _ = self.mark(SECTION_END)?,
            Some(message) if self.out.has_failed => return Err(io::Error::other(message)),
            Some(message) => {
                wire::put_bytes(
                    self.mark(SECTION_FAILED)?,
                    &message.as_bytes()[..message.len().min(MESSAGE_BYTES_MAX)],
                )?;
            }
        }
        self.out.out.write_all(&self.out.sums.end_section())?;
        Ok(result)
    }

    /// Without this the stream reads as truncated.
    pub fn finish(&mut self) -> io::Result<()> {
        self.mark(END)?;
        self.out.out.write_all(&self.out.sums.end())
    }

    /// Returns where the mark's fields go.
    fn mark(&mut self, code: u8) -> io::Result<&mut dyn Write> {
        self.matched = 0;
        self.out.write_all(MARK)?;
        self.out.write_all(&[code])?;
        Ok(&mut self.out)
    }

    fn put_data(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            let missing = &MARK[self.matched..];
            let end = match bytes.starts_with(missing) {
                true => Some(missing.len()),
                false => self.finder.find(bytes).map(|start| start + MARK.len()),
            };
            let Some(end) = end else { break };

            self.out.write_all(&bytes[..end])?;
            self.out.write_all(&[ESCAPED])?;
            self.matched = 0;
            bytes = &bytes[end..];
        }

        self.matched = match MARK[self.matched..].starts_with(bytes) {
            true => self.matched + bytes.len(),
            false => (1..MARK.len()).find(|length| bytes.ends_with(&MARK[..*length])).unwrap_or(0),
        };
        self.out.write_all(bytes)
    }
}

struct Hashing<'a> {
    out: &'a mut dyn Write,
    sums: Checksums,
    has_failed: bool,
}

impl Write for Hashing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.sums.section.update(bytes);
        self.out.write_all(bytes).map(|()| bytes.len()).inspect_err(|_| self.has_failed = true)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The parts of an early pass.
#[derive(Clone, Copy)]
enum Field {
    Kind,
    Number,
    /// Of a copy whose number is this much above the last one.
    Size(u64),
    Length,
    /// This many bytes, and their offset.
    Extent(usize),
    /// Anything else, which stays as it is.
    Rest,
}

/// Takes the body of a section, and joins the extents of each copy in an early pass.
struct Body<'s, 'a> {
    stream: &'s mut Writer<'a>,
    next: Field,
    /// What has arrived of `next`.
    field: Vec<u8>,
    number: u64,
    offset: u64,
    copied: u64,
}

impl Body<'_, '_> {
    /// Writes a field that is complete, and returns the one after it.
    fn put_field(&mut self) -> io::Result<Field> {
        let field = self.field.as_slice();
        Ok(match self.next {
            Field::Kind if field == [EARLY_PASS] => self.stream.put_data(field).map(|()| Field::Number)?,
            Field::Number if field != [0; 8] => {
                let number = wire::get_u64(&mut { field })?;
                let step = number.wrapping_sub(std::mem::replace(&mut self.number, number));
                Field::Size(step)
            }
            Field::Kind | Field::Number | Field::Rest => self.stream.put_data(field).map(|()| Field::Rest)?,
            Field::Size(step) => {
                self.stream.mark(COPY)?.write_all(&[&step.to_le_bytes(), field].concat())?;
                self.offset = 0;
                self.copied = 0;
                Field::Length
            }
            Field::Length => match wire::get_u32(&mut { field })? as usize {
                0 => {
                    let padding: &[u8] = if self.copied >= PADDED_BYTES_MIN { &PADDING } else { &[] };
                    wire::put_bytes(self.stream.mark(COPY_END)?, padding)?;
                    Field::Number
                }
                length @ ..=BUFFER_BYTES => Field::Extent(length),
                _ => return Err(wire::invalid("it has an extent that is too long")),
            },
            Field::Extent(length) => {
                let (data, mut offset) = field.split_at(length);
                let offset = wire::get_u64(&mut offset)?;
                if offset != self.offset {
                    self.stream.mark(SEEK)?.write_all(&offset.to_le_bytes())?;
                }
                self.stream.put_data(data)?;
                self.offset = offset.saturating_add(length as u64);
                self.copied += length as u64;
                Field::Length
            }
        })
    }
}

impl Write for Body<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = match self.next {
            Field::Rest => return self.stream.put_data(bytes).map(|()| bytes.len()),
            Field::Kind => 1,
            Field::Length => 4,
            Field::Number | Field::Size(_) => 8,
            Field::Extent(length) => length + 8,
        };

        let count = bytes.len().min(length - self.field.len());
        self.field.extend_from_slice(&bytes[..count]);
        if self.field.len() == length {
            self.next = self.put_field()?;
            self.field.clear();
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
