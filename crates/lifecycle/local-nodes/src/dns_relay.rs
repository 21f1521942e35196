//! Makes the host's name servers on loopback, such as systemd-resolved's stub, available in a node's network namespace.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use coracle_resolve::ResolvConf;
use coracle_tasks::Task;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

/// The file that image pulls use, whatever `--resolv-conf` says.
const HOST_RESOLV_CONF: &str = "/etc/resolv.conf";
/// Further queries are dropped, and their clients retry.
const IN_FLIGHT_MAX: usize = 256;
/// Source: RFC 6891.
const DATAGRAM_BYTES_MAX: usize = 4096;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// Relays until the returned tasks are dropped.
pub fn start(netns: &Path, resolv_conf: &Path) -> JoinSet<()> {
    let files = [Path::new(HOST_RESOLV_CONF), resolv_conf];
    let servers = files.into_iter().flat_map(|path| ResolvConf::read(path).unwrap_or_default().effective_nameservers());
    let servers: BTreeSet<SocketAddr> = servers.map(|server| server.address).collect();
    let mut tasks = JoinSet::new();
    for server in servers.into_iter().filter(|server| server.ip().is_loopback()) {
        match bind(netns, server) {
            Ok((udp, tcp)) => {
                Task::endless("DNS relay", relay_udp(Arc::new(udp), server)).spawn_in(&mut tasks);
                Task::endless("DNS relay", relay_tcp(tcp, server)).spawn_in(&mut tasks);
            }
            Err(error) => tracing::warn!("a local node cannot use the name server {server}: {error:#}"),
        }
    }
    tasks
}

fn bind(netns: &Path, address: SocketAddr) -> Result<(UdpSocket, TcpListener)> {
    let bind = || (std::net::UdpSocket::bind(address), std::net::TcpListener::bind(address));
    let (udp, tcp) = coracle_host::netns::run_in(netns, bind)?;
    let udp = udp?;
    let tcp = tcp?;
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    Ok((UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?))
}

async fn relay_udp(socket: Arc<UdpSocket>, server: SocketAddr) {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let mut exchanges = JoinSet::new();
    loop {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        let Ok((size, client)) = socket.recv_from(&mut buffer).await else {
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        };
        let socket = socket.clone();
        spawn_exchange(&mut exchanges, async move {
            let upstream = UdpSocket::bind((any, 0)).await?;
            upstream.connect(server).await?;
            upstream.send(&buffer[..size]).await?;
            let size = upstream.recv(&mut buffer).await?;
            socket.send_to(&buffer[..size], client).await.map(drop)
        });
    }
}

async fn relay_tcp(listener: TcpListener, server: SocketAddr) {
    let mut exchanges = JoinSet::new();
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        };
        spawn_exchange(&mut exchanges, async move {
            tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await.map(drop)
        });
    }
}

fn spawn_exchange(exchanges: &mut JoinSet<()>, exchange: impl Future<Output = io::Result<()>> + Send + 'static) {
    while exchanges.try_join_next().is_some() {}
    if exchanges.len() < IN_FLIGHT_MAX {
        Task::request("DNS relay query", async move {
            if let Ok(Err(error)) = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await {
                tracing::debug!(%error, "failed to relay a DNS query of a local node");
            }
        })
        .spawn_in(exchanges);
    }
}
