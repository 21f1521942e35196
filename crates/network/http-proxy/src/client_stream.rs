//! Adapts what HTTP/1 clients send to what hyper accepts: it encodes the bytes of a request target that browsers and old
//! programs leave raw, and holds back the end of the stream while a client that has half-closed waits for its response.
//! It also reads on at the end while a client still sends a request that has been answered.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use coracle_tasks::locked;
use http::{Request, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::head_filter::{HeadFilter, Next};
use crate::server::{Connection, Stream};

/// How long a client that has half-closed waits for the next part of its response. One that has gone looks the same, and
/// must not keep a backend busy.
const HALF_CLOSED_TIME: Duration = Duration::from_secs(5);
/// How long a lingering connection waits for more of the request. The connection's own deadline limits the whole.
const LINGER_TIME: Duration = Duration::from_secs(5);
const ESCAPE_BYTES: usize = "%00".len();
const DISCARD_BYTES: usize = 16 << 10;

/// How far the requests of a connection have come. Only the connection's thread uses it.
#[derive(Default)]
pub(crate) struct Turns {
    /// The number of the last request.
    started: AtomicU64,
    /// The number of the last one that was read to its end. While both are equal, a request line comes next.
    read: AtomicU64,
    unanswered: AtomicU32,
    lingers: AtomicBool,
    /// Where `encode` has put an escape into the target of the next request.
    escapes: Mutex<Vec<usize>>,
    /// The stream of a connection that lingers, once hyper is done with it.
    left: Mutex<Option<Box<dyn Stream>>>,
}

impl Turns {
    /// Has the rest of the input discarded before the connection is closed. Unread bytes would reset it, and most
    /// clients then never see the response. Source: RFC 9112, section 9.6.
    pub fn linger(&self) {
        self.lingers.store(true, Relaxed);
    }

    /// Returns the target of a request as the client sent it, if some of its bytes were encoded.
    pub fn sent_target(&self, uri: &http::Uri) -> Option<Box<[u8]>> {
        let escapes = std::mem::take(&mut *locked(&self.escapes));
        let target = uri.path_and_query().filter(|_| !escapes.is_empty())?.as_str().as_bytes();
        let mut sent = Vec::new();
        let mut copied = 0;
        for at in escapes {
            sent.extend(target.get(copied..at)?);
            copied = at + ESCAPE_BYTES;
            // With pipelining, the positions may be those of another line.
            let byte = percent_encoding::percent_decode(target.get(at..copied)?).next()?;
            (!byte.is_ascii() || Part::Path.rejects(byte) || Part::Query.rejects(byte)).then(|| sent.push(byte))?;
        }
        sent.extend(target.get(copied..)?);
        Some(sent.into())
    }

    /// Does that, if it was asked for.
    pub async fn discard_rest(&self) {
        let Some(mut stream) = locked(&self.left).take() else { return };
        let (_, mut discarded) = (stream.shutdown().await, vec![0; DISCARD_BYTES]);
        while let Ok(Ok(1..)) = tokio::time::timeout(LINGER_TIME, stream.read(&mut discarded)).await {}
    }
}

/// An HTTP/1 request that is no upgrade, until its response is complete.
pub(crate) struct Turn {
    connection: Arc<Connection>,
    number: u64,
}

impl Turn {
    /// Must be called for every request, as soon as its head is parsed.
    pub fn take(connection: &Arc<Connection>, request: &Request<Incoming>) -> Option<Turn> {
        let number = connection.turns.started.fetch_add(1, Relaxed) + 1;
        if request.version() == Version::HTTP_2 || request.extensions().get::<hyper::upgrade::OnUpgrade>().is_some() {
            return None;
        }
        connection.turns.unanswered.fetch_add(1, Relaxed);
        let turn = Turn { connection: connection.clone(), number };
        if request.body().is_end_stream() {
            turn.end_body();
        }
        Some(turn)
    }

    pub fn is_read(&self) -> bool {
        self.connection.turns.read.load(Relaxed) >= self.number
    }

    pub fn end_body(&self) {
        self.connection.turns.read.fetch_max(self.number, Relaxed);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.connection.turns.unanswered.fetch_sub(1, Relaxed);
    }
}

pub(crate) struct ClientStream {
    inner: Box<dyn Stream>,
    connection: Arc<Connection>,
    filter: HeadFilter,
    /// The number of the request after which `part` was last reset.
    after: Option<u64>,
    part: Part,
    /// How much of the present target has been passed on.
    target_bytes: usize,
    /// What did not fit into the reader's buffer once it was encoded.
    encoded: Bytes,
    half_closed: Option<Pin<Box<Sleep>>>,
}

/// The part of a request line that the next byte belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Method,
    Slash,
    Path,
    Query,
    None,
}

