//! The transport to servers in other processes: connection pooling, failover and detection of dead connections.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_tasks::Task;
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::net::sockopt;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::servers::Server;
use crate::tls::ReloadingTls;
use crate::{Body, BoxError, ByteStream, ClientConfig, Transport, TransportError};

/// Maximum concurrent requests per connection; the usual server limit.
const STREAMS_PER_CONNECTION_MAX: usize = 100;
/// Maximum attempts per request when the server keeps closing connections.
const ATTEMPTS_MAX: usize = 6;
/// Short, because the kernel retransmits a SYN ever more rarely, which would delay the recovery from a partition.
const DIAL_TIME_MAX: Duration = Duration::from_secs(10);
/// Applies when there is another server to try.
const FAILOVER_DIAL_TIME_MAX: Duration = Duration::from_secs(3);
/// Source: `client-go/transport/cache.go`.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);
/// Idle time before a keep-alive ping.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Source: `apimachinery/pkg/util/net/http.go`.
const PING_TIME_MAX: Duration = Duration::from_secs(15);
/// Unanswered TCP keep-alive probes that end a connection. HTTP/1.1 has no pings.
const TCP_PROBES_MAX: u32 = 3;
/// Time for requests to finish on a connection that was replaced. Watches are then interrupted and resume on a new one.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);

type H1 = coracle_http::Sender;
type H2 = hyper::client::conn::http2::SendRequest<Full<Bytes>>;

/// HTTP/2 over TLS, using as few connections as needed and reconnecting on failure. Upgrades and plain HTTP use
/// HTTP/1.1.
///
/// It stays with one server until that fails, and then tries the others of [`ClientConfig::fallback_servers`] in turn.
pub struct HttpTransport {
    config: ClientConfig,
    server: Server,
    tls: Mutex<Option<ReloadingTls>>,
    handshake_time_max: Duration,
    ping_interval: Duration,
    ping_time_max: Duration,
    /// Index of the server to try first.
    preferred: AtomicUsize,
    fail_over_requested: AtomicBool,
    /// Held while connecting, so that concurrent requests share the new connection.
    pool: tokio::sync::Mutex<ConnectionPool>,
}

#[derive(Default)]
struct ConnectionPool {
    connections: Vec<Shared>,
    /// When and why the last attempt to connect failed.
    failure: Option<(Instant, TransportError)>,
}

/// A shared connection. Each in-flight request holds a clone of `running`.
#[derive(Clone)]
struct Shared {
    sender: H2,
    server: Server,
    running: Arc<()>,
    scope: Scope,
}

impl Shared {
    fn has_room(&self) -> bool {
        Arc::strong_count(&self.running) <= STREAMS_PER_CONNECTION_MAX
    }

    fn drain(&self) {
        let token = self.scope.0.clone();
        Task::request("API client connection", async move {
            tokio::time::sleep(DRAIN_TIME_MAX).await;
            token.cancel();
        })
        .spawn();
    }
}

/// Runs the tasks of one connection. Cancelling the token closes the connection.
#[derive(Clone, Default)]
struct Scope(CancellationToken);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Scope {
    fn execute(&self, task: F) {
        Task::request("API client connection", self.0.clone().run_until_cancelled_owned(task)).spawn();
    }
}

enum Io {
    Plain(Box<dyn ByteStream>),
    Tls(Box<tokio_rustls::client::TlsStream<Box<dyn ByteStream>>>),
}

enum Connection {
    H1(H1, Server),
    H2(Shared),
}

impl HttpTransport {
    /// Fails if the server's URL, a certificate or the key is invalid. Connects at the first request.
    pub fn new(config: ClientConfig) -> crate::Result<Self> {
        let server = Server::parse(&config.server)?;
        let tls = server.is_secure.then(|| ReloadingTls::new(&config)).transpose()?;
        Ok(Self {
            config,
            server,
            tls: Mutex::new(tls),
            handshake_time_max: HANDSHAKE_TIME_MAX,
            ping_interval: PING_INTERVAL,
            ping_time_max: PING_TIME_MAX,
            preferred: AtomicUsize::new(0),
            fail_over_requested: AtomicBool::new(false),
            pool: tokio::sync::Mutex::default(),
        })
    }

    /// Uses a custom verifier for the server certificate.
    #[must_use]
    pub fn with_verifier(self, verifier: Arc<dyn rustls::client::danger::ServerCertVerifier>) -> Self {
        if let Some(tls) = self.tls().as_mut() {
            tls.set_verifier(verifier);
        }
        self
    }

