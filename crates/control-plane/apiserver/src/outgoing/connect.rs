//! Resolves a destination, by Service or DNS, and opens a TLS connection to it.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use coracle_client::Dial as _;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{Destination, Dialers, Location, tls};
use crate::config::ByteStream;
use crate::config::egress::HostDialer;

/// A failure to connect.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub(super) struct DialError(String);

/// Opens connections to one destination.
#[derive(Clone)]
pub(super) struct Connector {
    dialers: Dialers,
    to: Arc<Destination>,
    tls: Arc<ClientConfig>,
}

impl Connector {
    pub(super) fn new(dialers: Dialers, to: Destination, tls: Arc<ClientConfig>) -> Self {
        Self { dialers, to: Arc::new(to), tls }
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<TlsConnection>;
    type Error = DialError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { Ok(TokioIo::new(open(connector.dialers, connector.to, connector.tls).await?)) })
    }
}

pub(super) async fn open(
    dialers: Dialers,
    to: Arc<Destination>,
    config: Arc<ClientConfig>,
) -> Result<TlsConnection, DialError> {
    let stream = dial(&dialers, &to).await.map_err(DialError)?;
    handshake(stream, &to, config).await
}

pub(super) async fn handshake(
    stream: Box<dyn ByteStream>,
    to: &Destination,
    config: Arc<ClientConfig>,
) -> Result<TlsConnection, DialError> {
    let name = ServerName::try_from(to.server_name.clone()).map_err(|error| DialError(error.to_string()))?;
    let stream = TlsConnector::from(config).connect(name, stream).await;
    stream.map(TlsConnection).map_err(|error| DialError(tls::handshake_error(&error, &to.server_name)))
}

async fn dial(dialers: &Dialers, to: &Destination) -> Result<Box<dyn ByteStream>, String> {
    let location = match to.location.clone() {
        Location::Service { namespace, name, port } => {
            (dialers.services)(&namespace, &name, port).map_err(|status| status.message)?
        }
        other => other,
    };
    let (host, port) = match location {
        Location::Pod(address) => {
            let dialed = dialers.pods.dial(address).await;
            return dialed.map_err(|error| dial_error_message(address, &error));
        }
        Location::Host { host, port, network } => match network.and_then(|network| dialers.egress.proxy(network)) {
            Some(proxy) => return proxy.connect(&host, port).await.map_err(|error| error.to_string()),
            None => (host, port),
        },
        Location::Service { .. } => return Err("a service leads to a service".to_owned()),
    };

    // Services and other API servers are dialed under another name than their own. They are never behind `HTTPS_PROXY`.
    let direct = HostDialer::default();
    let dialer = if host == to.server_name { &dialers.egress.environment } else { &direct };
    dialer.dial(&host, port).await.map_err(|error| error.to_string())
}

/// Formats a dial error as Go does. Source: `net.OpError`.
pub(crate) fn dial_error_message(address: SocketAddr, error: &io::Error) -> String {
    let message = match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        _ => error.to_string(),
    };
    format!("dial tcp {address}: {message}")
}

/// A client TLS connection.
pub(super) struct TlsConnection(TlsStream<Box<dyn ByteStream>>);

impl Connection for TlsConnection {
    fn connected(&self) -> Connected {
        let connected = Connected::new();
        if self.0.get_ref().1.alpn_protocol() == Some(b"h2") { connected.negotiated_h2() } else { connected }
    }
}

impl AsyncRead for TlsConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
