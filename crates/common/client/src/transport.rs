//! Transports that carry requests to the API server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::ClientConfig;

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// A response body, buffered or streamed.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

/// Creates a body from bytes in memory.
pub fn full_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// The request could not be sent or the response was not received.
#[derive(Debug, thiserror::Error)]
#[error("{context}")]
pub struct TransportError {
    pub context: String,
    #[source]
    pub source: Option<BoxError>,
}

impl TransportError {
    pub fn new(context: impl Into<String>, source: impl Into<BoxError>) -> Self {
        Self { context: context.into(), source: Some(source.into()) }
    }

    pub fn plain(context: impl Into<String>) -> Self {
        Self { context: context.into(), source: None }
    }
}

/// Carries one request to the API server. The URI of a request is path and query only.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError>;

    /// The server's host label in metrics.
    fn authority(&self) -> &str {
        "in-process"
    }

    /// Sends a protocol upgrade request. A 101 response carries `hyper::upgrade::OnUpgrade` in its extensions.
    async fn send_upgrade(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        self.send(request).await
    }
}

type H2 = hyper::client::conn::http2::SendRequest<Full<Bytes>>;

/// Maximum concurrent requests per connection; the usual server limit.
const STREAMS_PER_CONNECTION_MAX: usize = 100;
/// Maximum attempts per request when the server keeps closing connections.
const ATTEMPTS_MAX: usize = 6;
/// Source: `client-go/transport/cache.go`.
const DIAL_TIME_MAX: Duration = Duration::from_secs(30);
/// Source: `client-go/transport/cache.go`.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);
/// Idle time before a keep-alive ping. Source: `apimachinery/pkg/util/net/http.go`.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIME_MAX: Duration = Duration::from_secs(15);

/// A shared connection. Each in-flight request holds a clone of `running`.
#[derive(Clone)]
struct Shared {
    sender: H2,
    running: Arc<()>,
}

impl Shared {
    fn has_room(&self) -> bool {
        Arc::strong_count(&self.running) <= STREAMS_PER_CONNECTION_MAX
    }
}

/// HTTP/2 over TLS, using as few connections as needed and reconnecting on failure. Upgrades and plain HTTP use
/// HTTP/1.1.
pub struct HttpTransport {
    config: ClientConfig,
    authority: String,
    host: String,
    port: u16,
    tls: Option<Arc<rustls::ClientConfig>>,
    handshake_time_max: Duration,
    shared: Mutex<Vec<Shared>>,
}

enum Io {
    Plain(TcpStream),
    Tls(Box<tokio_rustls::client::TlsStream<TcpStream>>),
}

impl HttpTransport {
    pub fn new(config: ClientConfig) -> crate::Result<Self> {
        let uri: Uri = config
            .server
            .parse()
            .map_err(|error| crate::Error::Config(format!("server {:?} is not a URL: {error}", config.server)))?;
        let secure = uri.scheme_str() != Some("http");
        let host = uri.host().unwrap_or("localhost").trim_matches(['[', ']']).to_owned();
        let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let tls = if secure { Some(Arc::new(config.tls()?)) } else { None };
        let authority = uri.authority().map_or_else(|| host.clone(), ToString::to_string);
        let handshake_time_max = HANDSHAKE_TIME_MAX;
        Ok(Self { config, authority, host, port, tls, handshake_time_max, shared: Mutex::default() })
    }

    /// Uses a custom verifier for the server certificate.
    #[must_use]
    pub fn with_verifier(mut self, verifier: Arc<dyn rustls::client::danger::ServerCertVerifier>) -> Self {
        if let Some(tls) = &mut self.tls {
            Arc::make_mut(tls).dangerous().set_certificate_verifier(verifier);
        }
        self
    }