    fn tls(&self) -> MutexGuard<'_, Option<ReloadingTls>> {
        self.tls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects to the first server that responds. The error is that of the last one.
    async fn connect(&self, alpn: &[&[u8]]) -> Result<(Io, Server), TransportError> {
        let servers = match self.server.is_secure {
            true => self.config.fallback_servers.after(&self.server),
            false => vec![self.server.clone()],
        };
        let dial_time_max = if servers.len() > 1 { FAILOVER_DIAL_TIME_MAX } else { DIAL_TIME_MAX };
        let mut remaining = servers.len();
        loop {
            // Advanced beforehand, so that a caller who gives up waiting does not start with the same server again.
            let index = self.preferred.fetch_add(1, Ordering::Relaxed) % servers.len();
            let server = &servers[index];
            remaining -= 1;
            match self.connect_to(server, alpn, dial_time_max).await {
                Ok(io) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok((io, server.clone()));
                }
                Err(error) if remaining == 0 => return Err(error),
                Err(error) => tracing::debug!(%error, "trying the next API server"),
            }
        }
    }

    /// Makes the next connection start with the server after this one. A server that has lost etcd closes its connections.
    fn avoid(&self, server: &Server) {
        let servers = self.config.fallback_servers.after(&self.server);
        let index = self.preferred.load(Ordering::Relaxed) % servers.len();
        if servers[index] == *server {
            self.preferred.store(index + 1, Ordering::Relaxed);
        }
    }

    async fn connect_to(&self, server: &Server, alpn: &[&[u8]], dial_time_max: Duration) -> Result<Io, TransportError> {
        let dialed = match &self.config.dialer {
            Some(dialer) => dialer.dial(&server.host, server.port).await.map_err(BoxError::from),
            None => dial(server, dial_time_max).await,
        };
        let tcp = dialed.map_err(|error| TransportError::new(format!("connect to {}", server.authority), error))?;
        let tls = self.tls().as_ref().map(ReloadingTls::current);
        let Some(mut tls) = tls else { return Ok(Io::Plain(tcp)) };
        tls.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        let name = self.config.tls_server_name.as_deref().unwrap_or(&server.host);
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| TransportError::new(format!("server name {name:?} is not valid"), error))?;
        let handshake = tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, tcp);
        let failed = |error: BoxError| TransportError::new(format!("TLS with {}", server.authority), error);
        // Bounded, because other requests are waiting for this connection.
        let stream = tokio::time::timeout(self.handshake_time_max, handshake)
            .await
            .map_err(|elapsed| failed(elapsed.into()))?
            .map_err(|error| failed(error.into()))?;
        Ok(Io::Tls(Box::new(stream)))
    }

    fn prepare(
        &self,
        request: Request<Bytes>,
        server: &Server,
        h2: bool,
    ) -> Result<Request<Full<Bytes>>, TransportError> {
        let (mut parts, body) = request.into_parts();
        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        if h2 {
            parts.uri = format!("https://{}{path}", server.authority)
                .parse()
                .map_err(|error| TransportError::new(format!("path {path:?}"), BoxError::from(error)))?;
        } else if let Ok(host) = HeaderValue::from_str(&server.authority) {
            parts.headers.insert(header::HOST, host);
        }
        parts.headers.extend(self.config.headers.clone());
        if let Some(token) = &self.config.bearer_token() {
            parts.headers.insert(header::AUTHORIZATION, bearer(token)?);
        }
        Ok(Request::from_parts(parts, Full::new(body)))
    }

    /// Removes connections that are closed, use an old certificate, or lead to a server that failed or was removed.
    fn prune(&self, connections: &mut Vec<Shared>) {
        let rotated = self.tls().as_mut().is_some_and(ReloadingTls::reload);
        let failed = self.fail_over_requested.swap(false, Ordering::Relaxed);
        connections.retain(|connection| !connection.sender.is_closed());
        if failed && !connections.is_empty() {
            self.preferred.fetch_add(1, Ordering::Relaxed);
        }
        connections.retain(|connection| {
            let is_listed =
                connection.server == self.server || self.config.fallback_servers.contains(&connection.server);
            let keep = is_listed && !rotated && !failed;
            if !keep {
                connection.drain();
            }
            keep
        });
    }

    /// Returns a shared HTTP/2 connection, or a new HTTP/1.1 one if the server does not support HTTP/2.
    async fn acquire(&self) -> Result<Connection, TransportError> {
        let started = Instant::now();
        let mut pool = self.pool.lock().await;
        self.prune(&mut pool.connections);
        if let Some(connection) = pool.connections.iter().find(|connection| connection.has_room()) {
            return Ok(Connection::H2(connection.clone()));
        }
        // Requests that waited for a failed attempt share its result, instead of each waiting for a timeout in turn.
        if let Some((_, error)) = pool.failure.as_ref().filter(|(failed_at, _)| *failed_at > started) {
            return Err(error.duplicate());
        }
        let (io, server) = self.connect(&[b"h2", b"http/1.1"]).await.inspect_err(|error| {
            pool.failure = Some((Instant::now(), error.duplicate()));
        })?;
        match io {
            Io::Tls(stream) if stream.get_ref().1.alpn_protocol() == Some(b"h2") => {
                let context = format!("HTTP/2 with {}", server.authority);
                let connection = self.handshake_h2(*stream, server).await;
                let connection = connection.map_err(|error| TransportError::new(context, error))?;
                pool.connections.push(connection.clone());
                Ok(Connection::H2(connection))
            }
            io => {
                drop(pool);
                Ok(Connection::H1(handshake_h1(io).await?, server))
            }
        }
    }

    async fn handshake_h2(
        &self,
        stream: tokio_rustls::client::TlsStream<Box<dyn ByteStream>>,
        server: Server,
    ) -> hyper::Result<Shared> {
        let scope = Scope::default();
        let (sender, connection) = hyper::client::conn::http2::Builder::new(scope.clone())
            .max_concurrent_reset_streams(1024)
            .timer(TokioTimer::new())
            .keep_alive_interval(self.ping_interval)
            .keep_alive_timeout(self.ping_time_max)
            .handshake(TokioIo::new(stream))
            .await?;
        Task::request("API client connection", connection).spawn();
        Ok(Shared { sender, server, running: Arc::default(), scope })
    }
}

