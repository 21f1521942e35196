//! Decodes text files as users' editors and shells save them.

use std::borrow::Cow;

use encoding_rs::UTF_8;

/// A file that is not text in a supported encoding.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The file has bytes that are not UTF-8.
    #[error("line {line} is not valid UTF-8: save the file as UTF-8")]
    Utf8 {
        /// The line of the first such byte, counted from 1.
        line: usize,
    },
    /// What follows a UTF-16 byte order mark is not UTF-16.
    #[error("the file starts with a UTF-16 byte order mark but is not valid UTF-16: save it as UTF-8")]
    Utf16,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, and drops the mark. Source: `cli-runtime/pkg/resource/visitor.go`.
pub fn decode(bytes: Vec<u8>) -> Result<String, DecodeError> {
    match UTF_8.decode(&bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (_, encoding, true) if encoding != UTF_8 => Err(DecodeError::Utf16),
        _ => {
            let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            Err(DecodeError::Utf8 { line: valid.split('\n').count() })
        }
    }
}

/// Like [`decode`], but invalid bytes become U+FFFD. It is for files whose comments may be in any encoding.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_by_byte_order_mark() {
        let text = "text: 你好 🚢\r\n";
        let marked = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for bytes in [text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(decode_lossy(&bytes), text);
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn rejects_other_encodings() {
        assert_eq!(decode(b"a: b\nc: caf\xe9\n".to_vec()), Err(DecodeError::Utf8 { line: 2 }));
        assert_eq!(decode(vec![0xff, 0xfe, b'a']), Err(DecodeError::Utf16));
        assert_eq!(decode(vec![0xff, 0xfe, 0x00, 0xd8]), Err(DecodeError::Utf16));
    }
}
