//! Opens a connection through one proxy.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_client::{ByteStream, Dial};
use rustls::pki_types::ServerName;
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;

use super::konnectivity;
use crate::config::PodDialer;

const DIAL_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) enum Proxy {
    /// Konnectivity's own protocol, on a Unix socket.
    Grpc(String),
    /// `CONNECT` on a Unix socket.
    Unix(String),
    /// `CONNECT` over TCP.
    Tcp { host: String, port: u16, tls: Option<Tls> },
}

#[derive(Debug)]
pub(crate) struct Tls {
    pub config: Arc<rustls::ClientConfig>,
    pub name: ServerName<'static>,
}

/// Connects to a socket's path, or to the abstract socket `@name`.
pub(crate) async fn dial_unix(path: &str) -> io::Result<UnixStream> {
    let address = path.strip_prefix('@').map_or_else(|| path.to_owned(), |name| format!("\0{name}"));
    UnixStream::connect(address).await.map_err(|error| io::Error::other(format!("dial unix {path}: {error}")))
}

impl Proxy {
    /// The proxy resolves `host`.
    pub(crate) async fn connect(&self, host: &str, port: u16) -> io::Result<Box<dyn ByteStream>> {
        let target = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let opened = tokio::time::timeout(DIAL_TIME_MAX, Box::pin(self.open(&target))).await?;
        opened.map_err(|error| io::Error::other(format!("egress proxy: {error}")))
    }

    async fn open(&self, target: &str) -> io::Result<Box<dyn ByteStream>> {
        let mut stream: Box<dyn ByteStream> = match self {
            Self::Grpc(path) => return konnectivity::open(dial_unix(path).await?, target).await,
            Self::Unix(path) => Box::new(dial_unix(path).await?),
            Self::Tcp { host, port, tls } => {
                let tcp = coracle_http_client::dial(host, *port, DIAL_TIME_MAX).await.map_err(io::Error::other)?;
                match tls {
                    Some(tls) => Box::new(TlsConnector::from(tls.config.clone()).connect(tls.name.clone(), tcp).await?),
                    None => Box::new(tcp),
                }
            }
        };
        coracle_http_client::open_tunnel(&mut stream, None, target).await.map_err(io::Error::other)?;
        Ok(stream)
    }
}

#[async_trait]
impl Dial for Proxy {
    async fn dial(&self, host: &str, port: u16) -> io::Result<Box<dyn ByteStream>> {
        self.connect(host, port).await
    }
}

#[async_trait]
impl PodDialer for Proxy {
    async fn dial(&self, address: SocketAddr) -> io::Result<Box<dyn ByteStream>> {
        self.connect(&address.ip().to_string(), address.port()).await
    }
}
