//! Streams a body within limits of size and time.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{StatusCode, Version};
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;

use crate::buffer::Spilled;
use crate::deadline::Progress;
use crate::mirror::Recording;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the body is too large")]
    TooLarge,
    #[error("the body stalled")]
    Stalled,
    #[error("the stream was reset before the end of the body")]
    Truncated,
    #[error("failed to read the body")]
    Read(#[source] hyper::Error),
    #[error("failed to read the buffered body")]
    File(#[source] std::io::Error),
}

impl Error {
    /// Returns the status for a request whose body has failed.
    pub fn status(&self) -> StatusCode {
        match self {
            Error::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Error::Stalled => StatusCode::GATEWAY_TIMEOUT,
            Error::Read(_) | Error::Truncated => StatusCode::BAD_REQUEST,
            Error::File(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

pub(crate) struct Body {
    source: Source,
    progress: Arc<Progress>,
}

enum Source {
    Whole(Bytes),
    Stream(Stream),
    Spilled(Box<Spilled>),
}

struct Stream {
    inner: Incoming,
    is_http2: bool,
    is_request: bool,
    bytes_left: u64,
    expired: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    recording: Option<Box<Recording>>,
    /// Counts the response as a stream of its HTTP/2 connection.
    _lease: Option<Arc<()>>,
}

impl Body {
    pub fn whole(bytes: Bytes, progress: &Arc<Progress>) -> Self {
        Self { source: Source::Whole(bytes), progress: progress.clone() }
    }

    pub fn spilled(spilled: Spilled, progress: &Arc<Progress>) -> Self {
        Self { source: Source::Spilled(Box::new(spilled)), progress: progress.clone() }
    }

    pub fn empty(progress: &Arc<Progress>) -> Self {
        Self::whole(Bytes::new(), progress)
    }

    pub fn of_request(inner: Incoming, version: Version, bytes_max: u64, progress: &Arc<Progress>) -> Self {
        if inner.is_end_stream() {
            return Self::empty(progress);
        }
        let stream = Stream { is_request: true, bytes_left: bytes_max, ..Stream::new(inner, version, None) };
        Self { source: Source::Stream(stream), progress: progress.clone() }
    }

    pub fn of_response(inner: Incoming, version: Version, lease: Option<Arc<()>>, progress: &Arc<Progress>) -> Self {
        Self { source: Source::Stream(Stream::new(inner, version, lease)), progress: progress.clone() }
    }

    /// Copies the body to `recording` while it is read.
    pub fn record(&mut self, mut recording: Recording) {
        match &mut self.source {
            Source::Whole(bytes) if recording.push(bytes) => recording.finish(),
            Source::Whole(_) | Source::Spilled(_) => {}
            Source::Stream(stream) => stream.recording = Some(Box::new(recording)),
        }
    }

    fn poll_source(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let Self { source, progress } = self;
        let stream = match source {
            Source::Whole(bytes) if bytes.is_empty() => return Poll::Ready(None),
            Source::Whole(bytes) => return Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Source::Spilled(spilled) if spilled.bytes_left() == 0 => return Poll::Ready(None),
            Source::Spilled(spilled) => {
                progress.record();
                return spilled.poll_read(context).map(|read| Some(read.map(Frame::data).map_err(Error::File)));
            }
            Source::Stream(stream) => stream,
        };
        let Poll::Ready(frame) = Pin::new(&mut stream.inner).poll_frame(context) else {
            let expired = stream.expired.get_or_insert_with(|| {
                let progress = progress.clone();
                Box::pin(async move { progress.expired().await })
            });
            ready!(expired.as_mut().poll(context));
            stream.expired = None;
            return Poll::Ready(Some(Err(Error::Stalled)));
        };
        Poll::Ready(frame.transpose().map_err(Error::Read).and_then(|frame| stream.accept(frame, progress)).transpose())
    }
}

impl Stream {
    fn new(inner: Incoming, version: Version, lease: Option<Arc<()>>) -> Self {
        let is_http2 = version == Version::HTTP_2;
        Self { inner, is_http2, is_request: false, bytes_left: u64::MAX, expired: None, recording: None, _lease: lease }
    }

    fn accept(&mut self, frame: Option<Frame<Bytes>>, progress: &Progress) -> Result<Option<Frame<Bytes>>, Error> {
        if !progress.record() {
            return Err(Error::Stalled);
        }
        // hyper reports RST_STREAM with NO_ERROR as the end.
        if frame.is_none() && self.is_http2 && !self.inner.is_end_stream() {
            return Err(Error::Truncated);
        }
        if !self.is_request {
            return Ok(frame);
        }
        let data = frame.as_ref().and_then(Frame::data_ref);
        if let Some(data) = data {
            self.bytes_left = self.bytes_left.checked_sub(data.len() as u64).ok_or(Error::TooLarge)?;
            self.recording.take_if(|recording| !recording.push(data));
        }
        if data.is_none() || self.inner.is_end_stream() {
            if let Some(turn) = &progress.turn {
                turn.end_body();
            }
            if let Some(recording) = self.recording.take() {
                recording.finish();
            }
        }
        Ok(frame)
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        let frame = ready!(this.poll_source(context));
        if let Some(Err(error)) = &frame {
            this.progress.body_failure.get_or_init(|| error.status());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Whole(bytes) => bytes.is_empty(),
            Source::Spilled(spilled) => spilled.bytes_left() == 0,
            Source::Stream(stream) => stream.inner.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Source::Spilled(spilled) => SizeHint::with_exact(spilled.bytes_left()),
            Source::Stream(stream) => stream.inner.size_hint(),
        }
    }
}
