//! A proxy with a plain and a TLS port, and backends for it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_http_proxy::{Config, Proxy};
use coracle_plan_routes::{Backend, Endpoint, Endpoints, Listener, Match, Model, Route, Rule, Scope, Tls, TlsRule};
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub const TIMEOUT: Duration = Duration::from_secs(120);

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

pub struct Fixture {
    pub proxy: Proxy,
    pub model: Model,
    applied: Model,
    pub http: SocketAddr,
    pub https: SocketAddr,
}

pub fn config() -> Config {
    Config {
        listen: [127, 0, 0, 1].into(),
        cluster_ports: [].into(),
        cluster_addresses: Vec::new(),
        cluster_networks: Vec::new(),
        is_host_guarded: false,
        name_servers: Vec::new(),
        cluster_domain: "cluster.test".to_owned(),
        marks: None,
        open_files_max: 1 << 20,
        relayed_ports: None,
        published: std::collections::BTreeMap::new(),
        head_timeout: TIMEOUT,
        buffer_directory: std::env::temp_dir(),
        buffer_bytes_max: 1 << 30,
    }
}

pub fn backend(name: &str) -> Backend {
    Backend { endpoints: name.to_owned(), weight: 1, ..Backend::default() }
}

pub fn to(name: &str) -> Route {
    Route { source: name.to_owned(), backends: vec![backend(name)], ..Route::default() }
}

impl Fixture {
    /// Routes `a.test` to the backend `web`.
    pub async fn new() -> Result<Self> {
        Self::with(config()).await
    }

    pub async fn with(config: Config) -> Result<Self> {
        let sockets = vec![std::net::TcpListener::bind("127.0.0.1:0")?, std::net::TcpListener::bind("127.0.0.1:0")?];
        let http = sockets[0].local_addr()?;
        let https = sockets[1].local_addr()?;
        let listeners = [(http.port(), Listener { tls: false }), (https.port(), Listener { tls: true })].into();
        let model = Model { listeners, ..Model::default() };
        let mut fixture = Self { proxy: Proxy::new(config, sockets)?, model, applied: Model::default(), http, https };
        fixture.endpoints("web", &[start_backend("web", None).await?.0]);
        fixture.route("a.test", to("web"));
        Ok(fixture)
    }

    pub fn apply(&mut self) {
        self.proxy.apply(self.applied.diff(&self.model));
        self.applied = self.model.clone();
    }

    pub fn endpoints(&mut self, name: &str, addresses: &[SocketAddr]) {
        let addresses = addresses.iter().map(|&address| Endpoint { address, node: None }).collect();
        self.model.endpoints.insert(name.to_owned(), Arc::new(Endpoints { addresses, ..Endpoints::default() }));
        self.apply();
    }

    pub fn route(&mut self, host: &str, route: Route) {
        let rule = Rule { scope: self.scope(), matches: Match::default(), route: Arc::new(route) };
        Arc::make_mut(self.model.hosts.entry(host.to_owned()).or_default()).rules = vec![rule];
        self.apply();
    }

    pub fn tls(&mut self, host: &str, tls: Tls) {
        let rule = TlsRule { scope: self.scope(), tls };
        Arc::make_mut(self.model.hosts.entry(host.to_owned()).or_default()).tls = vec![rule];
        self.apply();
    }

    /// `rest` has further headers, the empty line and the body.
    pub async fn send(&self, line: &str, host: &str, rest: &str) -> Result<String> {
        exchange(self.http, request(line, host, rest).as_bytes()).await
    }

    /// Each of the headers ends with a line break.
    pub async fn get(&self, path: &str, headers: &str) -> Result<String> {
        self.send(&format!("GET {path}"), "a.test", &format!("{headers}\r\n")).await
    }

    fn scope(&self) -> Arc<Scope> {
        Arc::new(Scope { ports: vec![self.http.port(), self.https.port()], ..Scope::default() })
    }
}

pub fn request(line: &str, host: &str, rest: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{rest}")
}

pub async fn exchange(address: SocketAddr, request: &[u8]) -> Result<String> {
    exchange_on(&mut TcpStream::connect(address).await?, request).await
}

pub async fn exchange_on(stream: &mut dyn Stream, request: &[u8]) -> Result<String> {
    let mut response = Vec::new();
    // The connection is reset after the response if the proxy did not read the whole request.
    let _ = stream.write_all(request).await;
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

pub async fn read_until(stream: &mut TcpStream, end: &str) -> Result<String> {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(tokio::time::timeout(TIMEOUT, stream.read_u8()).await??.into());
    }
    Ok(text)
}

/// Asserts the status, and that the response has each part, or lacks it if the part starts with `!`.
#[track_caller]
pub fn check(response: &str, status: u16, parts: &[&str]) {
    assert_eq!(response.split(' ').nth(1), Some(status.to_string().as_str()), "{response}");
    for part in parts {
        let is_right = part.strip_prefix('!').map_or(response.contains(part), |absent| !response.contains(absent));
        assert!(is_right, "{part} in {response}");
    }
}

/// Starts a server that allows two HTTP/2 streams per connection. The receiver gets the text of each response.
pub async fn start_backend(
    name: &'static str,
    tls: Option<TlsAcceptor>,
) -> Result<(SocketAddr, mpsc::Receiver<String>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (sender, seen) = mpsc::channel(64);
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            let sender = sender.clone();
            tokio::spawn(async move {
                let stream: Box<dyn Stream> = match tls {
                    Some(tls) => Box::new(tls.accept(stream).await?),
                    None => Box::new(stream),
                };
                let mut builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                builder.http1().max_headers(500).http2().max_concurrent_streams(2);
                let service = hyper::service::service_fn(move |request| echo(name, request, sender.clone()));
                builder.serve_connection_with_upgrades(TokioIo::new(stream), service).await
            });
        }
    });
    Ok((address, seen))
}

/// Starts a server that answers whatever comes first with these bytes.
pub async fn start_raw_backend(response: Vec<u8>) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            if read_until(&mut stream, "\r\n\r\n").await.is_ok() {
                let _ = stream.write_all(&response).await;
            }
        }
    });
    Ok(address)
}

/// Responds with the request as text, and with a trailer. The path `/status/N` chooses the status.
async fn echo(
    name: &str,
    mut request: Request<Incoming>,
    seen: mpsc::Sender<String>,
) -> Result<Response<UnsyncBoxBody<Bytes, Infallible>>> {
    if request.uri().path() == "/hang" {
        std::future::pending::<()>().await;
    }
    if let Some(protocol) = request.headers().get("upgrade").cloned() {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.expect("upgrade")));
            tokio::io::copy(&mut reader, &mut writer).await
        });
        return Ok(Response::builder().status(101).header("upgrade", protocol).body(UnsyncBoxBody::default())?);
    }
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let text = format!("<{name}> {:?} {} {} {:?} {body:?}", head.version, head.method, head.uri, head.headers);
    let _ = seen.try_send(text.clone());
    let trailers = HeaderMap::from_iter([("grpc-status".parse()?, 0.into())]);
    let is_endless = head.uri.path() == "/endless";
    let trailers = async move { if is_endless { std::future::pending().await } else { Some(Ok(trailers)) } };
    let response = Response::builder().status(head.uri.path().strip_prefix("/status/").unwrap_or("200"));
    let response = response.header("x-backend", name).header("set-cookie", format!("from={name}"));
    let body = Full::from(text).with_trailers(trailers);
    // Mapping hides the length, with which the response would count as complete.
    Ok(response.body(if is_endless { body.map_frame(|frame| frame).boxed_unsync() } else { body.boxed_unsync() })?)
}
