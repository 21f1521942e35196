//! WebSocket messages (RFC 6455) over any byte stream.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{Error, Result};

/// Maximum message size.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
const READ_BYTES: usize = 32 << 10;

/// The local role; clients mask their frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The side that requested the upgrade.
    Client,
    /// The side that accepted the upgrade.
    Server,
}

/// A whole message, reassembled from its fragments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// A message that is marked as text.
    Text(Bytes),
    /// A message of arbitrary bytes.
    Binary(Bytes),
    /// Asks for a pong with the same payload.
    Ping(Bytes),
    /// Answers a ping.
    Pong(Bytes),
    /// The peer is closing the connection.
    Close,
}

/// A frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FrameHeader {
    last: bool,
    opcode: u8,
    mask: Option<[u8; 4]>,
    length: usize,
    /// Header length in bytes.
    size: usize,
}

/// `None` when more bytes are needed.
fn parse_header(bytes: &[u8]) -> Result<Option<FrameHeader>> {
    let [first, second, rest @ ..] = bytes else { return Ok(None) };
    if first & 0x70 != 0 {
        return Err(Error::protocol("reserved bits are set"));
    }
    let (length, extra) = match second & 0x7f {
        126 => match rest {
            [a, b, ..] => (u64::from(u16::from_be_bytes([*a, *b])), 2),
            _ => return Ok(None),
        },
        127 => match rest.first_chunk::<8>() {
            Some(bytes) => (u64::from_be_bytes(*bytes), 8),
            None => return Ok(None),
        },
        short => (u64::from(short), 0),
    };
    let length = usize::try_from(length).ok().filter(|length| *length <= MESSAGE_BYTES_MAX);
    let length = length.ok_or_else(|| Error::protocol("the message is too long"))?;
    let masked = second & 0x80 != 0;
    let mask = match (masked, rest.get(extra..).and_then(|rest| rest.first_chunk::<4>())) {
        (false, _) => None,
        (true, Some(mask)) => Some(*mask),
        (true, None) => return Ok(None),
    };
    let opcode = first & 0x0f;
    if opcode >= 8 && (length > 125 || first & 0x80 == 0) {
        return Err(Error::protocol("control frame is too long or fragmented"));
    }
    let size = 2 + extra + if masked { 4 } else { 0 };
    Ok(Some(FrameHeader { last: first & 0x80 != 0, opcode, mask, length, size }))
}

/// Works on 16 bytes at a time, because the compiler does not vectorize a loop that is optimized for size.
fn apply_mask(bytes: &mut [u8], mask: [u8; 4]) {
    let wide = u128::from_ne_bytes(std::array::from_fn(|index| mask[index % 4]));
    let (blocks, rest) = bytes.as_chunks_mut::<16>();
    for block in blocks {
        *block = (u128::from_ne_bytes(*block) ^ wide).to_ne_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= key;
    }
}

/// Decodes frames and reassembles messages.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
    partial: Option<(u8, BytesMut)>,
    /// The peer is a client, so its frames must be masked (RFC 6455 section 5.1).
    of_client: bool,
}

impl Decoder {
    /// Buffers received bytes, which may end anywhere within a frame.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete message.
    #[allow(clippy::should_implement_trait, reason = "`None` means that more input is needed")]
    pub fn next(&mut self) -> Result<Option<Message>> {
        loop {
            let Some(header) = parse_header(&self.buffer)? else { return Ok(None) };
            if self.of_client && header.mask.is_none() {
                return Err(Error::protocol("client frame is not masked"));
            }
            if self.buffer.len() < header.size + header.length {
                return Ok(None);
            }
            self.buffer.advance(header.size);
            let mut payload = self.buffer.split_to(header.length);
            if let Some(mask) = header.mask {
                apply_mask(&mut payload, mask);
            }
            if let Some(message) = self.assemble(header, payload)? {
                return Ok(Some(message));
            }
        }
    }

    fn assemble(&mut self, header: FrameHeader, payload: BytesMut) -> Result<Option<Message>> {
        match (header.opcode, self.partial.take()) {
            (8, _) => return Ok(Some(Message::Close)),
            (9, partial) => {
                self.partial = partial;
                return Ok(Some(Message::Ping(payload.freeze())));
            }
            (10, partial) => {
                self.partial = partial;
                return Ok(Some(Message::Pong(payload.freeze())));
            }
            (0, Some((opcode, mut whole))) => {
                if whole.len() + payload.len() > MESSAGE_BYTES_MAX {
                    return Err(Error::protocol("the message is too long"));
                }
                whole.extend_from_slice(&payload);
                self.partial = Some((opcode, whole));
            }
            (opcode @ (1 | 2), None) => self.partial = Some((opcode, payload)),
            _ => return Err(Error::protocol("unexpected frame")),
        }
        if !header.last {
            return Ok(None);
        }
        let whole = self.partial.take().map(|(opcode, whole)| (opcode, whole.freeze()));
        Ok(whole.map(|(opcode, whole)| if opcode == 1 { Message::Text(whole) } else { Message::Binary(whole) }))
    }
}

