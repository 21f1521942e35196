//! WebSocket messages (RFC 6455) on a connection whose handshake is complete.
//!
//! Each direction has its own state in tungstenite, because the protocols of Kubernetes go on in one direction after
//! the other has ended: a pod still gets the input of a client that has left. So the caller answers pings.

use bytes::Bytes;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
pub use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message as Wire};

use crate::{BoxIo, Result};

const MESSAGE_BYTES_MAX: usize = 16 << 20;
const READ_BYTES: usize = 32 << 10;

/// A whole message, reassembled from its fragments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// A message of UTF-8 text.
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

/// Reads messages of up to 16 MiB.
pub struct Reader(WebSocketStream<BoxIo>);

impl Reader {
    /// Reads what the peer sends. `role` is the local one.
    pub fn new(read: impl AsyncRead + Send + Unpin + 'static, role: Role) -> Self {
        Self(open(Box::new(tokio::io::join(read, tokio::io::sink())), role, READ_BYTES))
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Message>> {
        Ok(match self.0.next().await {
            Some(Ok(Wire::Text(text))) => Some(Message::Text(text.into())),
            Some(Ok(Wire::Ping(payload))) => Some(Message::Ping(payload)),
            Some(Ok(Wire::Pong(payload))) => Some(Message::Pong(payload)),
            Some(Ok(Wire::Close(_))) => Some(Message::Close),
            Some(Ok(binary)) => Some(Message::Binary(binary.into_data())),
            None | Some(Err(Error::Protocol(ProtocolError::ResetWithoutClosingHandshake))) => None,
            Some(Err(error)) => return Err(convert(error)),
        })
    }
}

/// Writes messages, each as one frame.
pub struct Writer(WebSocketStream<BoxIo>);

impl Writer {
    /// Writes to the peer. `role` is the local one.
    pub fn new(write: impl AsyncWrite + Send + Unpin + 'static, role: Role) -> Self {
        Self(open(Box::new(tokio::io::join(tokio::io::empty(), write)), role, 0))
    }

    /// Sends the concatenation of `parts` as one binary message.
    pub async fn binary(&mut self, parts: &[&[u8]]) -> Result<()> {
        self.send(Wire::binary(parts.concat())).await
    }

    /// Sends the concatenation of `parts`, which must be UTF-8, as one text message.
    pub async fn text(&mut self, parts: &[&[u8]]) -> Result<()> {
        self.send(Wire::Frame(Frame::message(parts.concat(), OpCode::Data(Data::Text), true))).await
    }

    /// Sends an empty ping. It does not wait for the pong.
    pub async fn ping(&mut self) -> Result<()> {
        self.send(Wire::Ping(Bytes::new())).await
    }

    /// Answers a ping that had this payload.
    pub async fn pong(&mut self, payload: &[u8]) -> Result<()> {
        self.send(Wire::Pong(Bytes::copy_from_slice(payload))).await
    }

    /// Sends a close frame with status 1000, and shuts down this direction of the connection.
    pub async fn close(&mut self) -> Result<()> {
        self.send(Wire::Close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() }))).await?;
        Ok(self.0.get_mut().shutdown().await?)
    }

    async fn send(&mut self, message: Wire) -> Result<()> {
        self.0.send(message).await.map_err(convert)
    }
}

fn open(io: BoxIo, role: Role, read_bytes: usize) -> WebSocketStream<BoxIo> {
    let config = WebSocketConfig::default()
        .read_buffer_size(read_bytes)
        .max_frame_size(Some(MESSAGE_BYTES_MAX))
        .max_message_size(Some(MESSAGE_BYTES_MAX));
    WebSocketStream::from_raw_socket(io, role, Some(config)).now_or_never().expect("there is no handshake to wait for")
}

fn convert(error: Error) -> crate::Error {
    match error {
        Error::Io(error) => error.into(),
        other => crate::Error::protocol(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn a_message_has_a_limit() {
        let frame =
            |first: u8, length: usize| [vec![first, 127], length.to_be_bytes().into(), vec![7; length]].concat();
        for (frames, fits) in [
            (vec![frame(0x82, MESSAGE_BYTES_MAX)], true),
            (vec![frame(0x82, MESSAGE_BYTES_MAX + 1)], false),
            (vec![frame(0x02, MESSAGE_BYTES_MAX), frame(0x80, 1)], false),
        ] {
            let read = Reader::new(Cursor::new(frames.concat()), Role::Client).next().await;
            assert_eq!(matches!(read, Ok(Some(_))), fits);
        }
    }

    #[tokio::test]
    async fn input_is_read_after_the_client_has_left() {
        let (client, server) = tokio::io::duplex(1024);
        let mut client = Writer::new(client, Role::Client);
        client.ping().await.expect("sent");
        client.text(&[b"a", b"b"]).await.expect("sent");
        drop(client);

        let mut reader = Reader::new(server, Role::Server);
        for expected in [Some(Message::Ping(Bytes::new())), Some(Message::Text("ab".into())), None] {
            assert_eq!(reader.next().await.expect("read"), expected);
        }
    }

    #[tokio::test]
    async fn closing_sends_status_1000_and_ends_the_stream() {
        let (mut client, server) = tokio::io::duplex(1024);
        let mut writer = Writer::new(server, Role::Server);
        writer.close().await.expect("sent");

        let mut received = Vec::new();
        client.read_to_end(&mut received).await.expect("read");
        assert_eq!(received, [0x88, 2, 0x03, 0xe8]);
    }
}
