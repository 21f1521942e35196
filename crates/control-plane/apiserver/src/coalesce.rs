//! Write coalescing for HTTP/2 connections: small frames from many streams share one TLS record and one system call.
//!
//! Writes are buffered until nothing else on the connection is ready. No timer is involved.
//!
//! A write is acknowledged after a group commit: one sync for all waiting writes, on the store's thread. A request that
//! is alone on its connection thread commits there instead, which is cheaper; new connections go to other threads
//! meanwhile, and a slow disk turns this off. Other writes are batched per thread for at most a millisecond, because a
//! commit costs as much CPU as a write.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Buffer size above which writers are blocked.
const PENDING_BYTES_MAX: usize = 64 * 1024;
/// Offset of the data in the buffer. TLS copies it to the fifth byte of another allocation, and AMD CPUs copy 20 times
/// slower when the page offset of the destination is up to 31 bytes past that of the source (glibc bug 30994).
const PADDING_BYTES: usize = 64;
/// Buffer capacity that an idle connection keeps.
const IDLE_BYTES_MAX: usize = 4 * 1024;

struct State<S> {
    stream: S,
    pending: Vec<u8>,
    /// Start of the unwritten bytes in `pending`.
    offset: usize,
    /// The stream may still hold bytes that it accepted, as TLS does while the socket is full.
    is_unflushed: bool,
    /// Bypasses the buffer: the protocol decides when to flush.
    is_direct: bool,
}

/// A buffering stream for a protocol that flushes on every poll.
pub(crate) struct Coalescing<S>(Arc<Mutex<State<S>>>);

/// Flushes the buffer of a [`Coalescing`] stream.
pub(crate) struct Flusher<S>(Arc<Mutex<State<S>>>);

fn lock_state<S>(state: &Mutex<State<S>>) -> MutexGuard<'_, State<S>> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Wraps `stream`, buffering writes only for HTTP/2: HTTP/1.1 hands the stream off on an upgrade, after which nothing
/// would flush it.
pub(crate) fn coalescing<S>(stream: S, is_h2: bool) -> (Coalescing<S>, Flusher<S>) {
    let state = State { stream, pending: Vec::new(), offset: 0, is_unflushed: false, is_direct: !is_h2 };
    let state = Arc::new(Mutex::new(state));
    (Coalescing(Arc::clone(&state)), Flusher(state))
}

impl<S> State<S> {
    fn unwritten(&self) -> &[u8] {
        &self.pending[self.offset..]
    }

    /// Buffers as much of `bytes` as fits and returns that length.
    fn append(&mut self, bytes: &[u8]) -> usize {
        if self.pending.is_empty() {
            self.pending.resize(PADDING_BYTES, 0);
            self.offset = PADDING_BYTES;
        }
        let space = PENDING_BYTES_MAX - self.unwritten().len();
        let taken = bytes.len().min(space);
        if taken > IDLE_BYTES_MAX {
            // A large write is likely followed by more.
            self.pending.reserve(space);
        }
        self.pending.extend_from_slice(&bytes[..taken]);
        taken
    }

    /// Resets the buffer after it has been written.
    fn clear(&mut self) {
        if self.pending.capacity() > IDLE_BYTES_MAX {
            self.pending = Vec::new();
        }
        self.pending.truncate(PADDING_BYTES);
        self.offset = self.pending.len();
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_write_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten().is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.pending[self.offset..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.offset += written;
            self.is_unflushed = true;
        }
        self.clear();
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.is_unflushed = false;
        Poll::Ready(flushed)
    }
}

