//! Streams a body within limits of size and time.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use crate::deadline::Progress;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the body is too large")]
    TooLarge,
    #[error("the body stalled")]
    Stalled,
    #[error("failed to read the body")]
    Read(#[source] hyper::Error),
}

pub(crate) struct LimitedBody {
    /// `None` for an empty body.
    inner: Option<Incoming>,
    bytes_left: u64,
    progress: Arc<Progress>,
    expired: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl LimitedBody {
    pub fn new(inner: Option<Incoming>, bytes_max: u64, progress: &Arc<Progress>) -> Self {
        Self { inner, bytes_left: bytes_max, progress: progress.clone(), expired: None }
    }
}

impl Body for LimitedBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return Poll::Ready(None) };
        let Poll::Ready(frame) = Pin::new(inner).poll_frame(context) else {
            let expired = this.expired.get_or_insert_with(|| {
                let progress = this.progress.clone();
                Box::pin(async move { progress.request.expired().await })
            });
            ready!(expired.as_mut().poll(context));
            this.expired = None;
            return Poll::Ready(Some(Err(Error::Stalled)));
        };
        this.progress.record();
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(Error::Read)?;
            let length = frame.data_ref().map_or(0, Bytes::len) as u64;
            this.bytes_left = this.bytes_left.checked_sub(length).ok_or(Error::TooLarge)?;
            Ok(frame)
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}
