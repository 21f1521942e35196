//! Connects to a server, directly or through a proxy, and sends one request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_http::{BoxError, Stream};
use futures::FutureExt as _;
use http::header::{CONTENT_LENGTH, HOST, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderMap, Method, Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use hyper_util::client::legacy::connect::capture_connection;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::pool::Pool;
use crate::proxy::{self, Proxy};
use crate::url::{self, Origin};
use crate::{Error, Proxies, Result, Stage, TlsOptions, dial};

const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends requests with one set of TLS options and proxies. It reads certificates when it first needs them.
#[derive(Clone)]
pub struct Client {
    tls: TlsOptions,
    pub(crate) proxies: Proxies,
    pool: Option<Box<Pool>>,
    dial_timeout: Duration,
    uses_host_network: bool,
    is_proxy_on_host_network: bool,
    verified: OnceCell<Arc<ClientConfig>>,
    unverified: OnceCell<Arc<ClientConfig>>,
}

impl Client {
    /// Returns a client that has opened no connection yet.
    #[must_use]
    pub fn new(tls: TlsOptions, proxies: Proxies) -> Self {
        Self {
            tls,
            proxies,
            pool: None,
            dial_timeout: DIAL_TIMEOUT,
            uses_host_network: false,
            is_proxy_on_host_network: false,
            verified: OnceCell::new(),
            unverified: OnceCell::new(),
        }
    }

    /// Sets how long connecting may take. The default is 30 s.
    #[must_use]
    pub fn with_dial_timeout(self, dial_timeout: Duration) -> Self {
        Self { dial_timeout, ..self }
    }

    /// Also reaches what only the host's network has, if the process has called [`crate::set_host_dialer`].
    #[must_use]
    pub fn with_host_network(self) -> Self {
        Self { uses_host_network: true, ..self.with_proxy_on_host_network() }
    }

    /// Like [`Self::with_host_network`], but only for the connection to a proxy. It suits URLs that tenants choose.
    #[must_use]
    pub fn with_proxy_on_host_network(self) -> Self {
        Self { is_proxy_on_host_network: true, ..self }
    }

    /// Verifies servers with this configuration, in place of the system's roots and the options' files.
    #[must_use]
    pub fn with_tls_config(self, config: ClientConfig) -> Self {
        Self { verified: OnceCell::from(Arc::new(config)), ..self }
    }

    /// Reuses connections until the client is dropped. Call it last: the pool connects with the settings so far.
    #[must_use]
    pub fn with_pool(self) -> Self {
        Self { pool: Some(Box::new(Pool::new(self.clone()))), ..self }
    }

    /// Sends one request and returns the response of any status. Fails after a minute in which neither the body was read
    /// nor a response arrived.
    pub async fn send<B>(&self, method: &Method, uri: &Uri, headers: HeaderMap, body: B) -> Result<Response<Incoming>>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let result = self.exchange(method, uri, headers, coracle_http::body(body)).await;
        result.map_err(|error| {
            let (initial, rest) = method.as_str().split_at(1);
            let rest = rest.to_ascii_lowercase();
            error.prefixed(&format!("failed to do request: {initial}{rest} \"{}\"", url::redacted(uri)))
        })
    }

    #[coracle_tasks::boxed]
    async fn exchange(
        &self,
        method: &Method,
        uri: &Uri,
        mut headers: HeaderMap,
        body: coracle_http::Body,
    ) -> Result<Response<Incoming>> {
        let origin = Origin::of(uri);
        let proxy = self.proxies.select(&origin)?;
        let mut target = uri.path_and_query().map_or("/", http::uri::PathAndQuery::as_str).to_owned();
        // A proxy gets the absolute URL, unless it only tunnels a TLS connection.
        if let Some(proxy) = proxy.as_ref().filter(|_| !origin.tls) {
            target = uri.to_string();
            if let Some(value) = &proxy.authorization {
                headers.insert(PROXY_AUTHORIZATION, HeaderValue::from_str(value).map_err(Error::fatal)?);
            }
        }
        let authority = url::split_userinfo(uri.authority().map_or("", http::uri::Authority::as_str)).1;
        headers.entry(HOST).or_insert(HeaderValue::from_str(authority).map_err(Error::fatal)?);
        headers.entry(USER_AGENT).or_insert(HeaderValue::from_static(concat!("coracle/", env!("CARGO_PKG_VERSION"))));
        if let Some(length) = body.size_hint().exact().filter(|_| ![Method::GET, Method::HEAD].contains(method)) {
            headers.entry(CONTENT_LENGTH).or_insert(length.into());
        }

        let sent = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&sent);
        let body = body.map_frame(move |frame| {
            counter.fetch_add(1, Ordering::Relaxed);
            frame
        });
        let body = body.boxed_unsync();
        let request = Request::builder().method(method).uri(target).body(body);
        let mut request = request.map_err(Error::fatal)?;
        *request.headers_mut() = headers;

        let mut connection = None;
        let mut response = match &self.pool {
            Some(pool) => {
                *request.uri_mut() = uri.clone();
                connection = Some(capture_connection(&mut request));
                pool.send(request).boxed()
            }
            None => {
                let mut sender = self.open_single(&origin, proxy.as_ref()).await?;
                async move { sender.send_request(request).await.map_err(|error| Error::of_protocol(&error)) }.boxed()
            }
        };
        loop {
            let sent_before = sent.load(Ordering::Relaxed);
            match timeout(RESPONSE_TIMEOUT, &mut response).await {
                Ok(response) => return response,
                // Connecting has deadlines of its own.
                Err(_) if connection.as_ref().is_some_and(|it| it.connection_metadata().is_none()) => {}
                // An upload may take any time while it makes progress.
                Err(_) if sent.load(Ordering::Relaxed) > sent_before => {}
                Err(_) => return Err(Error::new(Stage::Timeout, "net/http: timeout awaiting response headers")),
            }
        }
    }

    /// Opens a connection for one request.
    async fn open_single(&self, origin: &Origin, proxy: Option<&Proxy>) -> Result<coracle_http::Sender> {
        let stream = self.connect(origin, proxy).await?;
        let (sender, connection) = coracle_http::connect(stream).await.map_err(|error| Error::of_protocol(&error))?;
        // The task ends when the response is dropped.
        coracle_tasks::Task::request("HTTP connection", async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "HTTP connection failed");
            }
        })
        .spawn();
        Ok(sender)
    }

    pub(crate) async fn connect(&self, origin: &Origin, proxy: Option<&Proxy>) -> Result<Box<dyn Stream>> {
        let Some(proxy) = proxy else { return self.connect_directly(origin).await };
        let stream = self.connect_through(proxy, origin).await?;
        if origin.tls { self.handshake(&origin.host, stream).await } else { Ok(stream) }
    }

    /// Connects to an HTTPS server, through its proxy if it has one, for a caller that makes the TLS handshake itself.
    #[coracle_tasks::boxed]
    pub async fn dial_https(&self, host: &str, port: u16) -> Result<Box<dyn Stream>> {
        let origin = Origin { tls: true, host: host.to_ascii_lowercase(), port };
        match self.proxies.select(&origin)? {
            Some(proxy) => self.connect_through(&proxy, &origin).await,
            None => self.connect_directly(&Origin { tls: false, ..origin }).await,
        }
    }

    /// Connects to the proxy, and opens a tunnel if the server speaks TLS.
    async fn connect_through(&self, proxy: &Proxy, origin: &Origin) -> Result<Box<dyn Stream>> {
        let stream = self.open(&proxy.origin, self.is_proxy_on_host_network).await;
        let mut stream = stream.map_err(|error| error.prefixed("proxyconnect tcp"))?;
        if !origin.tls {
            return Ok(stream);
        }
        match timeout(
            HANDSHAKE_TIMEOUT,
            proxy::open_tunnel(&mut stream, proxy.authorization.as_deref(), &origin.to_string()),
        )
        .await
        {
            Ok(result) => result?,
            Err(_) => return Err(Error::new(Stage::Dial, "proxyconnect tcp: i/o timeout")),
        }
        Ok(stream)
    }

    /// Connects without a proxy, for a caller that writes the request itself.
    pub async fn connect_directly(&self, origin: &Origin) -> Result<Box<dyn Stream>> {
        self.open(origin, self.uses_host_network).await
    }

    async fn open(&self, origin: &Origin, uses_host_network: bool) -> Result<Box<dyn Stream>> {
        let stream = Box::new(match uses_host_network {
            true => Box::pin(crate::host_network::dial(&origin.host, origin.port, self.dial_timeout)).await?,
            false => dial(&origin.host, origin.port, self.dial_timeout).await?,
        });
        if origin.tls { self.handshake(&origin.host, stream).await } else { Ok(stream) }
    }

    async fn handshake(&self, host: &str, stream: Box<dyn Stream>) -> Result<Box<dyn Stream>> {
        let verify = self.tls.verifies(host);
        let load = || async {
            let options = self.tls.clone();
            coracle_tasks::spawn_blocking(move || options.client_config(verify)).await.map_err(Error::fatal)?
        };
        let config = if verify { &self.verified } else { &self.unverified }.get_or_try_init(load).await;
        let config = config?.clone();
        let name = ServerName::try_from(host.to_owned()).map_err(Error::fatal)?;
        match timeout(HANDSHAKE_TIMEOUT, tokio_rustls::TlsConnector::from(config).connect(name, stream)).await {
            Ok(Ok(stream)) => Ok(Box::new(stream)),
            Ok(Err(error)) => Err(Error::of_handshake(&error)),
            Err(_) => Err(Error::new(Stage::Timeout, "net/http: TLS handshake timeout")),
        }
    }
}
