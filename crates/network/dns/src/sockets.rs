//! The listening sockets, which one server process can hand to the next without losing a query.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use coracle_monitor::Response;
use coracle_tasks::Task;
use tokio_util::sync::CancellationToken;

use crate::{Error, Server};

/// How long a server that is stopping waits for the queries that it has accepted.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The sockets of one address. Queries queue up in them while no server reads.
#[derive(Debug)]
pub struct Sockets {
    udp: UdpSocket,
    tcp: TcpListener,
    monitor: Option<TcpListener>,
}

impl Sockets {
    /// Binds UDP and TCP.
    pub fn bind(address: SocketAddr) -> Result<Sockets, Error> {
        let failed = |source| Error::Listen { address, source };
        let udp = UdpSocket::bind(address).map_err(failed)?;
        Ok(Sockets { udp, tcp: TcpListener::bind(address).map_err(failed)?, monitor: None })
    }

    /// Adds the listener for `/metrics`, `/health` and `/ready`, unless there is one or the address is in use.
    pub fn bind_monitor(&mut self, address: SocketAddr) {
        if self.monitor.is_none() {
            let bound = TcpListener::bind(address);
            self.monitor =
                bound.inspect_err(|error| tracing::info!(%error, %address, "DNS metrics are not served")).ok();
        }
    }

    /// The address of the UDP socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    /// The descriptors, in the order that [`Sockets::from_fds`] expects. Other releases rely on this order.
    pub fn as_fds(&self) -> Vec<BorrowedFd<'_>> {
        [self.udp.as_fd(), self.tcp.as_fd()].into_iter().chain(self.monitor.as_ref().map(AsFd::as_fd)).collect()
    }

    /// Returns `None` when a descriptor is missing.
    pub fn from_fds(fds: impl IntoIterator<Item = OwnedFd>) -> Option<Sockets> {
        let mut fds = fds.into_iter();
        Some(Sockets { udp: fds.next()?.into(), tcp: fds.next()?.into(), monitor: fds.next().map(Into::into) })
    }

    /// Serves until `stop`, then finishes the queries that were accepted.
    #[coracle_tasks::boxed]
    pub async fn serve(&self, server: &Arc<Server>, stop: &CancellationToken) -> io::Result<()> {
        self.udp.set_nonblocking(true)?;
        let udp = tokio::net::UdpSocket::from_std(self.udp.try_clone()?)?;
        let tcp = register(&self.tcp)?;
        if let Some(listener) = &self.monitor {
            Task::until("DNS health server", stop, monitor(server.clone(), register(listener)?)).spawn();
        }
        let stopping = async {
            stop.cancelled().await;
            server.stop_accepting();
        };
        tokio::join!(server.clone().serve_udp(udp), server.clone().serve_tcp(tcp), stopping);
        // Clients retry what is still unanswered.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, server.drained()).await;
        Ok(())
    }
}

fn register(listener: &TcpListener) -> io::Result<tokio::net::TcpListener> {
    listener.set_nonblocking(true)?;
    tokio::net::TcpListener::from_std(listener.try_clone()?)
}

/// Serves on one port what CoreDNS serves on three. Source: its plugins `prometheus`, `health` and `ready`.
async fn monitor(server: Arc<Server>, listener: tokio::net::TcpListener) {
    let respond = move |path: &str| match path {
        "/metrics" => Response::text(&(server.metrics() + &coracle_monitor::metrics::encode_global())),
        "/health" | "/healthz" => Response::liveness("OK"),
        "/ready" | "/readyz" if server.is_complete() => Response::text("OK"),
        "/ready" | "/readyz" => Response::unavailable("kubernetes"),
        _ => Response::not_found(),
    };
    coracle_monitor::serve(listener, respond).await;
}
