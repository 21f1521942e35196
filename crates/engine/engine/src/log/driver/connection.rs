//! A connection to a log driver's receiver.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use coracle_http_client::Stream;
use coracle_tls::{Trust, Verifier};
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::address::{Address, Tls};

const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);
const REPLY_BYTES_MAX: usize = 256;

pub(super) enum Connection {
    Stream(Box<dyn Stream>),
    Udp(UdpSocket),
    Datagram(UnixDatagram),
}

impl Connection {
    pub async fn open(address: &Address) -> io::Result<Self> {
        let connect = async {
            match address {
                Address::Unix(paths) => unix(paths).await,
                Address::Udp(host, port) => Ok(Self::Udp(udp(host, *port).await?)),
                Address::Tcp(host, port) => Ok(Self::Stream(Box::new(tcp(host, *port).await?))),
                Address::Tls(host, port, tls) => {
                    let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                    Ok(Self::Stream(Box::new(connector(tls)?.connect(name, tcp(host, *port).await?).await?)))
                }
            }
        };
        tokio::time::timeout(CONNECT_TIME_MAX, connect).await.map_err(|_| ErrorKind::TimedOut)?
    }

    /// Returns whether the receiver has closed the connection. The next write would succeed, and its line would be lost.
    pub fn is_closed(&mut self) -> bool {
        let Self::Stream(stream) = self else { return false };
        let mut bytes = [0; REPLY_BYTES_MAX];
        let mut buffer = ReadBuf::new(&mut bytes);
        match Pin::new(stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut buffer) {
            Poll::Ready(result) => result.is_err() || buffer.filled().is_empty(),
            Poll::Pending => false,
        }
    }

    /// Sends one message, and waits for a reply that ends with `reply`.
    pub async fn send(&mut self, message: &[u8], reply: Option<&str>) -> io::Result<()> {
        let stream = match self {
            Self::Udp(socket) => return socket.send(message).await.map(drop),
            Self::Datagram(socket) => return socket.send(message).await.map(drop),
            Self::Stream(stream) => stream,
        };
        stream.write_all(message).await?;
        stream.flush().await?;

        let mut received = Vec::new();
        while reply.is_some_and(|reply| !received.ends_with(reply.as_bytes())) {
            if received.len() > REPLY_BYTES_MAX || stream.read_buf(&mut received).await? == 0 {
                return Err(io::Error::other("the receiver has not acknowledged a line"));
            }
        }
        Ok(())
    }

    /// Closing a socket with unread input, such as a TLS session ticket, would discard the lines that are still on their way.
    pub async fn close(self) {
        let Self::Stream(mut stream) = self else { return };
        let close = async {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        tokio::time::timeout(CLOSE_TIME_MAX, close).await.ok();
    }
}

async fn unix(paths: &[PathBuf]) -> io::Result<Connection> {
    let mut first_error = None;
    for path in paths {
        let socket = UnixDatagram::unbound()?;
        if socket.connect(path).is_ok() {
            return Ok(Connection::Datagram(socket));
        }
        match UnixStream::connect(path).await {
            Ok(stream) => return Ok(Connection::Stream(Box::new(stream))),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| ErrorKind::NotFound.into()))
}

async fn udp(host: &str, port: u16) -> io::Result<UdpSocket> {
    let addresses = coracle_resolve::lookup(host).await.map_err(io::Error::other)?;
    // Like Go, prefers IPv4: nothing tells whether a receiver listens on the other address.
    let ip = addresses.into_iter().min_by_key(IpAddr::is_ipv6).ok_or(ErrorKind::NotFound)?;
    if ip.is_loopback() && coracle_rootless::is_inside() {
        return Err(io::Error::other("without root, UDP does not reach the host's loopback interface: use TCP"));
    }

    let any: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(SocketAddr::new(ip, port)).await?;
    Ok(socket)
}

async fn tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let dialed = match coracle_rootless::dial_from_host(host, port, CONNECT_TIME_MAX) {
        Some(dial) => dial.await,
        None => coracle_http_client::dial(host, port, CONNECT_TIME_MAX).await,
    };
    dialed.map_err(io::Error::other)
}

fn connector(tls: &Tls) -> io::Result<TlsConnector> {
    let read = |path: &Path| {
        std::fs::read(path).map_err(|error| io::Error::other(format!("read {}: {error}", path.display())))
    };
    let verifier = if tls.skips_verification {
        Verifier::insecure()
    } else {
        let mut roots = coracle_tls::system_roots();
        if let Some(path) = &tls.ca_file {
            roots.extend(coracle_tls::certificates(&read(path)?));
        }
        Verifier::new(roots)
    };

    let builder = coracle_tls::client(Trust::Verifier(verifier));
    let config = match &tls.identity {
        Some((certificate, key)) => {
            let identity = coracle_tls::identity(&read(certificate)?, &read(key)?).map_err(io::Error::other)?;
            builder.with_client_cert_resolver(coracle_tls::single(identity))
        }
        None => builder.with_no_client_auth(),
    };
    Ok(Arc::new(config).into())
}
