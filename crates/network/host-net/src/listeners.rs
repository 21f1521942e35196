//! Finds the sockets on which programs of the host listen. It binds none, so a program can always take a port.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use coracle_host::socket_table::{Socket, TCP_LISTENING, UDP_UNCONNECTED};
use coracle_nft::Proto;

use crate::error::Context as _;
use crate::{HostNet, Result};

/// How long a listener counts after it is gone, so that a restarting program keeps its port.
const RELEASE_DELAY: Duration = Duration::from_secs(5);

/// A listening TCP socket or an unconnected UDP socket. An unspecified address stands for all of the host's.
pub type Listener = (Proto, SocketAddr);

/// The listeners that were seen lately.
#[derive(Debug, Default)]
pub struct Listeners {
    last_seen: BTreeMap<Listener, Instant>,
}

impl Listeners {
    /// How often to scan while a port is of interest.
    pub const SCAN_INTERVAL: Duration = Duration::from_secs(2);

    /// Returns the listeners on these ports, at any address.
    pub async fn scan(&mut self, host: &dyn HostNet, ports: &BTreeSet<(Proto, u16)>) -> Result<BTreeSet<Listener>> {
        let protocols: BTreeSet<Proto> = ports.iter().map(|(protocol, _)| *protocol).collect();
        let now = Instant::now();
        for protocol in protocols {
            let found = host.listeners(protocol).await?;
            self.last_seen.extend(found.into_iter().map(|socket| ((protocol, socket), now)));
        }
        self.last_seen.retain(|(protocol, socket), seen| {
            ports.contains(&(*protocol, socket.port())) && now < *seen + RELEASE_DELAY
        });
        Ok(self.last_seen.keys().copied().collect())
    }
}

/// Reads the listeners of the calling thread's network namespace. Those of SCTP are not found.
pub async fn listening_sockets(protocol: Proto) -> Result<Vec<SocketAddr>> {
    let read = tokio::task::spawn_blocking(move || read_files(protocol)).await;
    read.map_err(io::Error::other).flatten().context(|| format!("read /proc/net/{}", protocol.name()))
}

fn read_files(protocol: Proto) -> io::Result<Vec<SocketAddr>> {
    let wanted_state = match protocol {
        Proto::Tcp => TCP_LISTENING,
        Proto::Udp => UDP_UNCONNECTED,
        Proto::Sctp => return Ok(Vec::new()),
    };
    let mut found = Vec::new();
    for suffix in ["", "6"] {
        let file = match std::fs::File::open(format!("/proc/thread-self/net/{}{suffix}", protocol.name())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        for line in BufReader::new(file).lines().skip(1) {
            match Socket::parse(&line?) {
                Some(socket) if socket.state == wanted_state => found.push(socket.address),
                // The kernel lists the listeners before all connections.
                Some(_) if protocol == Proto::Tcp => break,
                _ => {}
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_listeners_with_their_addresses() -> io::Result<()> {
        let tcp = std::net::TcpListener::bind("127.0.0.77:0")?;
        let udp = std::net::UdpSocket::bind("127.0.0.77:0")?;
        assert!(read_files(Proto::Tcp)?.contains(&tcp.local_addr()?));
        assert!(read_files(Proto::Udp)?.contains(&udp.local_addr()?));
        Ok(())
    }
}
