//! Detects and removes the compression of layers and image archives.
//!
//! Source: containerd `pkg/archive/compression`.

use std::io::{BufReader, Cursor, Read};

use coracle_host::Context;

use crate::manifest::{OCI_LAYER, OCI_LAYER_GZIP, OCI_LAYER_ZSTD};
use crate::{Error, Result};

pub(crate) const BUFFER_BYTES: usize = 256 << 10;
/// The largest window that a zstd stream may use, as a power of two. Source: klauspost/compress `MaxWindowSize`.
const ZSTD_WINDOW_LOG_MAX: u32 = 29;
const MAGIC_BYTES: u64 = 10;

/// Returns the OCI media type of a layer, judging by its first bytes.
pub(crate) fn layer_media_type(layer: impl Read) -> Result<&'static str> {
    let mut magic = Vec::new();
    layer.take(MAGIC_BYTES).read_to_end(&mut magic).context(|| "read a layer".into())?;
    Ok(match magic.as_slice() {
        [0x1f, 0x8b, ..] => OCI_LAYER_GZIP,
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => OCI_LAYER_ZSTD,
        _ => OCI_LAYER,
    })
}

/// Returns the uncompressed stream. The content decides, because media types and file names are often wrong.
pub(crate) fn decompress<'a>(mut stream: impl Read + Send + 'a) -> Result<Box<dyn Read + Send + 'a>> {
    let action = || "read an archive".to_owned();
    let mut magic = Vec::new();
    stream.by_ref().take(MAGIC_BYTES).read_to_end(&mut magic).context(action)?;
    let stream = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(magic.clone()).chain(stream));
    let unsupported = |format: &str| Error::Corrupt(format!("{format} compression is not supported: use gzip or zstd"));
    match magic.as_slice() {
        [0x1f, 0x8b, ..] => Ok(Box::new(flate2::bufread::MultiGzDecoder::new(stream))),
        // A stream may begin with a skippable frame. Source: RFC 8878 section 3.1.2.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut decoder = zstd::Decoder::with_buffer(stream).context(action)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).context(action)?;
            Ok(Box::new(decoder))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Err(unsupported("xz")),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&', b'S', b'Y'] => Err(unsupported("bzip2")),
        _ => Ok(Box::new(stream)),
    }
}
