//! One TLS connection: HTTP/1.1 or HTTP/2 as the handshake settled, bounded in what it may hold and for how long.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::Body;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::coalesce::coalescing;
use crate::driven::{Begun, Driven};
use crate::http::authn::{GoAway, Peer, PeerAddress};
use crate::http::{body, pipeline, reply};
use crate::lanes::{self, Place};
use crate::server::Server;

const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);
/// All headers of a request over HTTP/2. A path of more bytes cannot be read, and clients would ask again for ever; of this limit
/// they are told. Each stream may hold so much before anybody knows who asks: with upstream's 1 MiB, 100 MiB a connection.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// What is read of a request's head over HTTP/1.1.
const HEAD_BYTES_MAX: usize = 1024 * 1024;
const HEADERS_MAX: usize = 1000;
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Who is silent for so long is asked whether he is there. Source: `secure_serving.go`, `defaultKeepAlivePeriod`.
const SILENCE_TIME_MAX: Duration = Duration::from_secs(3 * 60);
/// Until he is asked again.
const SILENCE_INTERVAL: Duration = Duration::from_secs(15);
/// Streams that a client opened and gave up before they were looked at, for each that it may have open: who gives up all its
/// requests at once keeps the connection. More are an attack (CVE-2023-44487).
const RESET_STREAMS_RATIO: usize = 2;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 24;

/// What happens on a connection.
struct Activity {
    place: Place,
    running: AtomicUsize,
    /// A request was read.
    begun: AtomicBool,
    since: Mutex<Instant>,
    /// The client shall connect again.
    go_away: Arc<Notify>,
}

/// A request while its answer goes on.
struct Running(Arc<Activity>);

impl Activity {
    fn new(place: Place) -> Arc<Self> {
        Arc::new(Self {
            place,
            running: AtomicUsize::new(0),
            begun: AtomicBool::new(false),
            since: Mutex::new(Instant::now()),
            go_away: Arc::default(),
        })
    }

    fn enter(self: &Arc<Self>) -> Running {
        self.place.begin_request();
        self.running.fetch_add(1, Ordering::Relaxed);
        self.begun.store(true, Ordering::Relaxed);
        Running(Arc::clone(self))
    }

    fn is_idle(&self) -> bool {
        self.running.load(Ordering::Relaxed) == 0
    }

    fn since(&self) -> Instant {
        *self.since.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.place.end_request();
        if self.0.running.fetch_sub(1, Ordering::Relaxed) == 1 {
            *self.0.since.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
    }
}

fn builder(server: &Server, is_h2: bool, begun: Begun) -> Builder<Begun> {
    let options = &server.config.options;
    let builder = Builder::new(begun);
    // Not found out from the first bytes, for which there is no time limit.
    let mut builder = if is_h2 { builder.http2_only() } else { builder.http1_only() };
    builder
        .http1()
        .timer(TokioTimer::new())
        // Counted from the last answer on.
        .header_read_timeout(options.header_timeout.max(options.idle_timeout))
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(options.http2_max_streams_per_connection)
        .max_pending_accept_reset_streams(RESET_STREAMS_RATIO * options.http2_max_streams_per_connection as usize)
        .max_header_list_size(HEADER_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    builder
}

/// Lets connections end whose other side went without a word, also those that carry something else than HTTP by then. The
/// kernel hands this on to what is accepted.
pub(crate) fn notice_silence(listener: &TcpListener) -> std::io::Result<()> {
    use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl};
    set_tcp_keepidle(listener, SILENCE_TIME_MAX)?;
    set_tcp_keepintvl(listener, SILENCE_INTERVAL)?;
    set_socket_keepalive(listener, true)?;
    Ok(())
}

/// Answers who speaks HTTP without TLS, and says whether it was so. Source: `tlsRecordHeaderLooksLikeHTTP` of Go's `net/http`.
async fn turn_away_http(stream: &mut TcpStream) -> bool {
    const ANSWER: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
    let mut first = [0; 1];
    if !matches!(stream.peek(&mut first).await, Ok(1)) || !first[0].is_ascii_uppercase() {
        return false;
    }
    if stream.write_all(ANSWER).await.is_ok() && stream.shutdown().await.is_ok() {
        // What is closed with unread bytes loses the answer.
        let _ = tokio::io::copy(&mut stream.take(HEAD_BYTES_MAX as u64), &mut tokio::io::sink()).await;
    }
    true
}

pub(crate) async fn serve(
    server: Arc<Server>,
    acceptor: TlsAcceptor,
    stream: TcpStream,
    address: PeerAddress,
    lane: Place,
    place: OwnedSemaphorePermit,
) {
    let _ = stream.set_nodelay(true);
    let mut stream = stream;
    if tokio::time::timeout(HANDSHAKE_TIME_MAX, turn_away_http(&mut stream)).await != Ok(false) {
        server.metrics.handshake_errors.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let handshake = tokio::time::timeout(HANDSHAKE_TIME_MAX, acceptor.accept(stream)).await;
    let Ok(Ok(stream)) = handshake else {
        server.metrics.handshake_errors.fetch_add(1, Ordering::Relaxed);
        return;
    };
    let tls = stream.get_ref().1;
    let is_h2 = tls.alpn_protocol() == Some(b"h2");
    let peer = server.tls.peer(tls.peer_certificates().unwrap_or_default());
    if let Some(expires) = peer.expires.filter(|_| peer.user.is_some()) {
        server.metrics.shown_certificate(expires);
    }
    let activity = Activity::new(lane);
    let (own, noted) = (Arc::clone(&server), Arc::clone(&activity));
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let running = noted.enter();
        if request.method() != Method::GET {
            lanes::announce_write();
        }
        let (server, peer) = (Arc::clone(&own), peer.clone());
        // Boxed, as what drives it moves it several times, and it is large.
        Box::pin(async move { Ok::<_, Infallible>(answer(&server, request, peer, address, running).await) })
    });
    let begun = Begun::default();
    let builder = builder(&server, is_h2, begun.clone());
    let (stream, waiting) = coalescing(stream, is_h2, Some(place));
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    let mut connection = Driven::new(Box::pin(connection), begun, waiting);
    let options = &server.config.options;
    // Told to end, and told again when that did not help.
    let mut told = false;
    loop {
        let begun = activity.begun.load(Ordering::Relaxed);
        let patience = if begun { options.idle_timeout } else { options.header_timeout };
        let wake = if activity.is_idle() { activity.since() + patience } else { Instant::now() + patience };
        tokio::select! {
            _ = &mut connection => return,
            () = server.stopping().cancelled() => break,
            () = activity.go_away.notified(), if !told => {
                told = true;
                connection.inner().graceful_shutdown();
            }
            () = tokio::time::sleep_until(wake) => {
                let begun_since = activity.begun.load(Ordering::Relaxed) != begun;
                if begun_since || !activity.is_idle() || activity.since().elapsed() < patience {
                    continue;
                }
                if told || !begun {
                    return;
                }
                told = true;
                *activity.since.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
                connection.inner().graceful_shutdown();
            }
        }
    }
    connection.inner().graceful_shutdown();
    let _ = connection.await;
}

