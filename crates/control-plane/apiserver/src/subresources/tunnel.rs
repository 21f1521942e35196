//! Passing a request on to a kubelet or a pod over a stream, upgrades included: after a 101 both sides are tied together.

use std::time::Duration;

use coracle_api_meta::Status;
use coracle_client::{Body, BoxError};
use coracle_streams::{BoxIo, Translation};
use futures::future::{Either, select};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, copy, split};
use tokio_util::task::AbortOnDropHandle;

use crate::config::ByteStream;
use crate::http::Reply;
use crate::http::pipeline::Foreign;
use crate::server::Server;

/// Headers of one hop, which are not passed on. Source: RFC 9110 section 7.6.1.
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
/// When one side has no more to say, the other has so long for its last words.
const FAREWELL_TIME_MAX: Duration = Duration::from_secs(10);
const FRAMES_BYTES: usize = 32 << 10;

pub(crate) fn wants_upgrade(headers: &HeaderMap) -> bool {
    let mut connection = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    headers.contains_key(header::UPGRADE) && connection.any(|value| value.to_ascii_lowercase().contains("upgrade"))
}

/// Removes what the client meant for this server alone. Before anything is said of the user, as that could be named too.
fn drop_named_by_connection(headers: &mut HeaderMap) {
    let named = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named: Vec<String> = named.flat_map(|names| names.split(',')).map(|name| name.trim().to_lowercase()).collect();
    for name in named.iter().filter(|name| *name != "upgrade") {
        headers.remove(name.as_str());
    }
}

pub(crate) fn clean(headers: &mut HeaderMap, keep_upgrade: bool) {
    for name in HOP_BY_HOP {
        if keep_upgrade && matches!(name, "connection" | "upgrade") {
            continue;
        }
        headers.remove(name);
    }
    headers.remove(header::AUTHORIZATION);
    let secret: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    for name in secret {
        headers.remove(name);
    }
}

/// Removes what a client says of itself as a proxy in front would.
pub(crate) fn forget_user(headers: &mut HeaderMap) {
    drop_named_by_connection(headers);
    let said: Vec<HeaderName> = headers.keys().filter(|name| name.as_str().starts_with("x-remote-")).cloned().collect();
    for name in said {
        headers.remove(name);
    }
}

/// Puts the caller's address behind those that are said to have come before. Source: `httputil.ReverseProxy`.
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

/// Sends `request` over `stream` with `path` as its target, and gives back the answer. A [`Translation`] among the request's
/// extensions is carried out.
pub(crate) async fn forward(
    server: &std::sync::Arc<Server>,
    stream: Box<dyn ByteStream>,
    host: &str,
    path: &str,
    mut request: Request<Body>,
) -> Result<Reply, Status> {
    let upgrade = wants_upgrade(request.headers());
    let protocol = request.headers().get(header::UPGRADE);
    let is_websocket = protocol.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let client = upgrade.then(|| hyper::upgrade::on(&mut request));
    let translation = request.extensions_mut().remove::<Translation>();
    let translated = translation.map(|translation| translation.rewrite(request.headers_mut())).transpose();
    let translated: Option<Reply> = translated.map_err(|error| Status::bad_request(error.to_string()))?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|error| unreachable(&error))?;
    tokio::spawn(connection.with_upgrades());
    let (parts, body) = request.into_parts();
    let mut headers = parts.headers;
    clean(&mut headers, upgrade);
    headers.insert(header::HOST, HeaderValue::from_str(host).map_err(Status::internal)?);
    let mut outgoing = Request::new(SyncBody::new(body));
    *outgoing.method_mut() = parts.method;
    *outgoing.uri_mut() = path.parse().map_err(|error| Status::bad_request(format!("path {path:?}: {error}")))?;
    *outgoing.headers_mut() = headers;
    let mut answer = sender.send_request(outgoing).await.map_err(|error| unreachable(&error))?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        if upgrade && answer.status().as_u16() < 400 {
            // A redirect above all would lead clients away, with their credentials.
            let code = answer.status().as_u16();
            return Err(Status::unavailable(format!("invalid upgrade response: status code {code}")));
        }
        let mut reply = answer.map(|body| body.map_err(BoxError::from).boxed_unsync());
        clean(reply.headers_mut(), false);
        let _ = reply.extensions_mut().insert(Foreign);
        return Ok(reply);
    }
    let Some(client) = client else { return Err(unreachable(&"an upgrade that nobody asked for")) };
    let backend = hyper::upgrade::on(&mut answer);
    let stopping = server.stopping().clone();
    tokio::spawn(async move {
        let (Ok(client), Ok(backend)) = tokio::join!(client, backend) else { return };
        let (client, backend) = (TokioIo::new(client), TokioIo::new(backend));
        let (backend, _work): (BoxIo, _) = match translation {
            Some(translation) => {
                let (adapted, work) = translation.adapt(backend);
                (adapted, Some(AbortOnDropHandle::new(tokio::spawn(work))))
            }
            None => (Box::new(backend), None),
        };
        stopping.run_until_cancelled(tie(client, backend, is_websocket, FAREWELL_TIME_MAX)).await;
    });
    Ok(translated.unwrap_or_else(|| answer.map(|_| coracle_client::full_body(bytes::Bytes::new()))))
}

