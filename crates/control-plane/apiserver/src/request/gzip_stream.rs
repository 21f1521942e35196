//! gzip for a response that stays open, without a compressor's memory while it is idle. Source: RFC 1951, RFC 1952.
//!
//! Each chunk becomes deflate blocks that end at a byte boundary and refer to no earlier chunk. All are one gzip member.

use std::io::{self, Write as _};

use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};

/// Deflate, with no name and no time, from an unknown system.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// A shorter chunk is stored as it is, since setting up a compressor would cost more than it saves.
const COMPRESSED_BYTES_MIN: u16 = 16 * 1024;

/// The state between two chunks.
#[derive(Default)]
pub(crate) struct GzipStream {
    has_begun: bool,
    checksum: Crc,
}

impl GzipStream {
    /// Returns bytes from which a client can decompress all of `chunk` at once.
    pub(crate) fn encode(&mut self, chunk: &[u8]) -> io::Result<Vec<u8>> {
        let mut out = self.begin();
        self.checksum.update(chunk);
        if let Some(length) = u16::try_from(chunk.len()).ok().filter(|length| *length < COMPRESSED_BYTES_MIN) {
            out.extend(stored_block(false, length));
            out.extend_from_slice(chunk);
            // Go's reader holds back what it has until an empty block follows.
            out.extend(stored_block(false, 0));
            return Ok(out);
        }

        let mut encoder = DeflateEncoder::new(out, Compression::fast());
        encoder.write_all(chunk)?;
        // `finish` would end the stream.
        encoder.flush_finish()
    }

    /// Returns the end of the stream.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        let mut out = self.begin();
        out.extend(stored_block(true, 0));
        out.extend(self.checksum.sum().to_le_bytes());
        out.extend(self.checksum.amount().to_le_bytes());
        out
    }

    fn begin(&mut self) -> Vec<u8> {
        if std::mem::replace(&mut self.has_begun, true) { Vec::new() } else { HEADER.to_vec() }
    }
}

/// Returns the header of a block of uncompressed bytes.
fn stored_block(is_last: bool, length: u16) -> [u8; 5] {
    let [low, high] = length.to_le_bytes();
    [u8::from(is_last), low, high, !low, !high]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_chunk_can_be_read_before_the_next() -> io::Result<()> {
        let mut stream = GzipStream::default();
        let mut client = flate2::write::GzDecoder::new(Vec::new());
        for chunk in ["long ".repeat(9000), "short".to_owned(), String::new(), "again ".repeat(90_000)] {
            let encoded = stream.encode(chunk.as_bytes())?;
            assert!(encoded.len() < 20_000);
            assert!(encoded.ends_with(&[0, 0, 0xff, 0xff]), "a sync marker");
            client.write_all(&encoded)?;
            client.flush()?;
            assert!(std::mem::take(client.get_mut()) == chunk.as_bytes());
        }

        client.write_all(&stream.finish())?;
        client.finish().map(drop)
    }
}
