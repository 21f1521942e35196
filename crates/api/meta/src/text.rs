//! Decodes text files as users' editors and shells save them.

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
    match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest.to_vec()),
        _ => utf8(bytes),
    }
}

fn utf8(bytes: Vec<u8>) -> Result<String, DecodeError> {
    String::from_utf8(bytes).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        DecodeError::Utf8 { line: valid.split(|byte| *byte == b'\n').count() }
    })
}

fn utf16(bytes: &[u8], code_unit: fn([u8; 2]) -> u16) -> Result<String, DecodeError> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return Err(DecodeError::Utf16) };
    char::decode_utf16(pairs.iter().copied().map(code_unit)).collect::<Result<_, _>>().map_err(|_| DecodeError::Utf16)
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
