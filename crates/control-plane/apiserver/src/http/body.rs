//! Bodies of requests, read whole and bounded, and what becomes of those that nobody reads.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_api_meta::Status;
use coracle_client::{Body, BoxError};
use http::{Request, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::oneshot;

/// Source: upstream's `MaxRequestBodyBytes`.
pub(crate) const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// What is read and thrown away of a body that nobody reads. Who is answered before he has sent everything may lose the answer.
const DRAINED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// From one piece of such a body to the next.
const DRAINED_PAUSE_MAX: Duration = Duration::from_secs(5);
const DRAINED_TIME_MAX: Duration = Duration::from_secs(60);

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

/// A body that is handed back when it is given up before its end.
struct Lent {
    own: Option<(Incoming, oneshot::Sender<Incoming>)>,
    /// The client sends nothing until it is told to, which reading does.
    waits: bool,
}

impl http_body::Body for Lent {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.waits = false;
        match &mut self.own {
            Some((body, _)) => Pin::new(body).poll_frame(cx).map_err(BoxError::from),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.own.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.own.as_ref().map(|(body, _)| body.size_hint()).unwrap_or_default()
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        if let Some((body, back)) = self.own.take()
            && !self.waits
            && !body.is_end_stream()
        {
            // Who lent it may be gone.
            let _ = back.send(body);
        }
    }
}

/// Lends the body of a request to whoever answers it, if it has one. What nobody read comes back.
pub(crate) fn lend(request: Request<Incoming>) -> (Request<Body>, Option<oneshot::Receiver<Incoming>>) {
    if request.body().is_end_stream() {
        return (request.map(|body| body.map_err(BoxError::from).boxed_unsync()), None);
    }
    let (back, rest) = oneshot::channel();
    let waits = request.headers().contains_key(header::EXPECT);
    (request.map(|body| Lent { own: Some((body, back)), waits }.boxed_unsync()), Some(rest))
}

/// Reads the rest of a body and throws it away, as long as more of it comes, before the answer goes out.
/// Clients may lose one that comes while they send: curl 7.88 forgets it when RST_STREAM follows at once, and a connection
/// that is closed with unread bytes, as those of strangers are, takes back what it brought.
pub(crate) async fn drain(mut rest: Incoming) {
    let all = async {
        let mut read = 0;
        while read <= DRAINED_BYTES_MAX
            && let Ok(Some(Ok(frame))) = tokio::time::timeout(DRAINED_PAUSE_MAX, rest.frame()).await
        {
            read += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    let _ = tokio::time::timeout(DRAINED_TIME_MAX, all).await;
}
