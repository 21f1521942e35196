//! Forwards a request to a kubelet or pod over a stream. After a 101 response, both connections are spliced together.

use std::time::Duration;

use coracle_api_meta::Status;
use coracle_client::{Body, BoxError};
use coracle_streams::{BoxIo, Translation};
use coracle_tasks::Task;
use futures::future::{Either, select};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio_util::task::AbortOnDropHandle;

use crate::config::ByteStream;
use crate::registry::Registry;
use crate::request::Reply;
use crate::request::reply::Proxied;

/// Hop-by-hop headers, which are not forwarded. Source: RFC 9110 section 7.6.1.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// How long one direction may continue after the other has closed.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const FRAME_BUFFER_BYTES: usize = 32 << 10;

pub(crate) fn wants_upgrade(headers: &HeaderMap) -> bool {
    let mut connection = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    headers.contains_key(header::UPGRADE) && connection.any(|value| value.to_ascii_lowercase().contains("upgrade"))
}

/// Removes the headers that `Connection` names. Must run before identity headers are added, or a client could remove
/// those.
fn strip_connection_options(headers: &mut HeaderMap) {
    let named = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named: Vec<String> = named.flat_map(|names| names.split(',')).map(|name| name.trim().to_lowercase()).collect();
    for name in named.iter().filter(|name| *name != "upgrade") {
        headers.remove(name.as_str());
    }
}

/// Removes hop-by-hop, `Authorization` and impersonation headers.
pub(crate) fn strip_hop_headers(headers: &mut HeaderMap, keep_upgrade: bool) {
    for name in HOP_BY_HOP {
        if keep_upgrade && matches!(name, "connection" | "upgrade") {
            continue;
        }
        headers.remove(name);
    }
    headers.remove(header::AUTHORIZATION);
    let impersonation: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    for name in impersonation {
        headers.remove(name);
    }
}

/// Removes client-supplied `X-Remote-*` headers and those that `Connection` names.
pub(crate) fn strip_user_headers(headers: &mut HeaderMap) {
    strip_connection_options(headers);
    let names: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with("x-remote-")).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Appends the caller's address to `X-Forwarded-For`. Source: `httputil.ReverseProxy`.
pub(crate) fn add_forwarded_for(headers: &mut HeaderMap, caller: Option<std::net::IpAddr>) {
    let Some(caller) = caller else { return };
    let before = headers.get_all(FORWARDED_FOR).iter().filter_map(|value| value.to_str().ok());
    let all: Vec<String> = before.map(str::to_owned).chain([caller.to_string()]).collect();
    if let Ok(value) = HeaderValue::from_str(&all.join(", ")) {
        headers.insert(FORWARDED_FOR, value);
    }
}

fn unreachable(error: &dyn std::fmt::Display) -> Status {
    Status::unavailable(format!("error trying to reach service: {error}"))
}

/// Sends `request` for `path` over `stream` and returns the response. Applies a [`Translation`] found in the request's
/// extensions.
pub(crate) async fn forward(
    registry: &std::sync::Arc<Registry>,
    stream: Box<dyn ByteStream>,
    host: &str,
    path: &str,
    mut request: Request<Body>,
) -> Result<Reply, Status> {
    let upgrade = wants_upgrade(request.headers());
    let protocol = request.headers().get(header::UPGRADE);
    let is_websocket = protocol.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let client = request.extensions_mut().remove::<OnUpgrade>();
    let translation = request.extensions_mut().remove::<Translation>();
    let translated = translation.map(|translation| translation.rewrite(request.headers_mut())).transpose();
    let translated: Option<Reply> = translated.map_err(|error| Status::bad_request(error.to_string()))?;
    let (mut sender, connection) =
        coracle_http::connect(Box::new(stream)).await.map_err(|error| unreachable(&error))?;
    Task::request("API tunnel", connection).spawn();
    let (parts, body) = request.into_parts();
    let mut headers = parts.headers;
    strip_hop_headers(&mut headers, upgrade);
    headers.insert(header::HOST, HeaderValue::from_str(host).map_err(Status::internal)?);
    let mut outgoing = Request::new(coracle_http::Body::new(body));
    *outgoing.method_mut() = parts.method;
    *outgoing.uri_mut() = path.parse().map_err(|error| Status::bad_request(format!("path {path:?}: {error}")))?;
    *outgoing.headers_mut() = headers;
    let mut response = sender.send_request(outgoing).await.map_err(|error| unreachable(&error))?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        if upgrade && response.status().as_u16() < 400 {
            // A redirect in particular would send clients, and their credentials, elsewhere.
            let code = response.status().as_u16();
            return Err(Status::unavailable(format!("invalid upgrade response: status code {code}")));
        }
        let mut reply = response.map(|body| body.map_err(BoxError::from).boxed_unsync());
        strip_hop_headers(reply.headers_mut(), false);
        let _ = reply.extensions_mut().insert(Proxied);
        return Ok(reply);
    }
    if !upgrade {
        return Err(unreachable(&"an upgrade that nobody asked for"));
    }
    // A client in this process has no connection, and takes the backend's from the response.
    let Some(client) = client else { return Ok(response.map(|_| coracle_client::full_body(bytes::Bytes::new()))) };
    let backend = hyper::upgrade::on(&mut response);
    let stopping = registry.stopping.clone();
    Task::request("API tunnel", async move {
        let (Ok(client), Ok(backend)) = tokio::join!(client, backend) else { return };
        let client = TokioIo::new(client);
        let backend = TokioIo::new(backend);
        let (backend, _work): (BoxIo, _) = match translation {
            Some(translation) => {
                let (adapted, work) = translation.adapt(backend);
                (adapted, Some(AbortOnDropHandle::new(Task::request("API tunnel", work).spawn())))
            }
            None => (Box::new(backend), None),
        };
        stopping.run_until_cancelled(splice(client, backend, is_websocket, HALF_CLOSE_TIMEOUT)).await;
    })
    .spawn();
    Ok(translated.unwrap_or_else(|| response.map(|_| coracle_client::full_body(bytes::Bytes::new()))))
}