/// Writes one message as one frame. `parts` are joined.
pub fn encode(role: Role, kind: &Message, parts: &[&[u8]], out: &mut BytesMut) {
    let opcode = match kind {
        Message::Text(_) => 1,
        Message::Binary(_) => 2,
        Message::Close => 8,
        Message::Ping(_) => 9,
        Message::Pong(_) => 10,
    };
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mask_bit = if role == Role::Client { 0x80 } else { 0 };
    out.put_u8(0x80 | opcode);
    match (u8::try_from(length), u16::try_from(length)) {
        (Ok(short), _) if short < 126 => out.put_u8(mask_bit | short),
        (_, Ok(middle)) => {
            out.put_u8(mask_bit | 126);
            out.put_u16(middle);
        }
        _ => {
            out.put_u8(mask_bit | 127);
            out.put_u64(length as u64);
        }
    }
    let mask = (role == Role::Client).then(random_mask);
    if let Some(mask) = mask {
        out.extend_from_slice(&mask);
    }
    let start = out.len();
    for part in parts {
        out.extend_from_slice(part);
    }
    if let Some(mask) = mask {
        apply_mask(&mut out[start..], mask);
    }
}

/// Uses `RandomState`, whose keys differ per instance, as the source of randomness.
fn random_mask() -> [u8; 4] {
    use std::hash::{BuildHasher, Hasher};
    let number = std::collections::hash_map::RandomState::new().build_hasher().finish();
    let bytes = number.to_be_bytes();
    [bytes[0], bytes[1], bytes[2], bytes[3]]
}

/// Reads messages.
pub struct Reader<R> {
    inner: R,
    decoder: Decoder,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Reads messages from a connection whose handshake is complete.
    pub fn new(inner: R) -> Self {
        Self { inner, decoder: Decoder::default() }
    }

    /// Creates a server-side reader, which requires masked frames.
    pub fn of_client(inner: R) -> Self {
        Self { inner, decoder: Decoder { of_client: true, ..Decoder::default() } }
    }

    /// The next message; `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Message>> {
        loop {
            if let Some(message) = self.decoder.next()? {
                return Ok(Some(message));
            }
            self.decoder.buffer.reserve(READ_BYTES);
            if self.inner.read_buf(&mut self.decoder.buffer).await? == 0 {
                return Ok(None);
            }
        }
    }
}

/// Writes messages.
pub struct Writer<W> {
    inner: W,
    role: Role,
    buffer: BytesMut,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Writes messages to a connection whose handshake is complete.
    pub fn new(inner: W, role: Role) -> Self {
        Self { inner, role, buffer: BytesMut::new() }
    }

    /// Sends the concatenation of `parts` as one binary message.
    pub async fn binary(&mut self, parts: &[&[u8]]) -> Result<()> {
        self.write(&Message::Binary(Bytes::new()), parts).await
    }

    /// Sends the concatenation of `parts`, which must be UTF-8, as one text message.
    pub async fn text(&mut self, parts: &[&[u8]]) -> Result<()> {
        self.write(&Message::Text(Bytes::new()), parts).await
    }

    /// Sends an empty ping. It does not wait for the pong.
    pub async fn ping(&mut self) -> Result<()> {
        self.write(&Message::Ping(Bytes::new()), &[]).await
    }

    /// Answers a ping that had this payload.
    pub async fn pong(&mut self, payload: &[u8]) -> Result<()> {
        self.write(&Message::Pong(Bytes::new()), &[payload]).await
    }

    /// Sends a close frame with status 1000.
    pub async fn close(&mut self) -> Result<()> {
        self.write(&Message::Close, &[&1000_u16.to_be_bytes()]).await?;
        self.inner.shutdown().await?;
        Ok(())
    }

    async fn write(&mut self, kind: &Message, parts: &[&[u8]]) -> Result<()> {
        self.buffer.clear();
        encode(self.role, kind, parts, &mut self.buffer);
        self.inner.write_all(&self.buffer).await?;
        self.inner.flush().await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn messages_round_trip() {
        for role in [Role::Client, Role::Server] {
            for length in [0_usize, 1, 125, 126, 65_535, 65_536] {
                let payload = vec![7; length];
                let mut bytes = BytesMut::new();
                encode(role, &Message::Binary(Bytes::new()), &[&payload], &mut bytes);
                let mut decoder = Decoder::default();
                for chunk in bytes.chunks(1000) {
                    decoder.feed(chunk);
                }
                assert_eq!(decoder.next().expect("message"), Some(Message::Binary(payload.into())));
            }
        }
    }

    #[test]
    fn each_byte_is_masked_with_the_key_of_its_position() {
        let mask = [0x37, 0xfa, 0x21, 0x3d];
        for length in 0..50_u8 {
            let mut bytes = Vec::from_iter(0..length);
            apply_mask(&mut bytes, mask);
            assert_eq!(bytes, Vec::from_iter((0..length).map(|index| index ^ mask[usize::from(index % 4)])));
        }
    }

    #[test]
    fn reassembles_fragments_around_control_frames() {
        let mut decoder = Decoder::default();
        decoder.feed(&[0x01, 1, b'a', 0x89, 0, 0x80, 1, b'b']);
        assert_eq!(decoder.next().expect("ping"), Some(Message::Ping(Bytes::new())));
        assert_eq!(decoder.next().expect("text"), Some(Message::Text(Bytes::from_static(b"ab"))));
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let mut decoder = Decoder::default();
            decoder.feed(&bytes);
            for _ in 0..500 {
                if !matches!(decoder.next(), Ok(Some(_))) {
                    break;
                }
            }
        }
    }
}
