//! The file format: a header followed by frames, each written in one write.
//!
//! A frame wraps its payload in four little-endian words. In order: the file's salt, the checksum of the previous frame
//! (of the header for the first), the payload length, the payload padded to whole words, and the checksum of all that.
//! A valid frame therefore validates everything before it, and a frame after a gap can still be distinguished from
//! garbage.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use crate::hash::Hash;

/// Version of the on-disk format. A store with a newer version is not opened.
pub(crate) const FORMAT: u64 = 4;
const MAGIC: u64 = u64::from_le_bytes(*b"coracle-");
const WORD_BYTES: usize = 8;
const HEADER_WORDS: usize = 10;
pub(crate) const HEADER_BYTES: usize = HEADER_WORDS * WORD_BYTES;
const HEAD_BYTES: usize = 3 * WORD_BYTES;
/// The buffer shrinks back to this size after a large frame.
const BUFFER_BYTES_MAX: usize = 1 << 20;
const READ_BYTES: usize = 1 << 17;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The complete state at one revision.
    Snapshot = 1,
    /// The writes after a snapshot, in order.
    Log = 2,
}

/// A file offset and the checksum of the frame that ends there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) bytes: u64,
    pub(crate) hash: u64,
}

/// The header of a log or snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) generation: u64,
    /// Identifies the frames that belong to this file.
    pub(crate) salt: u64,
    /// The revision of the snapshot, or the one that the log starts after.
    pub(crate) revision: u64,
    /// The end of the valid part of the previous log.
    pub(crate) previous: End,
}

impl Header {
    /// Returns the encoded header and the position of the first frame.
    pub(crate) fn encode(&self) -> (Vec<u8>, End) {
        let words = [
            MAGIC,
            FORMAT,
            // The layout up to here is the same in every format version.
            hash_of(&[MAGIC, FORMAT]),
            self.kind as u64,
            self.generation,
            self.salt,
            self.revision,
            self.previous.bytes,
            self.previous.hash,
        ];
        let hash = hash_of(&words);
        let bytes = words.into_iter().chain([hash]).flat_map(u64::to_le_bytes).collect();
        (bytes, End { bytes: HEADER_BYTES as u64, hash })
    }

    /// Returns whether there is a file at `path` that begins with a valid header.
    pub(crate) fn begins(path: &Path) -> io::Result<bool> {
        let mut head = [0; HEADER_BYTES];
        match File::open(path).and_then(|mut file| file.read_exact(&mut head)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => Ok(false),
            read => read.map(|()| Self::decode(&head).is_ok()),
        }
    }

    fn decode(bytes: &[u8]) -> Result<(Self, u64), HeaderError> {
        let words: Vec<u64> = bytes.as_chunks::<WORD_BYTES>().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let [magic, format, prefix_checksum, kind, generation, salt, revision, bytes, hash, checksum] = words[..]
        else {
            return Err(HeaderError::Damaged);
        };
        if magic != MAGIC || prefix_checksum != hash_of(&[magic, format]) {
            return Err(HeaderError::Damaged);
        }
        if format > FORMAT {
            return Err(HeaderError::Newer(format));
        }
        if checksum != hash_of(&words[..HEADER_WORDS - 1]) {
            return Err(HeaderError::Damaged);
        }
        let kind = if kind == Kind::Snapshot as u64 { Kind::Snapshot } else { Kind::Log };
        Ok((Self { kind, generation, salt, revision, previous: End { bytes, hash } }, checksum))
    }
}

fn hash_of(words: &[u64]) -> u64 {
    words.iter().fold(Hash::default(), |hash, word| hash.number(*word)).finish()
}

/// A reusable buffer for building frames.
#[derive(Debug, Default)]
pub(crate) struct Frame(Vec<u8>);

impl Frame {
    /// Starts a frame and returns the buffer to append its payload to.
    pub(crate) fn begin(&mut self) -> &mut Vec<u8> {
        self.0.clear();
        self.0.shrink_to(BUFFER_BYTES_MAX);
        self.0.resize(HEAD_BYTES, 0);
        &mut self.0
    }

    /// Finishes the frame for position `at`. Returns its bytes and the position after it.
    pub(crate) fn end(&mut self, salt: u64, at: End) -> (&[u8], End) {
        let bytes = &mut self.0;
        let payload_bytes = (bytes.len() - HEAD_BYTES) as u64;
        bytes.resize(bytes.len().next_multiple_of(WORD_BYTES), 0);
        for (slot, word) in bytes.as_chunks_mut::<WORD_BYTES>().0.iter_mut().zip([salt, at.hash, payload_bytes]) {
            *slot = word.to_le_bytes();
        }
        let hash = Hash::default().bytes(bytes).finish();
        bytes.extend(hash.to_le_bytes());
        let end = End { bytes: at.bytes + bytes.len() as u64, hash };
        (bytes, end)
    }
}

/// Why a file's header cannot be read.
#[derive(Debug)]
pub(crate) enum HeaderError {
    Missing,
    Empty,
    Damaged,
    /// The file has a newer format version.
    Newer(u64),
    Io(io::Error),
}

impl From<io::Error> for HeaderError {
    fn from(error: io::Error) -> Self {
        if error.kind() == ErrorKind::NotFound { Self::Missing } else { Self::Io(error) }
    }
}

/// Reads one file, frame by frame.
pub(crate) struct Reader {
    file: BufReader<File>,
    bytes: u64,
    salt: u64,
    end: End,
    frame: Vec<u8>,
}

