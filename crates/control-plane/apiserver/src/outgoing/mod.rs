//! The HTTP client for requests that the server makes: to webhooks, aggregated API servers and token issuers.
//!
//! Connections are pooled and use HTTP/2 where possible. Errors copy the wording of Go's client, because users see them
//! in Status messages.

mod call;
mod connect;
mod hook;
mod record;
mod tls;
pub(crate) mod webhook_client;

pub(crate) use connect::dial_error_message;
pub(crate) use hook::{Hook, parse_response};
pub(crate) use record::CallRecord;
pub(crate) use tls::{ca_bundle_error, handshake_error, verifier};

use std::borrow::Cow;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use coracle_api_meta::Status;
use coracle_client::Body;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};

use crate::config::egress::{Egress, Network};
use crate::config::{ByteStream, PodDialer, ServingCertificate};
use connect::{Connector, DialError};

/// Limit on destinations with pooled connections.
const DESTINATIONS_MAX: usize = 256;
const IDLE_CONNECTIONS_MAX: usize = 16;
const IDLE_TIME_MAX: Duration = Duration::from_secs(90);
/// Time between HTTP/2 pings, and the time allowed for a reply. Source: `HTTP2_PING_TIMEOUT_SECONDS`.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIME_MAX: Duration = Duration::from_secs(15);

/// Where to connect.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Location {
    /// One of the endpoints of a Service.
    Service { namespace: String, name: String, port: u16 },
    Host {
        host: String,
        port: u16,
        /// Whose proxy to use. `None` is always direct.
        network: Option<Network>,
    },
    /// An address on the pod network.
    Pod(SocketAddr),
}

/// How the server's certificate is verified.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Trust {
    /// CA certificates or pinned leaf certificates, in PEM.
    Bundle(Vec<u8>),
    /// The system roots.
    System,
    Insecure,
}

/// The client certificate to present.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Identity {
    Anonymous,
    FrontProxy,
    Client(Arc<Certificate>),
}

/// A certificate chain and its private key, in PEM.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Certificate {
    pub chain_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a certificate and its key")
    }
}

/// A server and the TLS settings to reach it with. Requests to equal destinations share connections.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Destination {
    pub location: Location,
    /// The name that the server's certificate must be valid for.
    pub server_name: String,
    pub trust: Trust,
    pub identity: Identity,
}

impl Destination {
    /// Returns `host:port` as it appears in URLs.
    pub(crate) fn authority(&self) -> String {
        let port = match &self.location {
            Location::Service { port, .. } | Location::Host { port, .. } => *port,
            Location::Pod(address) => address.port(),
        };
        if self.server_name.contains(':') {
            format!("[{}]:{port}", self.server_name)
        } else {
            format!("{}:{port}", self.server_name)
        }
    }
}

/// What the client needs to open connections.
#[derive(Clone)]
pub(crate) struct Dialers {
    /// Resolves the namespace, name and port of a Service.
    pub services: Arc<dyn Fn(&str, &str, u16) -> Result<Location, Status> + Send + Sync>,
    pub pods: Arc<dyn PodDialer>,
    pub egress: Egress,
    /// The client certificate of the front proxy.
    pub front_proxy: Option<tokio::sync::watch::Sender<ServingCertificate>>,
}

/// A future that borrows nothing from the client.
pub(crate) type Sending<T> = BoxFuture<'static, Result<T, String>>;

/// An HTTP client with one connection pool per destination.
pub(crate) struct Outgoing {
    dialers: Dialers,
    /// Each with the time of its last request.
    clients: Mutex<HashMap<Destination, (Client<Connector, Body>, Instant)>>,
}

impl Outgoing {
    pub(crate) fn new(dialers: Dialers) -> Self {
        Self { dialers, clients: Mutex::default() }
    }

    /// Replaces the front proxy's client certificate and drops the clients that use the old one.
    pub(crate) fn set_front_proxy(&self, certificate: &ServingCertificate) {
        let Some(current) = &self.dialers.front_proxy else { return };
        current.send_replace(certificate.clone());
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        clients.retain(|destination, _| !matches!(destination.identity, Identity::FrontProxy));
    }

    /// Drops the clients whose idle connections have timed out. Responses that are still being read go on.
    pub(crate) fn drop_idle(&self) {
        let mut clients = coracle_tasks::locked(&self.clients);
        clients.retain(|_, (_, used)| used.elapsed() < IDLE_TIME_MAX);
        clients.shrink_to_fit();
    }

    /// Sends a request, whose URI must have an authority and a path.
    pub(crate) fn send(&self, to: &Destination, request: Request<Body>) -> Sending<Response<Incoming>> {
        let client = self.choose_endpoint(to).and_then(|to| self.client(&to));
        Box::pin(async move { client?.request(request).await.map_err(|error| go_error_message(&error)) })
    }

    /// Opens a dedicated connection for one HTTP/1.1 exchange that may be upgraded.
    pub(crate) fn connect(&self, to: &Destination) -> Sending<Box<dyn ByteStream>> {
        let tls = tls::client_config(to, &self.dialers, false);
        let dialers = self.dialers.clone();
        let to = Arc::new(to.clone());
        Box::pin(async move {
            let stream = connect::open(dialers, to, tls?).await.map_err(|error| error.to_string())?;
            Ok(Box::new(stream) as Box<dyn ByteStream>)
        })
    }

    /// Like [`Self::connect`], over a connection that is open already.
    pub(crate) fn connect_through(
        &self,
        to: &Destination,
        stream: Box<dyn ByteStream>,
    ) -> Sending<Box<dyn ByteStream>> {
        let tls = tls::client_config(to, &self.dialers, false);
        let to = to.clone();
        Box::pin(async move {
            let stream = connect::handshake(stream, &to, tls?).await.map_err(|error| error.to_string())?;
            Ok(Box::new(stream) as Box<dyn ByteStream>)
        })
    }

    /// Replaces a Service by one of its endpoints. With one pool for the whole Service, a single HTTP/2 connection would
    /// take all requests to one replica. Source: `resolvingRoundTripper`.
    fn choose_endpoint<'a>(&self, to: &'a Destination) -> Result<Cow<'a, Destination>, String> {
        let Location::Service { namespace, name, port } = &to.location else { return Ok(Cow::Borrowed(to)) };
        let location = (self.dialers.services)(namespace, name, *port).map_err(|status| status.message)?;
        Ok(Cow::Owned(Destination { location, ..to.clone() }))
    }

    fn client(&self, to: &Destination) -> Result<Client<Connector, Body>, String> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((client, used)) = clients.get_mut(to) {
            *used = Instant::now();
            return Ok(client.clone());
        }
        if clients.len() >= DESTINATIONS_MAX {
            clients.clear();
        }
        let connector = Connector::new(self.dialers.clone(), to.clone(), tls::client_config(to, &self.dialers, true)?);
        let client = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIME_MAX)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(PING_TIME_MAX)
            .http2_keep_alive_while_idle(true)
            .build(connector);
        clients.insert(to.clone(), (client.clone(), Instant::now()));
        Ok(client)
    }
}

/// Formats a client error as Go does.
fn go_error_message(error: &hyper_util::client::legacy::Error) -> String {
    let mut current: Option<&(dyn std::error::Error + 'static)> = Some(error);
    let mut last = error.to_string();
    while let Some(error) = current {
        if let Some(dial) = error.downcast_ref::<DialError>() {
            return dial.to_string();
        }
        if let Some(broken) = error.downcast_ref::<hyper::Error>()
            && broken.is_incomplete_message()
        {
            return "EOF".to_owned();
        }
        last = error.to_string();
        current = error.source();
    }
    last
}