impl<S: AsyncWrite + Unpin> Flusher<S> {
    /// Writes as much as the stream accepts and registers `cx` for the rest. Errors resurface on the connection's next
    /// write.
    pub(crate) fn write_out(&self, cx: &mut Context<'_>) {
        let mut state = lock_state(&self.0);
        if !state.unwritten().is_empty() || state.is_unflushed {
            let _ = state.poll_write_out(cx);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalescing<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock_state(&self.0).stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalescing<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = lock_state(&self.0);
        if state.is_direct {
            return Pin::new(&mut state.stream).poll_write(cx, bytes);
        }
        if state.unwritten().len() >= PENDING_BYTES_MAX {
            ready!(state.poll_write_out(cx))?;
        }
        Poll::Ready(Ok(state.append(bytes)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = lock_state(&self.0);
        if state.is_direct {
            return Pin::new(&mut state.stream).poll_write_vectored(cx, parts);
        }
        if state.unwritten().len() >= PENDING_BYTES_MAX {
            ready!(state.poll_write_out(cx))?;
        }
        Poll::Ready(Ok(parts.iter().map(|part| state.append(part)).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Leaves buffered bytes for the connection's task to flush.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = lock_state(&self.0);
        if state.is_direct { Pin::new(&mut state.stream).poll_flush(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = lock_state(&self.0);
        ready!(state.poll_write_out(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::driver::{ConnectionDriver, RequestExecutor};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Counts the writes that reach it.
    struct Counting(tokio::io::DuplexStream, Arc<AtomicUsize>);

    impl AsyncRead for Counting {
        fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(cx, buffer)
        }
    }

    impl AsyncWrite for Counting {
        fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            let polled = Pin::new(&mut self.0).poll_write(cx, bytes);
            self.1.fetch_add(usize::from(polled.is_ready()), Ordering::Relaxed);
            polled
        }
        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(cx)
        }
        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(cx)
        }
    }

    /// Accepts every byte at once, as TLS does, and sends as many as there is space for.
    struct Buffering {
        buffered: usize,
        space: Arc<AtomicUsize>,
        sent: Arc<AtomicUsize>,
    }

    impl AsyncWrite for Buffering {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.buffered += bytes.len();
            Poll::Ready(Ok(bytes.len()))
        }
        fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            let sent = self.buffered.min(self.space.swap(0, Ordering::Relaxed));
            self.buffered -= sent;
            self.sent.fetch_add(sent, Ordering::Relaxed);
            if self.buffered == 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
        }
        fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.poll_flush(cx)
        }
    }

    #[test]
    fn flushes_bytes_buffered_by_the_stream_when_writable() {
        let space = Arc::new(AtomicUsize::new(2));
        let sent = Arc::new(AtomicUsize::new(0));
        let buffering = Buffering { buffered: 0, space: Arc::clone(&space), sent: Arc::clone(&sent) };
        let (mut stream, pending) = coalescing(buffering, true);
        let mut cx = Context::from_waker(std::task::Waker::noop());
        assert!(Pin::new(&mut stream).poll_write(&mut cx, b"event").is_ready());
        pending.write_out(&mut cx);
        assert_eq!(sent.load(Ordering::Relaxed), 2);
        space.store(100, Ordering::Relaxed);
        pending.write_out(&mut cx);
        assert_eq!(sent.load(Ordering::Relaxed), 5);
    }

    #[tokio::test]
    async fn coalesces_small_writes_and_applies_backpressure() {
        let (near, mut far) = tokio::io::duplex(1024);
        let writes = Arc::new(AtomicUsize::new(0));
        let (mut stream, pending) = coalescing(Counting(near, Arc::clone(&writes)), true);
        let large = vec![b'x'; 3 * PENDING_BYTES_MAX];
        let total = 300 + large.len();
        let written = Arc::clone(&writes);
        let expected = large.clone();
        let reader = tokio::spawn(async move {
            let mut small = [0; 300];
            far.read_exact(&mut small).await.expect("read");
            assert_eq!((written.load(Ordering::Relaxed), small), (1, [b'a'; 300]));
            let mut rest = Vec::new();
            far.read_to_end(&mut rest).await.expect("read");
            assert_eq!(rest, expected);
            300 + rest.len()
        });
        let connection = async move {
            for _ in 0..100 {
                stream.write_all(b"aaa").await.expect("written");
                stream.flush().await.expect("flushed");
            }
            while writes.load(Ordering::Relaxed) == 0 {
                tokio::task::yield_now().await;
            }
            stream.write_all(&large).await.expect("written");
            stream.shutdown().await.expect("shut down");
        };
        ConnectionDriver::new(Box::pin(connection), RequestExecutor::default(), pending).await;
        assert_eq!(reader.await.expect("reader"), total);
    }
}
