//! What every file of the store is made of: a header, and frames that are each written at once.
//!
//! A frame is four little-endian words around its payload: the file's salt, the hash of the frame before it (of the header for
//! the first one), the payload's length, the payload filled up to whole words, and the hash over all of that. So a frame that
//! is whole vouches for everything before it, and one that stands behind a gap can still be told from noise.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use crate::hash::Hash;

/// Version of everything on disk. A store of a later one is left alone.
pub(crate) const FORMAT: u64 = 4;
const MAGIC: u64 = u64::from_le_bytes(*b"coracle-");
const WORD_BYTES: usize = 8;
const HEADER_WORDS: usize = 10;
pub(crate) const HEADER_BYTES: usize = HEADER_WORDS * WORD_BYTES;
const HEAD_BYTES: usize = 3 * WORD_BYTES;
/// A buffer that was needed for one large frame is not kept.
const BUFFER_BYTES_MAX: usize = 1 << 20;
const READ_BYTES: usize = 1 << 17;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Everything that there was at one revision.
    Snapshot = 1,
    /// The writes that followed, in order.
    Log = 2,
}

/// A place in a file, with the hash of the frame that ends there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) bytes: u64,
    pub(crate) hash: u64,
}

/// How a file begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) generation: u64,
    /// Frames of one file know each other by it.
    pub(crate) salt: u64,
    /// Of the state that the file holds or goes on from.
    pub(crate) revision: u64,
    /// Up to where the log before this one counts.
    pub(crate) previous: End,
}

