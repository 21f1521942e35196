//! Serves one TLS connection with HTTP/1.1 or HTTP/2, as negotiated by ALPN, under size and time limits.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::Body;
use coracle_fair_share::Busy;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use super::driver::{ConnectionDriver, RequestExecutor};
use super::server::Server;
use crate::authn::{GoAway, Peer, PeerAddress};
use crate::coalesce::coalescing;
use crate::io_threads::{self, ThreadAssignment};
use crate::request::pools::{Connection, Revocable};
use crate::request::{body, reply};

const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);
/// Limit on the header list of an HTTP/2 request. A longer path cannot be parsed and clients would retry forever,
/// whereas this limit is advertised to them. Each stream can hold this much before authentication: upstream's 1 MiB
/// would allow 100 MiB per connection.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// Limit on the head of an HTTP/1.1 request.
const HEAD_BYTES_MAX: usize = 1024 * 1024;
/// A proxy sends one header for each group of the user that it impersonates. Upstream has the same limit.
const HEADERS_MAX: usize = 16_384;
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Idle time before a TCP keep-alive probe. Source: `secure_serving.go`, `defaultKeepAlivePeriod`.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(3 * 60);
/// Time between keep-alive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Streams that a client may reset before they are accepted, as a multiple of its concurrent stream limit. A client
/// that cancels all its requests at once keeps its connection; more is a rapid reset attack (CVE-2023-44487).
const RESET_STREAMS_RATIO: usize = 2;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 24;

/// Tracks the requests on a connection.
struct Activity {
    thread: ThreadAssignment,
    place: Arc<Connection>,
    running: AtomicUsize,
    /// Whether any request has arrived.
    begun: AtomicBool,
    idle_since: Mutex<Instant>,
    /// Triggers a graceful shutdown, so that the client reconnects.
    go_away: Arc<Notify>,
}

/// Counts a request as active until its response is complete.
struct ActiveRequest {
    activity: Arc<Activity>,
    _busy: Busy,
}

impl Activity {
    fn new(thread: ThreadAssignment, place: Arc<Connection>) -> Arc<Self> {
        Arc::new(Self {
            thread,
            place,
            running: AtomicUsize::new(0),
            begun: AtomicBool::new(false),
            idle_since: Mutex::new(Instant::now()),
            go_away: Arc::default(),
        })
    }

    fn enter(self: &Arc<Self>) -> ActiveRequest {
        self.thread.begin_request();
        self.running.fetch_add(1, Ordering::Relaxed);
        self.begun.store(true, Ordering::Relaxed);
        ActiveRequest { activity: Arc::clone(self), _busy: self.place.activity.busy() }
    }

    fn is_idle(&self) -> bool {
        self.running.load(Ordering::Relaxed) == 0
    }

