//! Replaces the `:authority` of incoming requests.
//!
//! Many plugins send the path of the socket there, which is not a valid authority, and `h2` resets such streams. The
//! replacement is never longer than the original, so the HPACK table of the server keeps every entry that the client's
//! has. Source: RFC 9113 section 4.1, RFC 7541 sections 5 and 6.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const PREFACE_BYTES: usize = 24;
/// The default of `SETTINGS_MAX_FRAME_SIZE`, which the server does not raise.
const FRAME_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The index of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;
const REPLACEMENT: &[u8] = b"\x01x";

/// Copies what a client sends until either side closes, which is reported as an error.
pub(crate) async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    loop {
        let mut header = [0; 9];
        from.read_exact(&mut header).await?;
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;
        if header[3] == HEADERS
            && header[4] & !END_STREAM == END_HEADERS
            && let Some(replaced) = replace(&payload)
        {
            header[..3].copy_from_slice(&(replaced.len() as u32).to_be_bytes()[1..]);
            payload = replaced;
        }
        to.write_all(&[&header[..], &payload].concat()).await?;
    }
}

/// Returns the header block with another authority, or `None` if it has no literal one.
fn replace(block: &[u8]) -> Option<Vec<u8>> {
    let mut rest = block;
    loop {
        let (prefix_bits, is_literal) = match *rest.first()? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = integer(&mut rest, prefix_bits)?;
        if !is_literal {
            continue;
        }
        let is_authority = index == AUTHORITY_INDEX || index == 0 && string(&mut rest)? == b":authority";
        let before = block.get(..block.len() - rest.len())?;
        if !string(&mut rest)?.is_empty() && is_authority {
            return Some([before, REPLACEMENT, rest].concat());
        }
    }
}

fn integer(rest: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = usize::from(*rest.split_off_first()?) & prefix_max;
    if value < prefix_max {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = *rest.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = integer(rest, 7)?;
    rest.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_a_literal_authority() {
        let cases: [(&[u8], Option<&[u8]>); 5] = [
            (b"\x83\x44\x02/a\x41\x07/a.sock\x86", Some(b"\x83\x44\x02/a\x41\x01x\x86")),
            (b"\x40\x0a:authority\x03%2F", Some(b"\x40\x0a:authority\x01x")),
            (b"\x83\xbe\x86", None),
            (b"\x41\x00", None),
            (b"\x41\x7f\xff\xff\xff\xff", None),
        ];
        for (block, expected) in cases {
            assert_eq!(replace(block).as_deref(), expected);
        }
    }
}