impl Header {
    /// The header's bytes, and where the first frame begins.
    pub(crate) fn encode(&self) -> (Vec<u8>, End) {
        let words = [
            MAGIC,
            FORMAT,
            // Every version reads as far as here.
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

    fn decode(bytes: &[u8]) -> Result<(Self, u64), NoHeader> {
        let words: Vec<u64> = bytes.as_chunks::<WORD_BYTES>().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let [magic, format, known, kind, generation, salt, revision, bytes, hash, own] = words[..] else {
            return Err(NoHeader::Damaged);
        };
        if magic != MAGIC || known != hash_of(&[magic, format]) {
            return Err(NoHeader::Damaged);
        }
        if format > FORMAT {
            return Err(NoHeader::Newer(format));
        }
        if own != hash_of(&words[..HEADER_WORDS - 1]) {
            return Err(NoHeader::Damaged);
        }
        let kind = if kind == Kind::Snapshot as u64 { Kind::Snapshot } else { Kind::Log };
        Ok((Self { kind, generation, salt, revision, previous: End { bytes, hash } }, own))
    }
}

fn hash_of(words: &[u64]) -> u64 {
    words.iter().fold(Hash::default(), |hash, word| hash.number(*word)).finish()
}

/// A frame that is being made.
#[derive(Debug, Default)]
pub(crate) struct Frame(Vec<u8>);

impl Frame {
    /// The payload goes behind what is there.
    pub(crate) fn begin(&mut self) -> &mut Vec<u8> {
        self.0.clear();
        self.0.shrink_to(BUFFER_BYTES_MAX);
        self.0.resize(HEAD_BYTES, 0);
        &mut self.0
    }

    /// Completes the frame for its place; returns its bytes and the place behind it.
    pub(crate) fn end(&mut self, salt: u64, at: End) -> (&[u8], End) {
        let bytes = &mut self.0;
        let payload_bytes = (bytes.len() - HEAD_BYTES) as u64;
        bytes.resize(bytes.len().next_multiple_of(WORD_BYTES), 0);
        for (place, word) in bytes.as_chunks_mut::<WORD_BYTES>().0.iter_mut().zip([salt, at.hash, payload_bytes]) {
            *place = word.to_le_bytes();
        }
        let hash = Hash::default().bytes(bytes).finish();
        bytes.extend(hash.to_le_bytes());
        let end = End { bytes: at.bytes + bytes.len() as u64, hash };
        (bytes, end)
    }
}

/// Why a file cannot be read from its start.
#[derive(Debug)]
pub(crate) enum NoHeader {
    Missing,
    Empty,
    Damaged,
    /// Of a format that this program does not know.
    Newer(u64),
    Io(io::Error),
}

impl From<io::Error> for NoHeader {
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
    pub(crate) fn open(path: &Path) -> Result<(Header, Self), NoHeader> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        if bytes == 0 {
            return Err(NoHeader::Empty);
        }
        let mut file = BufReader::with_capacity(READ_BYTES, file);
        let mut head = [0; HEADER_BYTES];
        file.read_exact(&mut head).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => NoHeader::Damaged,
            _ => NoHeader::Io(error),
        })?;
        let (header, hash) = Header::decode(&head)?;
        let end = End { bytes: HEADER_BYTES as u64, hash };
        Ok((header, Self { file, bytes, salt: header.salt, end, frame: Vec::new() }))
    }

    /// Where the last frame that was read ends.
    pub(crate) fn end(&self) -> End {
        self.end
    }

    /// The payload of the next frame; `None` where what follows is none.
    pub(crate) fn next(&mut self) -> io::Result<Option<&[u8]>> {
        let left = self.bytes - self.end.bytes;
        if left < (HEAD_BYTES + WORD_BYTES) as u64 {
            return Ok(None);
        }
        self.frame.resize(HEAD_BYTES, 0);
        self.file.read_exact(&mut self.frame)?;
        let Some(whole) = frame_bytes(&self.frame, self.salt, left).filter(|_| word(&self.frame, 1) == self.end.hash)
        else {
            return Ok(None);
        };
        self.frame.resize(whole, 0);
        self.file.read_exact(self.frame.get_mut(HEAD_BYTES..).unwrap_or_default())?;
        let Some((hash, payload)) = open(&self.frame) else { return Ok(None) };
        self.end = End { bytes: self.end.bytes + whole as u64, hash };
        Ok(self.frame.get(payload))
    }

    /// Whether whole frames stand behind the last one that was read: then what lies between was spoilt after it was written,
    /// as each frame is on the disk before the next one begins.
    pub(crate) fn holds_more(mut self) -> io::Result<bool> {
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

/// How long the frame that begins here is, if one does and there is room for it.
fn frame_bytes(head: &[u8], salt: u64, room: u64) -> Option<usize> {
    let payload = word(head, 2);
    if head.len() < HEAD_BYTES || word(head, 0) != salt || payload > room {
        return None;
    }
    let bytes = payload.next_multiple_of(WORD_BYTES as u64) + (HEAD_BYTES + WORD_BYTES) as u64;
    (bytes <= room).then(|| usize::try_from(bytes).ok()).flatten()
}

/// Hash, and where the payload is, of a frame that is whole.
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
            let (whole, next) = frame.end(header.salt, end);
            bytes.extend(whole);
            end = next;
            ends.push(end.bytes);
        }
        (bytes, ends)
    }

    /// Payloads up to the first place that is no frame, and whether there is more behind.
    fn read(bytes: &[u8]) -> (Vec<Vec<u8>>, bool) {
        let path = tempfile::NamedTempFile::new().expect("file");
        std::fs::write(path.path(), bytes).expect("written");
        let (header, mut reader) = Reader::open(path.path()).expect("header");
        assert_eq!((header.kind, header.generation, header.revision), (Kind::Log, 1, 5));
        let mut all = Vec::new();
        while let Some(payload) = reader.next().expect("read") {
            all.push(payload.to_vec());
        }
        (all, reader.holds_more().expect("read"))
    }

    #[test]
    fn a_gap_is_told_from_an_end() {
        let payloads: [&[u8]; 4] = [b"", b"seven b", b"eight by", b"sixteen bytes ab"];
        let (good, ends) = file(&payloads);
        let all: Vec<Vec<u8>> = payloads.iter().map(|payload| payload.to_vec()).collect();
        assert_eq!(read(&good), (all.clone(), false));
        let longer: Vec<u8> = good.iter().copied().chain([0; 100]).collect();
        assert_eq!(read(&longer), (all.clone(), false));
        for at in HEADER_BYTES..good.len() {
            let whole = ends.iter().filter(|end| **end <= at as u64).count() - 1;
            assert_eq!(read(&good[..at]), (all[..whole].to_vec(), false), "cut at {at}");
            let mut spoilt = good.clone();
            spoilt[at] ^= 4;
            assert_eq!(read(&spoilt), (all[..whole].to_vec(), whole < 3), "spoilt at {at}");
        }
    }
}
