//! Either end of an upgraded connection to `/backup`. It carries the messages of transfers, each after its 32-bit length.

use std::io::{self, ErrorKind};
use std::time::Duration;

use coracle_kubelet::ExportStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::wire::{BUFFER_BYTES, invalid};

/// The value of `Upgrade`.
pub(super) const PROTOCOL: &str = "coracle-volumes/1";
/// How long the other end may take for the next [`BUFFER_BYTES`], or to begin a message.
const STALL_TIME_MAX: Duration = Duration::from_secs(60);

/// Sends the parts as one message.
pub(super) async fn send(stream: &mut ExportStream, parts: &[&[u8]]) -> io::Result<()> {
    let length = u32::try_from(parts.iter().map(|part| part.len()).sum::<usize>()).map_err(io::Error::other)?;
    in_time(stream.write_u32_le(length)).await?;
    for piece in parts.iter().flat_map(|part| part.chunks(BUFFER_BYTES)) {
        in_time(stream.write_all(piece)).await?;
    }
    in_time(stream.flush()).await
}

/// Receives one message. After an error, the stream is of no further use.
pub(super) async fn receive(stream: &mut ExportStream, bytes_max: usize) -> io::Result<Vec<u8>> {
    let length = in_time(stream.read_u32_le()).await? as usize;
    if length > bytes_max {
        return Err(invalid(format!("a message has {length} bytes, where the limit is {bytes_max}")));
    }

    let mut message = Vec::with_capacity(length);
    while message.len() < length {
        let mut piece = (&mut *stream).take(BUFFER_BYTES.min(length - message.len()) as u64);
        in_time(async {
            while piece.limit() > 0 {
                if piece.read_buf(&mut message).await? == 0 {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
            }
            Ok(())
        })
        .await?;
    }
    Ok(message)
}

async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match tokio::time::timeout(STALL_TIME_MAX, work).await {
        Ok(result) => result.map_err(|error| io::Error::other(format!("the connection broke: {error}"))),
        Err(_) => Err(io::Error::other(format!("the connection has stalled for {} s", STALL_TIME_MAX.as_secs()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_message_that_is_cut_or_too_long_is_refused() {
        for (sent, expected) in [
            (&b"\x03\0\0\0abcd"[..], Ok("abc")),
            (b"\x03\0\0\0ab", Err("the connection broke: unexpected end of file")),
            (b"\x04\0\0\0abcd", Err("a message has 4 bytes, where the limit is 3")),
        ] {
            let mut stream: ExportStream = Box::new(io::Cursor::new(sent.to_vec()));
            let received = receive(&mut stream, 3).await.map_err(|error| error.to_string());
            assert_eq!(received, expected.map(Vec::from).map_err(String::from));
        }
    }
}
