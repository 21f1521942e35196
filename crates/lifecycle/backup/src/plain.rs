//! The plain stream: a backup in which unchanged data gives the same bytes, for a program that deduplicates.
//!
//! It has the sections of a file, without all that depends on a position: compression, frames, the lengths of chunks, the
//! offsets of extents and the numbers of copies. Data stands as it is between marks, each of which is [`MARK`], a code and
//! its fields. The [`Reader`] turns that back into the layer `archive`.

mod read;
#[cfg(test)]
mod tests;
mod write;

pub(crate) use self::read::Reader;
pub(crate) use self::write::Writer;

/// The header of a file up to its iterations, with a number that no file has. Older releases see a newer format.
pub(crate) const HEADER: &[u8] = b"coracle backup\n\x03\0\0\0\xff\xff\xff\xff";

/// Its bytes all differ, so no two of its occurrences overlap.
const MARK: &[u8] = b"\xc0\xf5\x9d\xfa\xc1\x8e\xf7\xb3";

/// The mark itself is data.
const ESCAPED: u8 = 0;
/// With the section's header, as a string.
const SECTION: u8 = 1;
/// With the checksum of the section.
const SECTION_END: u8 = 2;
/// Withdraws the section. With a message and the checksum.
const SECTION_FAILED: u8 = 3;
/// Begins a copy of an early pass. With the difference from the last copy's number, and the size.
const COPY: u8 = 4;
/// With the offset at which the copy's data continues.
const SEEK: u8 = 5;
/// With a string that has no meaning.
const COPY_END: u8 = 6;
/// With the checksum of all checksums.
const END: u8 = 7;

/// restic ends a chunk after this many zeros, so a change of one large file does not cost the ends of its neighbors.
const PADDING: [u8; 64] = [0; 64];
const MESSAGE_BYTES_MAX: usize = 4096;

/// A section's checksum covers nothing before it, so that it stays the same while the section does.
#[derive(Default)]
struct Checksums {
    section: blake3::Hasher,
    all: blake3::Hasher,
}

impl Checksums {
    fn end_section(&mut self) -> [u8; 32] {
        let sum = *self.section.finalize().as_bytes();
        self.section.reset();
        self.all.update(&sum);
        sum
    }

    fn end(&mut self) -> [u8; 32] {
        self.end_section();
        *self.all.finalize().as_bytes()
    }
}
