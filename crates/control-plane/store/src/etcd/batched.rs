//! Joins the frames of calls into one write to the socket.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bounds the buffer, and thereby the delay of a flush.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// A stream whose flush first lets other tasks run, for as long as that makes more data arrive.
///
/// hyper sends the headers, the body and the end of a call from different tasks, and flushes after each. Every write to
/// the socket wakes etcd, which costs more than all else in a small call.
pub(super) struct Batched<S> {
    stream: S,
    buffer: BytesMut,
    /// Whether data was added since the last attempt to flush.
    has_grown: bool,
}

impl<S: AsyncWrite + Unpin> Batched<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, buffer: BytesMut::new(), has_grown: false }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Batched<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Batched<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.buffer.len() == BATCH_BYTES_MAX {
            ready!(self.poll_send(context))?;
        }
        let taken = data.len().min(BATCH_BYTES_MAX - self.buffer.len());
        self.buffer.extend_from_slice(&data[..taken]);
        self.has_grown = true;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_grown) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn sends_once_no_more_data_arrives() {
        let mut batched = Batched::new(Vec::new());
        for frame in ["headers ", "body ", "end"] {
            batched.write_all(frame.as_bytes()).await.unwrap();
            assert!(batched.flush().now_or_never().is_none());
            assert_eq!(batched.stream, b"");
        }
        assert!(batched.flush().now_or_never().is_some());
        assert_eq!(batched.stream, b"headers body end");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_more_than_a_batch_in_order() {
        let sent: Vec<u8> = (0..=250).cycle().take(3 * BATCH_BYTES_MAX + 1).collect();
        let (near, mut far) = tokio::io::duplex(1000);
        let mut batched = Batched::new(near);
        let mut received = Vec::new();
        let send = async {
            batched.write_all(&sent).await?;
            assert!(batched.buffer.len() <= BATCH_BYTES_MAX);
            batched.shutdown().await
        };
        tokio::try_join!(send, far.read_to_end(&mut received)).unwrap();
        assert!(received == sent);
    }
}