    async fn connect(&self, alpn: &[&[u8]]) -> Result<(Io, bool), TransportError> {
        let tcp = self.connect_tcp().await?;
        let Some(tls) = &self.tls else { return Ok((Io::Plain(tcp), false)) };
        let mut tls = rustls::ClientConfig::clone(tls);
        tls.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        let name = self.config.tls_server_name.as_deref().unwrap_or(&self.host);
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| TransportError::new(format!("server name {name:?} is not valid"), error))?;
        let handshake = tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, tcp);
        let failed = |error: BoxError| TransportError::new(format!("TLS with {}", self.authority), error);
        // Bounded, because other requests are waiting for this connection.
        let stream = tokio::time::timeout(self.handshake_time_max, handshake)
            .await
            .map_err(|late| failed(late.into()))?
            .map_err(|error| failed(error.into()))?;
        let h2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        Ok((Io::Tls(Box::new(stream)), h2))
    }

    async fn connect_tcp(&self) -> Result<TcpStream, TransportError> {
        let failed = |error| TransportError::new(format!("connect to {}", self.authority), error);
        let addresses = coracle_resolve::lookup(&self.host).await;
        let addresses =
            addresses.map_err(|error| TransportError::new(format!("connect to {}", self.authority), error))?;
        let sockets: Vec<SocketAddr> =
            addresses.into_iter().map(|address| SocketAddr::new(address, self.port)).collect();
        // Tries each address in turn until one connects.
        let dialed = tokio::time::timeout(DIAL_TIME_MAX, TcpStream::connect(sockets.as_slice())).await;
        let tcp = dialed.map_err(std::io::Error::from).and_then(|dialed| dialed).map_err(failed)?;
        tcp.set_nodelay(true).map_err(failed)?;
        Ok(tcp)
    }

    fn prepare(&self, request: Request<Bytes>, h2: bool) -> Result<Request<Full<Bytes>>, TransportError> {
        let (mut parts, body) = request.into_parts();
        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        if h2 {
            parts.uri = format!("https://{}{path}", self.authority)
                .parse()
                .map_err(|error| TransportError::new(format!("path {path:?}"), BoxError::from(error)))?;
        } else if let Ok(host) = HeaderValue::from_str(&self.authority) {
            parts.headers.insert(header::HOST, host);
        }
        if let Some(token) = &self.config.bearer_token() {
            let value = HeaderValue::from_str(&format!("Bearer {token}"))
                .map_err(|error| TransportError::new("token has characters that no header can carry", error))?;
            parts.headers.insert(header::AUTHORIZATION, value);
        }
        Ok(Request::from_parts(parts, Full::new(body)))
    }

    /// Returns a shared HTTP/2 connection, or a new HTTP/1.1 one if the server does not support HTTP/2.
    async fn acquire(&self) -> Result<Connection, TransportError> {
        let mut shared = self.shared.lock().await;
        shared.retain(|connection| !connection.sender.is_closed());
        if let Some(connection) = shared.iter().find(|connection| connection.has_room()) {
            return Ok(Connection::H2(connection.clone()));
        }
        let (io, h2) = self.connect(&[b"h2", b"http/1.1"]).await?;
        if !h2 {
            drop(shared);
            return Ok(Connection::H1(handshake_h1(io).await?));
        }
        let Io::Tls(stream) = io else { return Err(TransportError::plain("HTTP/2 without TLS")) };
        let (sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
            .max_concurrent_reset_streams(1024)
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIME_MAX)
            .handshake(TokioIo::new(*stream))
            .await
            .map_err(|error| TransportError::new(format!("HTTP/2 with {}", self.authority), error))?;
        tokio::spawn(connection);
        let connection = Shared { sender, running: Arc::default() };
        shared.push(connection.clone());
        Ok(Connection::H2(connection))
    }
}

type H1 = hyper::client::conn::http1::SendRequest<Full<Bytes>>;

enum Connection {
    H1(H1),
    H2(Shared),
}

async fn handshake_h1(io: Io) -> Result<H1, TransportError> {
    let failed = |error| TransportError::new("HTTP/1.1 handshake", error);
    match io {
        Io::Plain(stream) => {
            let (sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
            tokio::spawn(connection.with_upgrades());
            Ok(sender)
        }
        Io::Tls(stream) => {
            let (sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(*stream)).await.map_err(failed)?;
            tokio::spawn(connection.with_upgrades());
            Ok(sender)
        }
    }
}

fn boxed(response: Response<hyper::body::Incoming>) -> Response<Body> {
    response.map(|body| body.map_err(BoxError::from).boxed_unsync())
}

/// Whether a graceful GOAWAY ended the request before the server began processing it (RFC 9113, section 6.8).
fn is_left_out(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.is_some_and(|cause| cause.is_go_away() && cause.is_remote() && cause.reason() == Some(h2::Reason::NO_ERROR))
}

#[async_trait]
impl Transport for HttpTransport {
    fn authority(&self) -> &str {
        &self.authority
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let failed = |error| TransportError::new(format!("request to {}", self.authority), error);
        let mut attempts = 1;
        let (answer, running) = loop {
            let Shared { mut sender, running } = match self.acquire().await? {
                Connection::H2(shared) => shared,
                Connection::H1(mut sender) => {
                    return sender.send_request(self.prepare(request, false)?).await.map(boxed).map_err(failed);
                }
            };
            match sender.try_send_request(self.prepare(request.clone(), true)?).await {
                Ok(answer) => break (answer, running),
                // The server closed the connection before processing the request, so it is safe to retry.
                Err(error) if attempts < ATTEMPTS_MAX && (error.message().is_some() || is_left_out(error.error())) => {
                    attempts += 1;
                }
                Err(error) => return Err(failed(error.into_error())),
            }
        };
        Ok(boxed(answer).map(|body| {
            let body = body.map_frame(move |frame| {
                let _ = &running;
                frame
            });
            body.boxed_unsync()
        }))
    }

    async fn send_upgrade(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let (io, _) = self.connect(&[b"http/1.1"]).await?;
        let mut sender = handshake_h1(io).await?;
        let request = self.prepare(request, false)?;
        let mut response = sender
            .send_request(request)
            .await
            .map_err(|error| TransportError::new(format!("request to {}", self.authority), error))?;
        let upgrade = hyper::upgrade::on(&mut response);
        let mut response = boxed(response);
        response.extensions_mut().insert(upgrade);
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_that_says_nothing_is_given_up() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let server = format!("https://{}", listener.local_addr().expect("address"));
        let config = ClientConfig { server, insecure_skip_tls_verify: true, ..ClientConfig::default() };
        let mut transport = HttpTransport::new(config).expect("a transport");
        transport.handshake_time_max = Duration::from_millis(20);
        let request = Request::get("/version").body(Bytes::new()).expect("a request");
        let error = transport.send(request).await.expect_err("no answer");
        assert!(error.to_string().starts_with("TLS with 127.0.0.1:"), "{error}");
    }
}