impl Reader {
    pub(crate) fn open(path: &Path) -> Result<(Header, Self), HeaderError> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        if bytes == 0 {
            return Err(HeaderError::Empty);
        }
        let mut file = BufReader::with_capacity(READ_BYTES, file);
        let mut head = [0; HEADER_BYTES];
        file.read_exact(&mut head).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => HeaderError::Damaged,
            _ => HeaderError::Io(error),
        })?;
        let (header, hash) = Header::decode(&head)?;
        let end = End { bytes: HEADER_BYTES as u64, hash };
        Ok((header, Self { file, bytes, salt: header.salt, end, frame: Vec::new() }))
    }

    /// Returns the end of the last frame read.
    pub(crate) fn end(&self) -> End {
        self.end
    }

    /// Returns the payload of the next frame, or `None` if no valid frame follows.
    pub(crate) fn next(&mut self) -> io::Result<Option<&[u8]>> {
        let remaining = self.bytes - self.end.bytes;
        if remaining < (HEAD_BYTES + WORD_BYTES) as u64 {
            return Ok(None);
        }
        self.frame.resize(HEAD_BYTES, 0);
        self.file.read_exact(&mut self.frame)?;
        let Some(length) =
            frame_bytes(&self.frame, self.salt, remaining).filter(|_| word(&self.frame, 1) == self.end.hash)
        else {
            return Ok(None);
        };
        self.frame.resize(length, 0);
        self.file.read_exact(self.frame.get_mut(HEAD_BYTES..).unwrap_or_default())?;
        let Some((hash, payload)) = open(&self.frame) else { return Ok(None) };
        self.end = End { bytes: self.end.bytes + length as u64, hash };
        Ok(self.frame.get(payload))
    }

    /// Returns whether there are valid frames beyond the last one read. If so, the gap is corruption and not a torn
    /// write, because each frame is durable before the next one is written.
    pub(crate) fn has_later_frames(mut self) -> io::Result<bool> {
        self.file.seek(SeekFrom::Start(self.end.bytes))?;
        let mut rest = Vec::new();
        self.file.read_to_end(&mut rest)?;
        let frame_at = |at: usize| {
            let bytes = rest.get(at..)?;
            open(bytes.get(..frame_bytes(bytes, self.salt, bytes.len() as u64)?)?)
        };
        Ok((0..rest.len()).step_by(WORD_BYTES).any(|at| frame_at(at).is_some()))
    }
}

/// Returns the length of the frame that starts with `head`, if the salt matches and it fits in `remaining` bytes.
fn frame_bytes(head: &[u8], salt: u64, remaining: u64) -> Option<usize> {
    let payload = word(head, 2);
    if head.len() < HEAD_BYTES || word(head, 0) != salt || payload > remaining {
        return None;
    }
    let bytes = payload.next_multiple_of(WORD_BYTES as u64) + (HEAD_BYTES + WORD_BYTES) as u64;
    (bytes <= remaining).then(|| usize::try_from(bytes).ok()).flatten()
}

/// Verifies a frame and returns its checksum and the range of its payload.
fn open(frame: &[u8]) -> Option<(u64, std::ops::Range<usize>)> {
    let (body, hash) = frame.split_last_chunk()?;
    let hash = u64::from_le_bytes(*hash);
    let payload = usize::try_from(word(frame, 2)).ok()?;
    (Hash::default().bytes(body).finish() == hash).then_some((hash, HEAD_BYTES..HEAD_BYTES + payload))
}

fn word(bytes: &[u8], index: usize) -> u64 {
    bytes.as_chunks::<WORD_BYTES>().0.get(index).map_or(0, |word| u64::from_le_bytes(*word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(payloads: &[&[u8]]) -> (Vec<u8>, Vec<u64>) {
        let header = Header { kind: Kind::Log, generation: 1, salt: 77, revision: 5, previous: End::default() };
        let (mut bytes, mut end) = header.encode();
        let mut ends = vec![end.bytes];
        let mut frame = Frame::default();
        for payload in payloads {
            frame.begin().extend(*payload);
            let (encoded, next) = frame.end(header.salt, end);
            bytes.extend(encoded);
            end = next;
            ends.push(end.bytes);
        }
        (bytes, ends)
    }

    /// Returns the payloads up to the first invalid frame, and whether valid frames follow it.
    fn read(bytes: &[u8]) -> (Vec<Vec<u8>>, bool) {
        let path = tempfile::NamedTempFile::new().expect("file");
        std::fs::write(path.path(), bytes).expect("written");
        let (header, mut reader) = Reader::open(path.path()).expect("header");
        assert_eq!((header.kind, header.generation, header.revision), (Kind::Log, 1, 5));
        let mut all = Vec::new();
        while let Some(payload) = reader.next().expect("read") {
            all.push(payload.to_vec());
        }
        (all, reader.has_later_frames().expect("read"))
    }

    #[test]
    fn distinguishes_corruption_from_truncation() {
        let payloads: [&[u8]; 4] = [b"", b"seven b", b"eight by", b"sixteen bytes ab"];
        let (valid, ends) = file(&payloads);
        let all: Vec<Vec<u8>> = payloads.iter().map(|payload| payload.to_vec()).collect();
        assert_eq!(read(&valid), (all.clone(), false));
        let longer: Vec<u8> = valid.iter().copied().chain([0; 100]).collect();
        assert_eq!(read(&longer), (all.clone(), false));
        for at in HEADER_BYTES..valid.len() {
            let intact = ends.iter().filter(|end| **end <= at as u64).count() - 1;
            assert_eq!(read(&valid[..at]), (all[..intact].to_vec(), false), "cut at {at}");
            let mut corrupt = valid.clone();
            corrupt[at] ^= 4;
            assert_eq!(read(&corrupt), (all[..intact].to_vec(), intact < 3), "corrupted at {at}");
        }
    }
}
