//! What many streams of one HTTP/2 connection send at the same time, written together: one TLS record and one call of the
//! kernel for many small frames instead of one for each.
//!
//! Written bytes wait in a buffer until nothing else on the connection is ready. Nothing waits for a clock.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

/// Bytes that wait at most; beyond this, writers wait.
const WAITING_BYTES_MAX: usize = 64 * 1024;
/// What waits begins so far behind the start of its memory. TLS copies it to the fifth byte of other memory, and AMD's processors copy
/// 20 times slower to a place that lies up to 31 bytes further in its page than the source in its own (bug 30994 of glibc).
const LEAD_BYTES: usize = 64;
/// Room that an idle connection keeps.
const IDLE_BYTES_MAX: usize = 4 * 1024;

struct State<S> {
    stream: S,
    waiting: Vec<u8>,
    /// Where in that begins what was not written yet.
    at: usize,
    /// The stream took bytes that it may still hold: TLS does while the socket is full.
    is_unflushed: bool,
    /// Nothing waits: the protocol says itself when to flush.
    is_direct: bool,
    /// Given back with the stream, which may carry something else than HTTP by then.
    _place: Option<OwnedSemaphorePermit>,
}

/// A stream for a protocol that flushes by itself whenever it is polled.
pub(crate) struct Coalescing<S>(Arc<Mutex<State<S>>>);

/// Writes out what waits in a [`Coalescing`] stream.
pub(crate) struct Waiting<S>(Arc<Mutex<State<S>>>);

fn locked<S>(state: &Mutex<State<S>>) -> MutexGuard<'_, State<S>> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What is written waits when the protocol is HTTP/2. HTTP/1.1 gives the stream away when it upgrades a connection, and
/// nothing may wait then. `place` is the stream's among all connections.
pub(crate) fn coalescing<S>(
    stream: S,
    is_h2: bool,
    place: Option<OwnedSemaphorePermit>,
) -> (Coalescing<S>, Waiting<S>) {
    let state = State { stream, waiting: Vec::new(), at: 0, is_unflushed: false, is_direct: !is_h2, _place: place };
    let state = Arc::new(Mutex::new(state));
    (Coalescing(Arc::clone(&state)), Waiting(state))
}

impl<S> State<S> {
    fn rest(&self) -> &[u8] {
        &self.waiting[self.at..]
    }

    /// Takes what there is room for.
    fn put(&mut self, bytes: &[u8]) -> usize {
        if self.waiting.is_empty() {
            self.waiting.resize(LEAD_BYTES, 0);
            self.at = LEAD_BYTES;
        }
        let room = WAITING_BYTES_MAX - self.rest().len();
        let taken = bytes.len().min(room);
        if taken > IDLE_BYTES_MAX {
            // More will follow.
            self.waiting.reserve(room);
        }
        self.waiting.extend_from_slice(&bytes[..taken]);
        taken
    }

    /// Everything was written.
    fn clear(&mut self) {
        if self.waiting.capacity() > IDLE_BYTES_MAX {
            self.waiting = Vec::new();
        }
        self.waiting.truncate(LEAD_BYTES);
        self.at = self.waiting.len();
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_write_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.rest().is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.waiting[self.at..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.at += written;
            self.is_unflushed = true;
        }
        self.clear();
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.is_unflushed = false;
        Poll::Ready(flushed)
    }
}

impl<S: AsyncWrite + Unpin> Waiting<S> {
    /// Writes out what there is room for, and the rest when `cx` is woken. Errors show again when the connection next writes.
    pub(crate) fn write_out(&self, cx: &mut Context<'_>) {
        let mut state = locked(&self.0);
        if !state.rest().is_empty() || state.is_unflushed {
            let _ = state.poll_write_out(cx);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalescing<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut locked(&self.0).stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalescing<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = locked(&self.0);
        if state.is_direct {
            return Pin::new(&mut state.stream).poll_write(cx, bytes);
        }
        if state.rest().len() >= WAITING_BYTES_MAX {
            ready!(state.poll_write_out(cx))?;
        }
        Poll::Ready(Ok(state.put(bytes)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = locked(&self.0);
        if state.is_direct {
            return Pin::new(&mut state.stream).poll_write_vectored(cx, parts);
        }
        if state.rest().len() >= WAITING_BYTES_MAX {
            ready!(state.poll_write_out(cx))?;
        }
        Poll::Ready(Ok(parts.iter().map(|part| state.put(part)).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// What was written waits for the connection's task.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = locked(&self.0);
        if state.is_direct { Pin::new(&mut state.stream).poll_flush(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = locked(&self.0);
        ready!(state.poll_write_out(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driven::{Begun, Driven};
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

    /// Takes every byte at once, as TLS does, and sends as many as there is room for.
    struct Sealing {
        held: usize,
        room: Arc<AtomicUsize>,
        sent: Arc<AtomicUsize>,
    }

    impl AsyncWrite for Sealing {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.held += bytes.len();
            Poll::Ready(Ok(bytes.len()))
        }
        fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            let sent = self.held.min(self.room.swap(0, Ordering::Relaxed));
            self.held -= sent;
            self.sent.fetch_add(sent, Ordering::Relaxed);
            if self.held == 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
        }
        fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.poll_flush(cx)
        }
    }

    #[test]
    fn a_stream_has_its_place_after_its_connection() {
        let places = Arc::new(tokio::sync::Semaphore::new(1));
        let place = Arc::clone(&places).try_acquire_owned().ok();
        let (upgraded, waiting) = coalescing(tokio::io::duplex(1).0, false, place);
        drop(waiting);
        assert_eq!(places.available_permits(), 0);
        drop(upgraded);
        assert_eq!(places.available_permits(), 1);
    }

    #[test]
    fn what_the_stream_holds_goes_out_when_there_is_room_again() {
        let (room, sent) = (Arc::new(AtomicUsize::new(2)), Arc::new(AtomicUsize::new(0)));
        let sealing = Sealing { held: 0, room: Arc::clone(&room), sent: Arc::clone(&sent) };
        let (mut stream, waiting) = coalescing(sealing, true, None);
        let mut cx = Context::from_waker(std::task::Waker::noop());
        assert!(Pin::new(&mut stream).poll_write(&mut cx, b"event").is_ready());
        waiting.write_out(&mut cx);
        assert_eq!(sent.load(Ordering::Relaxed), 2);
        room.store(100, Ordering::Relaxed);
        waiting.write_out(&mut cx);
        assert_eq!(sent.load(Ordering::Relaxed), 5);
    }

    #[tokio::test]
    async fn small_writes_go_out_together_and_large_ones_wait_for_room() {
        let (near, mut far) = tokio::io::duplex(1024);
        let writes = Arc::new(AtomicUsize::new(0));
        let (mut stream, waiting) = coalescing(Counting(near, Arc::clone(&writes)), true, None);
        let large = vec![b'x'; 3 * WAITING_BYTES_MAX];
        let total = 300 + large.len();
        let (written, wanted) = (Arc::clone(&writes), large.clone());
        let reader = tokio::spawn(async move {
            let mut small = [0; 300];
            far.read_exact(&mut small).await.expect("read");
            assert_eq!((written.load(Ordering::Relaxed), small), (1, [b'a'; 300]));
            let mut rest = Vec::new();
            far.read_to_end(&mut rest).await.expect("read");
            assert_eq!(rest, wanted);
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
        Driven::new(Box::pin(connection), Begun::default(), waiting).await;
        assert_eq!(reader.await.expect("reader"), total);
    }
}