    fn idle_since(&self) -> Instant {
        *self.idle_since.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.activity.thread.end_request();
        if self.activity.running.fetch_sub(1, Ordering::Relaxed) == 1 {
            *self.activity.idle_since.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
    }
}

fn builder(server: &Server, is_h2: bool, executor: RequestExecutor) -> Builder<RequestExecutor> {
    let options = &server.config.options;
    let builder = Builder::new(executor);
    // Do not detect the protocol from the first bytes: that read has no timeout.
    let mut builder = if is_h2 { builder.http2_only() } else { builder.http1_only() };
    builder
        .http1()
        .timer(TokioTimer::new())
        // The timer starts at the end of the previous response.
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

/// Enables TCP keep-alive, so that connections to dead peers end, upgraded ones included. Accepted sockets inherit the
/// options.
pub(crate) fn enable_keepalive(listener: &TcpListener) -> std::io::Result<()> {
    use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl};
    set_tcp_keepidle(listener, KEEPALIVE_IDLE)?;
    set_tcp_keepintvl(listener, KEEPALIVE_INTERVAL)?;
    set_socket_keepalive(listener, true)?;
    Ok(())
}

/// Sends a 400 to a client that speaks plain HTTP, and returns whether it did.
/// Source: `tlsRecordHeaderLooksLikeHTTP` of Go's `net/http`.
async fn reject_plain_http(stream: &mut TcpStream) -> bool {
    const RESPONSE: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
    let mut first = [0; 1];
    if !matches!(stream.peek(&mut first).await, Ok(1)) || !first[0].is_ascii_uppercase() {
        return false;
    }
    if stream.write_all(RESPONSE).await.is_ok() && stream.shutdown().await.is_ok() {
        // Closing with unread bytes resets the connection and discards the response.
        let _ = tokio::io::copy(&mut stream.take(HEAD_BYTES_MAX as u64), &mut tokio::io::sink()).await;
    }
    true
}

/// Performs the TLS handshake and serves requests until the connection or the server ends.
pub(crate) async fn serve(
    server: Arc<Server>,
    acceptor: TlsAcceptor,
    stream: TcpStream,
    address: PeerAddress,
    thread: ThreadAssignment,
    place: Arc<Connection>,
) {
    let _ = stream.set_nodelay(true);
    let mut stream = stream;
    if tokio::time::timeout(HANDSHAKE_TIME_MAX, reject_plain_http(&mut stream)).await != Ok(false) {
        server.metrics.handshake_errors.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let handshake = tokio::time::timeout(HANDSHAKE_TIME_MAX, acceptor.accept(Revocable::new(stream, &place))).await;
    let Ok(Ok(stream)) = handshake else {
        server.metrics.handshake_errors.fetch_add(1, Ordering::Relaxed);
        return;
    };
    let tls = stream.get_ref().1;
    let is_h2 = tls.alpn_protocol() == Some(b"h2");
    let (peer, sessions) = server.tls.peer(tls.peer_certificates().unwrap_or_default(), address.0);
    let activity = Activity::new(thread, place);
    let service_server = Arc::clone(&server);
    let service_activity = Arc::clone(&activity);
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let running = service_activity.enter();
        if request.method() != Method::GET {
            io_threads::announce_write();
        }
        let is_revoked = sessions.iter().any(super::client_cas::Session::is_revoked);
        let peer = if is_revoked { Peer { is_untrusted: true, ..Peer::default() } } else { peer.clone() };
        let server = Arc::clone(&service_server);
        if let Some(expires) = peer.expires {
            server.metrics.record_client_certificate(expires);
        }
        // Boxed, because the future is large and is moved several times.
        Box::pin(async move { Ok::<_, Infallible>(handle_request(&server, request, peer, address, running).await) })
    });
    let started = RequestExecutor::default();
    let builder = builder(&server, is_h2, started.clone());
    let (stream, flusher) = coalescing(stream, is_h2);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    let mut connection = ConnectionDriver::new(Box::pin(connection), started, flusher);
    let options = &server.config.options;
    // A connection that stays idle after a graceful shutdown is dropped.
    let mut shutdown_started = false;
    loop {
        let started = activity.begun.load(Ordering::Relaxed);
        let timeout = if started { options.idle_timeout } else { options.header_timeout };
        let deadline = if activity.is_idle() { activity.idle_since() + timeout } else { Instant::now() + timeout };
        tokio::select! {
            _ = &mut connection => return,
            () = server.stopping.cancelled() => break,
            () = activity.go_away.notified(), if !shutdown_started => {
                shutdown_started = true;
                connection.inner().graceful_shutdown();
            }
            () = tokio::time::sleep_until(deadline) => {
                let got_first_request = activity.begun.load(Ordering::Relaxed) != started;
                if got_first_request || !activity.is_idle() || activity.idle_since().elapsed() < timeout {
                    continue;
                }
                if shutdown_started || !started {
                    return;
                }
                shutdown_started = true;
                *activity.idle_since.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
                connection.inner().graceful_shutdown();
            }
        }
    }
    connection.inner().graceful_shutdown();
    let _ = connection.await;
}

async fn handle_request(
    server: &Arc<Server>,
    request: Request<Incoming>,
    peer: Peer,
    address: PeerAddress,
    running: ActiveRequest,
) -> Response<Body> {
    let chance = server.config.options.goaway_chance;
    if chance > 0.0 && request.version() == Version::HTTP_2 && rand::random::<f64>() < chance {
        running.activity.go_away.notify_one();
    }
    if request.version() == Version::HTTP_11 && !request.headers().contains_key(header::HOST) {
        // RFC 9112, section 3.2, with Go's message.
        return reply::text(StatusCode::BAD_REQUEST, "400 Bad Request: missing required Host header");
    }
    let expected = request.headers().get(header::EXPECT).filter(|_| request.version() <= Version::HTTP_11);
    if expected.is_some_and(|value| !value.is_empty() && !value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        // RFC 9110, section 10.1.1.
        let mut response = reply::text(StatusCode::EXPECTATION_FAILED, "");
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        return response;
    }
    let is_head = request.method() == Method::HEAD;
    let (mut request, unread) = body::reclaimable(request);
    request.extensions_mut().insert(peer);
    request.extensions_mut().insert(address);
    request.extensions_mut().insert(Arc::clone(&running.activity.place));
    if request.version() == Version::HTTP_2 {
        request.extensions_mut().insert(GoAway(Arc::clone(&running.activity.go_away)));
    }
    let mut response = server.handle(request).await;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        running.activity.place.set_upgraded();
    }
    if let Some(Ok(unread)) = unread.map(|mut unread| unread.try_recv()) {
        Box::pin(body::drain(unread)).await;
    }
    if is_head {
        // RFC 9110, section 9.3.2. The HTTP/2 server would send any body it is given.
        let length = http_body::Body::size_hint(response.body()).exact();
        let length = length.filter(|length| *length > 0).map(HeaderValue::from);
        length.map(|length| response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length));
        return response.map(|_| coracle_client::full_body(Bytes::new()));
    }
    if reply::is_buffered(&response) {
        return response;
    }
    response.map(|body| {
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
    async fn accepted_connections_inherit_keepalive() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        enable_keepalive(&listener).expect("set");
        let _client = TcpStream::connect(listener.local_addr().expect("address")).await.expect("connected");
        let (stream, _) = listener.accept().await.expect("accepted");
        assert_eq!((socket_keepalive(&stream), tcp_keepidle(&stream)), (Ok(true), Ok(KEEPALIVE_IDLE)));
    }
}
