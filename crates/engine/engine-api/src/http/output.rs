//! Sends a response from a handler's thread, whole or as a stream.

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coracle_json::{Value, json};
use coracle_tasks::locked;
use hyper::body::{Frame, SizeHint};
use tokio::sync::{mpsc, oneshot};

use super::{JSON, Response};
use crate::error::{Error, Result};

/// With [`CHUNK_BYTES_MAX`], bounds what is kept for a slow client.
const QUEUED_CHUNKS_MAX: usize = 16;
const CHUNK_BYTES_MAX: usize = 64 << 10;

pub(super) type Chunks = mpsc::Receiver<Result<Batch>>;

/// HTTP chunks that pass from a handler's thread to the connection together.
#[derive(Default)]
pub(crate) struct Batch {
    pub bytes: Bytes,
    /// Of each chunk. What remains after them is one more.
    pub lengths: std::vec::IntoIter<usize>,
}

impl Batch {
    fn single(chunk: impl Into<Bytes>) -> Self {
        Self { bytes: chunk.into(), ..Self::default() }
    }
}

pub(super) enum Body {
    Whole(Bytes),
    /// An error breaks the connection, so that the client does not take a part for the whole.
    Chunks(Chunks, Batch),
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>>>> {
        match self.get_mut() {
            Self::Whole(bytes) => Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(std::mem::take(bytes))))),
            Self::Chunks(batches, batch) => {
                while batch.bytes.is_empty() {
                    let Some(next) = ready!(batches.poll_recv(context)) else { return Poll::Ready(None) };
                    *batch = next?;
                }
                let length = batch.lengths.next().unwrap_or(batch.bytes.len());
                Poll::Ready(Some(Ok(Frame::data(batch.bytes.split_to(length)))))
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Chunks(..) => SizeHint::default(),
        }
    }
}

#[derive(Default)]
struct State {
    /// Set until the headers are sent.
    head: Option<oneshot::Sender<hyper::Response<Body>>>,
    /// Set while the response streams.
    chunks: Option<mpsc::Sender<Result<Batch>>>,
    /// Whether the stream consists of progress messages, which can carry an error.
    has_messages: bool,
}

/// The response to one request. Until something is streamed, the handler can still fail with a status code.
#[derive(Clone)]
pub(crate) struct Output(Arc<Mutex<State>>);

impl Output {
    pub(super) fn new(head: oneshot::Sender<hyper::Response<Body>>) -> Self {
        Self(Arc::new(Mutex::new(State { head: Some(head), ..State::default() })))
    }

    /// Sends the headers of a stream, unless that was done.
    pub fn begin(&self, content_type: &str) {
        self.begin_with(Response::empty(200).with_header("content-type", content_type));
    }

    pub fn has_begun(&self) -> bool {
        locked(&self.0).head.is_none()
    }

    pub fn begin_with(&self, response: Response) {
        let mut state = locked(&self.0);
        if let Some(head) = state.head.take() {
            let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
            state.chunks = Some(sender);
            head.send(response.into_hyper(Some(chunks))).ok();
        }
    }

    /// Streams chunks, after [`Self::begin`].
    pub fn send_batch(&self, batch: Batch) -> Result<()> {
        self.send(Ok(batch))
    }

    /// Streams one JSON document on a line.
    pub fn json(&self, value: &Value) -> Result<()> {
        self.begin(JSON);
        self.send(Ok(Batch::single(format!("{value}\n"))))
    }

    /// Streams a progress message, such as that of a pull.
    pub fn message(&self, value: &Value) -> Result<()> {
        self.begin_messages();
        self.send(Ok(Batch::single(format!("{value}\r\n"))))
    }

    /// Like [`Self::message`] for async code. Drops the message if the client is behind.
    pub fn try_message(&self, value: &Value) {
        self.begin_messages();
        if let Some(chunks) = &locked(&self.0).chunks {
            chunks.try_send(Ok(Batch::single(format!("{value}\r\n")))).ok();
        }
    }

    pub fn begin_messages(&self) {
        self.begin(JSON);
        locked(&self.0).has_messages = true;
    }

    /// Ends the response with the handler's result.
    pub(super) fn finish(&self, result: Result<Response>) {
        let (head, has_messages) = {
            let mut state = locked(&self.0);
            (state.head.take(), state.has_messages)
        };
        // Each of these fails only if the client is gone.
        match (head, result) {
            (Some(head), result) => drop(head.send(result.unwrap_or_else(Response::from).into_hyper(None))),
            (None, Err(Error { message, .. })) if has_messages => {
                self.message(&json!({"errorDetail": {"message": message}, "error": message})).ok();
            }
            (None, Err(error)) => drop(self.send(Err(error))),
            (None, Ok(_)) => {}
        }
        locked(&self.0).chunks = None;
    }

    fn send(&self, chunk: Result<Batch>) -> Result<()> {
        let chunks = locked(&self.0).chunks.clone();
        chunks.and_then(|chunks| chunks.blocking_send(chunk).ok()).ok_or_else(Error::disconnected)
    }
}

/// Streams bytes, after [`Output::begin`].
impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        self.send(Ok(Batch::single(chunk.to_vec())))?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
