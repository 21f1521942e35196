//! A byte stream inside the binary messages of a WebSocket.

use crate::ws::{Message, Reader, Role, Writer};
use crate::{BoxIo, Io};
use coracle_tasks::Task;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

const PIPE_BYTES: usize = 64 << 10;
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum queued pongs; further pings get no reply.
pub(crate) const PONGS_MAX: usize = 16;

/// Wraps a WebSocket connection as a byte stream. Non-binary messages are handled internally or ignored.
pub(crate) fn over_websocket(io: impl Io, role: Role) -> BoxIo {
    let (inner, outer) = tokio::io::duplex(PIPE_BYTES);
    let (read, write) = tokio::io::split(io);
    let (mut out, mut into) = tokio::io::split(inner);
    let (pongs, mut pings) = mpsc::channel(PONGS_MAX);
    Task::request("stream", async move {
        let mut reader = Reader::new(read, role);
        while let Ok(Some(message)) = reader.next().await {
            match message {
                Message::Binary(bytes) | Message::Text(bytes) => {
                    if into.write_all(&bytes).await.is_err() {
                        break;
                    }
                }
                Message::Close => break,
                Message::Ping(bytes) => drop(pongs.try_send(bytes)),
                Message::Pong(_) => {}
            }
        }
        let _ = into.shutdown().await;
    })
    .spawn();
    Task::request("stream", async move {
        let mut writer = Writer::new(write, role);
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let written = tokio::select! {
                Some(bytes) = pings.recv() => writer.pong(&bytes).await,
                count = out.read(&mut buffer) => {
                    let bytes = buffer.get(..count.unwrap_or_default()).unwrap_or_default();
                    if bytes.is_empty() {
                        break;
                    }
                    writer.binary(&[bytes]).await
                }
            };
            if written.is_err() {
                return;
            }
        }
        let _ = writer.close().await;
    })
    .spawn();
    Box::new(outer)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn replies_to_pings() {
        let (local, remote) = tokio::io::duplex(PIPE_BYTES);
        let _tunnel = over_websocket(remote, Role::Server);
        let (read, mut write) = tokio::io::split(local);
        // A ping whose mask is zero.
        write.write_all(b"\x89\x86\0\0\0\0there?").await.expect("sent");
        let mut reader = Reader::new(read, Role::Client);
        let reply = tokio::time::timeout(Duration::from_secs(30), reader.next()).await.expect("response");
        assert_eq!(reply.expect("a message"), Some(Message::Pong(Bytes::from_static(b"there?"))));
    }
}
