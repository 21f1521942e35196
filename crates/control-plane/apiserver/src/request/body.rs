//! Reads request bodies up to a size limit, and drains those that handlers leave unread.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_api_meta::Status;
use coracle_api_schema::{self as schema, DecodeError, Decoded, Limits, builtin};
use coracle_client::{Body, BoxError};
use http::{Request, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::oneshot;

/// Source: upstream's `MaxRequestBodyBytes`.
pub(crate) const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Limit on how much of an unread body is drained. A client that is still sending may lose the response.
const DRAIN_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Time allowed between chunks while draining.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn read_whole(mut body: Body) -> Result<Bytes, Status> {
    if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return Err(too_large());
    }
    let mut whole = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::bad_request(format!("unable to read the body: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        if whole.len() + data.len() > BODY_BYTES_MAX {
            return Err(too_large());
        }
        if whole.is_empty() && body.is_end_stream() {
            return Ok(data);
        }
        whole.extend_from_slice(&data);
    }
    Ok(whole.freeze())
}

fn too_large() -> Status {
    Status::too_large(format!("Request entity too large: limit is {BODY_BYTES_MAX}"))
}

/// A body that returns itself through a channel if it is dropped before its end.
struct Reclaimable {
    inner: Option<(Incoming, oneshot::Sender<Incoming>)>,
    /// The client sends nothing before `100 Continue`, which the first read triggers.
    expects_continue: bool,
}

impl http_body::Body for Reclaimable {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.expects_continue = false;
        match &mut self.inner {
            Some((body, _)) => Pin::new(body).poll_frame(cx).map_err(BoxError::from),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map(|(body, _)| body.size_hint()).unwrap_or_default()
    }
}

impl Drop for Reclaimable {
    fn drop(&mut self) {
        if let Some((body, sender)) = self.inner.take()
            && !self.expects_continue
            && !body.is_end_stream()
        {
            // The receiver may be gone.
            let _ = sender.send(body);
        }
    }
}

/// Wraps a request's body, if it has one, so that its unread remainder arrives on the returned channel.
pub(crate) fn reclaimable(request: Request<Incoming>) -> (Request<Body>, Option<oneshot::Receiver<Incoming>>) {
    if request.body().is_end_stream() {
        return (request.map(|body| body.map_err(BoxError::from).boxed_unsync()), None);
    }
    let (sender, unread) = oneshot::channel();
    let expects_continue = request.headers().contains_key(header::EXPECT);
    (request.map(|body| Reclaimable { inner: Some((body, sender)), expects_continue }.boxed_unsync()), Some(unread))
}

/// Discards the rest of a body before the response is sent. Clients can lose a response that arrives while they are
/// sending: curl 7.88 drops it if RST_STREAM follows immediately, and closing a connection with unread bytes, as
/// happens to unauthenticated clients, resets it.
pub(crate) async fn drain(mut unread: Incoming) {
    let all = async {
        let mut read = 0;
        while read <= DRAIN_BYTES_MAX
            && let Ok(Some(Ok(frame))) = tokio::time::timeout(DRAIN_IDLE_TIMEOUT, unread.frame()).await
        {
            read += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, all).await;
}

/// Limit on nesting depth. It is lower than that of the parser for stored objects.
pub(crate) const DEPTH_MAX: usize = 100;

/// Decodes untyped JSON within `limits`. Errors use Go's wording.
pub(crate) fn decode_within(body: &[u8], limits: Limits) -> Result<Decoded, String> {
    schema::decode_untyped(body, limits, builtin()).map_err(|error| match error {
        DecodeError::Syntax(error) => error,
        other => other.to_string(),
    })
}