/// Copies in both directions until both close, or until `half_close_timeout` after the first does: the other side may
/// never notice that its peer is gone.
async fn splice<C, B>(client: C, backend: B, is_websocket: bool, half_close_timeout: Duration)
where
    C: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let (from_client, to_client) = split(client);
    let (from_backend, to_backend) = split(backend);
    let upstream = Box::pin(copy_and_shutdown(from_client, to_backend, false));
    let downstream = Box::pin(copy_and_shutdown(from_backend, to_client, is_websocket));
    let _ = match select(upstream, downstream).await {
        Either::Left(((), downstream)) => tokio::time::timeout(half_close_timeout, downstream).await,
        Either::Right(((), upstream)) => tokio::time::timeout(half_close_timeout, upstream).await,
    };
}

async fn copy_and_shutdown<F: AsyncRead, T: AsyncWrite>(mut from: ReadHalf<F>, mut to: WriteHalf<T>, by_frames: bool) {
    // Either side may disconnect at any time.
    let _ = copy(&mut from, &mut to, by_frames).await;
    let _ = to.shutdown().await;
}

/// With `by_frames`, writes each WebSocket frame separately. The official Python client polls the socket before reading a
/// frame, and so misses one that shares a TLS record with the previous frame.
async fn copy<F: AsyncRead, T: AsyncWrite>(
    from: &mut ReadHalf<F>,
    to: &mut WriteHalf<T>,
    by_frames: bool,
) -> std::io::Result<()> {
    let mut frames = Frames::default();
    let mut buffer = Vec::with_capacity(FRAME_BUFFER_BYTES);
    loop {
        buffer.clear();
        from.read_buf(&mut buffer).await?;
        let mut bytes = buffer.as_slice();
        if bytes.is_empty() {
            return Ok(());
        }
        while !bytes.is_empty() {
            let (frame, rest) = bytes.split_at(if by_frames { frames.take(bytes) } else { bytes.len() });
            to.write_all(frame).await?;
            to.flush().await?;
            bytes = rest;
        }
    }
}

/// Finds WebSocket frame boundaries. Source: RFC 6455 section 5.2.
#[derive(Default)]
struct Frames {
    head: Vec<u8>,
    left: u64,
}

impl Frames {
    /// Returns how many of `bytes` belong to the current frame.
    fn take(&mut self, bytes: &[u8]) -> usize {
        let mut taken = 0;
        while self.left == 0 {
            let Some(byte) = bytes.get(taken) else { return taken };
            taken += 1;
            self.head.push(*byte);
            if let Some(length) = remaining_length(&self.head) {
                self.head.clear();
                self.left = length;
                if length == 0 {
                    return taken;
                }
            }
        }
        let rest = usize::try_from(self.left).unwrap_or(usize::MAX).min(bytes.len() - taken);
        self.left -= rest as u64;
        taken + rest
    }
}

/// Returns the length of the mask and payload, once `head` includes the length field.
fn remaining_length(head: &[u8]) -> Option<u64> {
    let second = *head.get(1)?;
    let length = match second & 0x7f {
        126 => u16::from_be_bytes(head.get(2..4)?.try_into().ok()?).into(),
        127 => u64::from_be_bytes(head.get(2..10)?.try_into().ok()?),
        short => short.into(),
    };
    Some(if second & 0x80 == 0 { length } else { length.saturating_add(4) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closes_a_half_closed_tunnel_after_the_timeout() {
        let (ours, client) = tokio::io::duplex(8);
        let (_silent, backend) = tokio::io::duplex(8);
        drop(ours);
        let spliced = splice(client, backend, false, Duration::ZERO);
        tokio::time::timeout(Duration::from_secs(10), spliced).await.expect("in time");
    }

    #[test]
    fn finds_frame_boundaries() {
        let frame = |head: &[u8], length: usize| [head, &vec![0xff; length]].concat();
        let frames = [
            frame(&[0x82, 1], 1),
            frame(&[0x89, 0], 0),
            frame(&[0x82, 126, 1, 0], 256),
            frame(&[0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0], 65_536),
            frame(&[0x82, 0x83], 7),
        ];
        let all = frames.concat();
        // Use chunks of various sizes, some of which end inside a header.
        for size in [1, 3, 250, all.len()] {
            let mut reader = Frames::default();
            let mut ends = Vec::new();
            let mut at = 0;
            for mut chunk in all.chunks(size) {
                while !chunk.is_empty() {
                    let taken = reader.take(chunk);
                    at += taken;
                    chunk = &chunk[taken..];
                    if reader.left == 0 && reader.head.is_empty() {
                        ends.push(at);
                    }
                }
            }
            let expected = frames.iter().scan(0, |sum, frame| {
                *sum += frame.len();
                Some(*sum)
            });
            assert_eq!(ends, expected.collect::<Vec<usize>>(), "chunks of {size}");
        }
    }

    #[test]
    fn strips_headers_named_by_connection() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("connection", "x-two"), ("connection", "Upgrade, X-One"), ("x-one", "1"), ("x-two", "2")]
        {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        headers.insert(header::UPGRADE, HeaderValue::from_static("echo"));
        strip_connection_options(&mut headers);
        assert!(wants_upgrade(&headers), "the second Connection header requests the upgrade");
        assert_eq!(headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(), ["connection", "upgrade"]);
    }
}