async fn answer(
    server: &Arc<Server>,
    request: Request<Incoming>,
    peer: Peer,
    address: PeerAddress,
    running: Running,
) -> Response<Body> {
    let chance = server.config.options.goaway_chance;
    if chance > 0.0 && request.version() == Version::HTTP_2 && rand::random::<f64>() < chance {
        running.0.go_away.notify_one();
    }
    if request.version() == Version::HTTP_11 && !request.headers().contains_key(header::HOST) {
        // RFC 9112, section 3.2; in Go's words.
        return reply::text(StatusCode::BAD_REQUEST, "400 Bad Request: missing required Host header");
    }
    let expected = request.headers().get(header::EXPECT).filter(|_| request.version() <= Version::HTTP_11);
    if expected.is_some_and(|value| !value.is_empty() && !value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        // RFC 9110, section 10.1.1.
        let mut answer = reply::text(StatusCode::EXPECTATION_FAILED, "");
        answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        return answer;
    }
    let is_head = request.method() == Method::HEAD;
    let (mut request, rest) = body::lend(request);
    request.extensions_mut().insert(peer);
    request.extensions_mut().insert(address);
    if request.version() == Version::HTTP_2 {
        request.extensions_mut().insert(GoAway(Arc::clone(&running.0.go_away)));
    }
    let mut answer = server.handle(request).await;
    if let Some(Ok(rest)) = rest.map(|mut rest| rest.try_recv()) {
        Box::pin(body::drain(rest)).await;
    }
    if is_head {
        // RFC 9110, section 9.3.2. HTTP/2 sends whatever body there is.
        let length = http_body::Body::size_hint(answer.body()).exact();
        let length = length.filter(|length| *length > 0).map(HeaderValue::from);
        length.map(|length| answer.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length));
        return answer.map(|_| coracle_client::full_body(Bytes::new()));
    }
    if pipeline::is_made(&answer) {
        return answer;
    }
    answer.map(|body| {
        // Unlike `map_frame`, this keeps the length.
        let body = body.map_err(move |error| {
            let _ = &running;
            error
        });
        body.boxed_unsync()
    })
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt::{socket_keepalive, tcp_keepidle};

    use super::*;

    #[tokio::test]
    async fn accepted_connections_notice_silence() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        notice_silence(&listener).expect("set");
        let _client = TcpStream::connect(listener.local_addr().expect("address")).await.expect("connected");
        let (stream, _) = listener.accept().await.expect("accepted");
        assert_eq!((socket_keepalive(&stream), tcp_keepidle(&stream)), (Ok(true), Ok(SILENCE_TIME_MAX)));
    }
}