/// Hands on what each side says, until both have ended or one has and the other does not: it may never notice that nobody
/// listens any more.
async fn tie<C, B>(client: C, backend: B, is_websocket: bool, farewell_max: Duration)
where
    C: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let ((from_client, to_client), (from_backend, to_backend)) = (split(client), split(backend));
    let there = Box::pin(hand_on(from_client, to_backend, false));
    let back = Box::pin(hand_on(from_backend, to_client, is_websocket));
    let _ = match select(there, back).await {
        Either::Left(((), back)) => tokio::time::timeout(farewell_max, back).await,
        Either::Right(((), there)) => tokio::time::timeout(farewell_max, there).await,
    };
}

async fn hand_on<F: AsyncRead, T: AsyncWrite>(mut from: ReadHalf<F>, mut to: WriteHalf<T>, by_frames: bool) {
    // Either side may go at any time.
    if by_frames {
        let _ = copy_frames(&mut from, &mut to).await;
    } else {
        let _ = copy(&mut from, &mut to).await;
    }
    let _ = to.shutdown().await;
}

/// Writes each frame by itself. The official Python client waits for the socket before it reads one, and does not see a
/// frame that came in the same TLS record as the one before.
async fn copy_frames<F: AsyncRead, T: AsyncWrite>(
    from: &mut ReadHalf<F>,
    to: &mut WriteHalf<T>,
) -> std::io::Result<()> {
    let (mut frames, mut buffer) = (Frames::default(), vec![0; FRAMES_BYTES]);
    loop {
        let count = from.read(&mut buffer).await?;
        let mut bytes = buffer.get(..count).unwrap_or_default();
        if bytes.is_empty() {
            return Ok(());
        }
        while !bytes.is_empty() {
            let (frame, rest) = bytes.split_at(frames.take(bytes));
            to.write_all(frame).await?;
            to.flush().await?;
            bytes = rest;
        }
    }
}

/// Finds where frames of a WebSocket end. Source: RFC 6455 section 5.2.
#[derive(Default)]
struct Frames {
    head: Vec<u8>,
    left: u64,
}

impl Frames {
    /// How many of the bytes belong to the frame that is under way or begins.
    fn take(&mut self, bytes: &[u8]) -> usize {
        let mut taken = 0;
        while self.left == 0 {
            let Some(byte) = bytes.get(taken) else { return taken };
            taken += 1;
            self.head.push(*byte);
            if let Some(length) = length_behind(&self.head) {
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

/// Bytes of the mask and of what a frame says, once its head is there.
fn length_behind(head: &[u8]) -> Option<u64> {
    let second = *head.get(1)?;
    let length = match second & 0x7f {
        126 => u16::from_be_bytes(head.get(2..4)?.try_into().ok()?).into(),
        127 => u64::from_be_bytes(head.get(2..10)?.try_into().ok()?),
        short => short.into(),
    };
    Some(if second & 0x80 == 0 { length } else { length.saturating_add(4) })
}

/// A body that can be handed to a connection, which wants nothing shared.
type SyncBody = http_body_util::combinators::UnsyncBoxBody<bytes::Bytes, BoxError>;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_hears_nobody_any_more_is_let_go() {
        let ((ours, client), (_silent, backend)) = (tokio::io::duplex(8), tokio::io::duplex(8));
        drop(ours);
        let tied = tie(client, backend, false, Duration::ZERO);
        tokio::time::timeout(Duration::from_secs(10), tied).await.expect("an end");
    }

    #[test]
    fn frames_end_where_their_heads_say() {
        let frame = |head: &[u8], length: usize| [head, &vec![0xff; length]].concat();
        let frames = [
            frame(&[0x82, 1], 1),
            frame(&[0x89, 0], 0),
            frame(&[0x82, 126, 1, 0], 256),
            frame(&[0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0], 65_536),
            frame(&[0x82, 0x83], 7),
        ];
        let all = frames.concat();
        // In pieces of all sizes, some of which end inside a head.
        for size in [1, 3, 250, all.len()] {
            let (mut reader, mut ends, mut at) = (Frames::default(), Vec::new(), 0);
            for mut piece in all.chunks(size) {
                while !piece.is_empty() {
                    let taken = reader.take(piece);
                    at += taken;
                    piece = &piece[taken..];
                    if reader.left == 0 && reader.head.is_empty() {
                        ends.push(at);
                    }
                }
            }
            let wanted = frames.iter().scan(0, |sum, frame| {
                *sum += frame.len();
                Some(*sum)
            });
            assert_eq!(ends, wanted.collect::<Vec<usize>>(), "pieces of {size}");
        }
    }

    #[test]
    fn what_connection_names_goes_no_further() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("connection", "x-two"), ("connection", "Upgrade, X-One"), ("x-one", "1"), ("x-two", "2")]
        {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        headers.insert(header::UPGRADE, HeaderValue::from_static("echo"));
        drop_named_by_connection(&mut headers);
        assert!(wants_upgrade(&headers), "the second header says so");
        assert_eq!(headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(), ["connection", "upgrade"]);
    }
}