impl ClientStream {
    pub fn new(inner: Box<dyn Stream>, connection: Arc<Connection>) -> Self {
        Self {
            inner,
            connection,
            filter: HeadFilter::default(),
            after: None,
            part: Part::None,
            target_bytes: 0,
            encoded: Bytes::new(),
            half_closed: None,
        }
    }

    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.connection.turns.unanswered.load(Relaxed) == 0 {
            return Poll::Ready(());
        }
        self.half_closed.get_or_insert_with(|| Box::pin(tokio::time::sleep(HALF_CLOSED_TIME))).as_mut().poll(context)
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buffer.filled().len();
        if this.encoded.is_empty() {
            let start_request = || {
                let started = this.connection.turns.started.load(Relaxed);
                if this.after == Some(started) || this.connection.turns.read.load(Relaxed) != started {
                    return None;
                }

                this.after = Some(started);
                this.part = Part::Method;
                this.target_bytes = 0;
                Some(Next::RequestLine)
            };
            ready!(this.filter.poll_read(&mut this.inner, context, buffer, start_request))?;
            if buffer.filled().len() == start {
                return this.poll_end(context).map(Ok);
            }

            let Some(encoded) =
                encode(&mut this.part, &mut this.target_bytes, &this.connection.turns, &buffer.filled()[start..])
            else {
                return Poll::Ready(Ok(()));
            };
            this.encoded = encoded.into();
            buffer.set_filled(start);
        }
        buffer.put_slice(&this.encoded.split_to(buffer.remaining().min(this.encoded.len())));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.inner).poll_write(context, bytes));
        if let Some(timer) = &mut self.half_closed {
            timer.as_mut().reset(Instant::now() + HALF_CLOSED_TIME);
            // If that was the end of the response, the end of the stream is due.
            context.waker().wake_by_ref();
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

/// hyper does not shut down a stream whose last request offered an upgrade.
impl Drop for ClientStream {
    fn drop(&mut self) {
        if self.connection.turns.lingers.load(Relaxed) {
            *locked(&self.connection.turns.left) =
                Some(std::mem::replace(&mut self.inner, Box::new(tokio::io::empty())));
        }
    }
}

impl Part {
    fn after(self, byte: u8) -> Part {
        match (self, byte) {
            (Part::Method, b'A'..=b'Z') => Part::Method,
            (Part::Method, b' ') => Part::Slash,
            (Part::Path, b'?') | (Part::Query, b'!'..) => Part::Query,
            (Part::Slash, b'/') | (Part::Path, b'!'..) => Part::Path,
            _ => Part::None,
        }
    }

    fn rejects(self, byte: u8) -> bool {
        matches!((self, byte), (Part::Path, b'<' | b'>' | b'`') | (Part::Query, b'<' | b'>' | b'"'))
    }
}

/// Advances `part` and `target_bytes` over the bytes. Returns their replacement, if they need one.
fn encode(part: &mut Part, target_bytes: &mut usize, turns: &Turns, bytes: &[u8]) -> Option<Vec<u8>> {
    let start = *target_bytes;
    let mut current = *part;
    let mut length = 0;
    let mut is_rejected = false;
    while *part != Part::None
        && let Some(&byte) = bytes.get(length)
    {
        is_rejected |= part.rejects(byte);
        (*part, length) = (part.after(byte), length + 1);
        *target_bytes += usize::from(matches!(part, Part::Path | Part::Query));
    }
    let (line, rest) = bytes.split_at(length);
    let is_utf8 = line.is_ascii() || str::from_utf8(line).is_ok();
    if is_utf8 && !is_rejected {
        return None;
    }
    let mut encoded = Vec::with_capacity(bytes.len() + length);
    *target_bytes = start;
    for &byte in line {
        let is_stray = !is_utf8 && !byte.is_ascii() && matches!(current, Part::Path | Part::Query);
        match is_stray || current.rejects(byte) {
            true => {
                encoded.extend(percent_encoding::percent_encode_byte(byte).bytes());
                locked(&turns.escapes).push(*target_bytes);
                *target_bytes += ESCAPE_BYTES - 1;
            }
            false => encoded.push(byte),
        }
        current = current.after(byte);
        *target_bytes += usize::from(matches!(current, Part::Path | Part::Query));
    }
    encoded.extend(rest);
    Some(encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_only_the_target_wherever_it_is_split() {
        let request = b"GET /<\"?\"<\xe9> HTTP/1.1\r\nA: <\xe9\r\n\r\nGET /<";
        let expected = b"GET /%3C\"?%22%3C%E9%3E HTTP/1.1\r\nA: <\xe9\r\n\r\nGET /<";
        for at in 0..request.len() {
            let mut part = Part::Method;
            let (first, second) = request.split_at(at);
            let turns = Turns::default();
            let mut length = 0;
            let pieces =
                [first, second].map(|piece| encode(&mut part, &mut length, &turns, piece).unwrap_or(piece.to_vec()));
            assert_eq!(pieces.concat(), expected, "{at}");
        }
        assert_eq!(encode(&mut Part::Method, &mut 0, &Turns::default(), "GET /é?é HTTP/1.1".as_bytes()), None);
    }
}