#[async_trait]
impl Transport for HttpTransport {
    fn authority(&self) -> &str {
        &self.server.authority
    }

    fn fail_over(&self) {
        self.fail_over_requested.store(true, Ordering::Relaxed);
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let mut attempts = 1;
        let (response, running) = loop {
            let Shared { mut sender, server, running, .. } = match self.acquire().await? {
                Connection::H2(shared) => shared,
                Connection::H1(mut sender, server) => {
                    let response =
                        sender.send_request(self.prepare(request, &server, false)?.map(coracle_http::body)).await;
                    return response.map(boxed).map_err(|error| request_failed(&server, error));
                }
            };
            match sender.try_send_request(self.prepare(request.clone(), &server, true)?).await {
                Ok(response) => {
                    if response.status() == http::StatusCode::SERVICE_UNAVAILABLE {
                        self.avoid(&server);
                    }
                    break (response, running);
                }
                // The server closed the connection before processing the request, so it is safe to retry.
                Err(error)
                    if attempts < ATTEMPTS_MAX && (error.message().is_some() || is_unprocessed(error.error())) =>
                {
                    attempts += 1;
                }
                Err(error) => return Err(request_failed(&server, error.into_error())),
            }
        };
        Ok(boxed(response).map(|body| {
            let body = body.map_frame(move |frame| {
                let _ = &running;
                frame
            });
            body.boxed_unsync()
        }))
    }

    async fn send_upgrade(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let (io, server) = self.connect(&[b"http/1.1"]).await?;
        let mut sender = handshake_h1(io).await?;
        let request = self.prepare(request, &server, false)?;
        let mut response = sender
            .send_request(request.map(coracle_http::body))
            .await
            .map_err(|error| request_failed(&server, error))?;
        let upgrade = hyper::upgrade::on(&mut response);
        let mut response = boxed(response);
        response.extensions_mut().insert(upgrade);
        Ok(response)
    }
}

/// Returns the `Authorization` header for a token.
pub(crate) fn bearer(token: &str) -> Result<HeaderValue, TransportError> {
    HeaderValue::from_str(&format!("Bearer {token}"))
        .map_err(|error| TransportError::new("the token has characters that are invalid in a header", error))
}

async fn dial(server: &Server, time_max: Duration) -> Result<Box<dyn ByteStream>, BoxError> {
    let addresses = coracle_resolve::lookup(&server.host).await?;
    let sockets: Vec<SocketAddr> = addresses.into_iter().map(|address| SocketAddr::new(address, server.port)).collect();
    // Tries each address in turn until one connects.
    let dialed = tokio::time::timeout(time_max, TcpStream::connect(sockets.as_slice())).await;
    let tcp = dialed.map_err(std::io::Error::from)??;
    tcp.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&tcp, true)?;
    sockopt::set_tcp_keepidle(&tcp, PING_TIME_MAX)?;
    sockopt::set_tcp_keepintvl(&tcp, PING_INTERVAL)?;
    sockopt::set_tcp_keepcnt(&tcp, TCP_PROBES_MAX)?;
    Ok(Box::new(tcp))
}

async fn handshake_h1(io: Io) -> Result<H1, TransportError> {
    let failed = |error| TransportError::new("HTTP/1.1 handshake", error);
    let stream: Box<dyn coracle_http::Stream> = match io {
        Io::Plain(stream) => Box::new(stream),
        Io::Tls(stream) => stream,
    };
    let (sender, connection) = coracle_http::connect(stream).await.map_err(failed)?;
    Task::request("API client connection", connection).spawn();
    Ok(sender)
}

fn boxed(response: Response<hyper::body::Incoming>) -> Response<Body> {
    response.map(|body| body.map_err(BoxError::from).boxed_unsync())
}

fn request_failed(server: &Server, error: hyper::Error) -> TransportError {
    TransportError::new(format!("request to {}", server.authority), error)
}

/// Whether a graceful GOAWAY ended the request before the server began processing it (RFC 9113, section 6.8).
fn is_unprocessed(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.is_some_and(|cause| cause.is_go_away() && cause.is_remote() && cause.reason() == Some(h2::Reason::NO_ERROR))
}

#[cfg(test)]
mod tests;
