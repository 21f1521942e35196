//! The `udp` backend's data path: each IP packet travels as the payload of one UDP datagram, as in flannel.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use coracle_host_net::Tun;
use coracle_tasks::Task;
use ipnet::IpNet;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::Error;

pub(super) const PACKET_BYTES_MAX: usize = 65_535;

/// Where packets may go.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Routes {
    pub(super) local: Vec<IpNet>,
    pub(super) remote: BTreeMap<IpNet, SocketAddr>,
}

/// The task that forwards the packets of the TUN device.
pub(super) struct Forwarder {
    routes: watch::Sender<Routes>,
    task: AbortOnDropHandle<()>,
}

impl Forwarder {
    pub(super) async fn start(device: &str, port: u16, routes: Routes) -> Result<Forwarder, Error> {
        let socket = Socket::bind(port).await?;
        let tun = Tun::open(device)?;
        let (routes, receiver) = watch::channel(routes);
        let task = Task::finite("UDP tunnel", async move {
            if let Err(error) = forward(tun, socket, receiver).await {
                tracing::warn!(%error, "the tunnel failed; opening it again");
            }
        })
        .spawn();
        Ok(Forwarder { routes, task: AbortOnDropHandle::new(task) })
    }

    pub(super) fn is_running(&self) -> bool {
        !self.task.is_finished()
    }

    pub(super) fn set_routes(&self, routes: Routes) {
        self.routes.send_replace(routes);
    }
}

/// A UDP socket for both families, or for IPv4 on a host without IPv6.
pub(super) struct Socket {
    socket: UdpSocket,
    dual_stack: bool,
}

impl Socket {
    pub(super) async fn bind(port: u16) -> Result<Socket, Error> {
        let bound = match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).await {
            Ok(socket) => Ok(Socket { socket, dual_stack: true }),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
            Err(_) => {
                UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).await.map(|socket| Socket { socket, dual_stack: false })
            }
        };
        bound.map_err(|error| Error::Overlay(format!("failed to listen on UDP port {port}: {error}")))
    }

    /// Cancel safe.
    pub(super) async fn recv(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, from) = self.socket.recv_from(buffer).await?;
        Ok((length, SocketAddr::new(from.ip().to_canonical(), from.port())))
    }

    /// A datagram that cannot be sent at once is lost, as on any link.
    pub(super) fn send(&self, datagram: &[u8], to: SocketAddr) {
        let to = match to.ip() {
            IpAddr::V4(address) if self.dual_stack => SocketAddr::new(address.to_ipv6_mapped().into(), to.port()),
            _ => to,
        };
        if let Err(error) = self.socket.try_send_to(datagram, to) {
            tracing::trace!(%error, %to, "dropped a tunnel packet");
        }
    }
}

/// Forwards packets until the device or the socket fails. The overlay's table drops datagrams of other hosts.
async fn forward(tun: Tun, socket: Socket, routes: watch::Receiver<Routes>) -> io::Result<()> {
    let (mut outgoing, mut incoming) = (vec![0; PACKET_BYTES_MAX], vec![0; PACKET_BYTES_MAX]);
    loop {
        tokio::select! {
            length = tun.recv(&mut outgoing) => {
                let packet = &outgoing[..length?];
                if let Some(to) = destination(packet).and_then(|address| lookup(&routes.borrow().remote, address).copied()) {
                    socket.send(packet, to);
                }
            }
            received = socket.recv(&mut incoming) => deliver(&tun, &routes.borrow().local, &incoming[..received?.0]),
        }
    }
}

/// Passes a packet to the kernel if it is for a local pod, so that the tunnel leads nowhere else.
fn deliver(tun: &Tun, local: &[IpNet], packet: &[u8]) {
    if destination(packet).is_some_and(|address| local.iter().any(|cidr| cidr.contains(&address)))
        && let Err(error) = tun.send(packet)
    {
        tracing::trace!(%error, "dropped a tunnel packet");
    }
}

/// The value of the CIDR that contains the address. The CIDRs are disjoint.
pub(super) fn lookup<T>(cidrs: &BTreeMap<IpNet, T>, address: IpAddr) -> Option<&T> {
    let (cidr, value) = cidrs.range(..=IpNet::from(address)).next_back()?;
    cidr.contains(&address).then_some(value)
}

/// The destination address of an IP packet.
pub(super) fn destination(packet: &[u8]) -> Option<IpAddr> {
    match packet.first()? >> 4 {
        4 => Some((*packet.get(16..)?.first_chunk::<4>()?).into()),
        6 => Some((*packet.get(24..)?.first_chunk::<16>()?).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_packets_have_no_destination() {
        for (version, header_bytes) in [(0x45, 20), (0x60, 40)] {
            let packet = vec![version; header_bytes];
            assert!(destination(&packet).is_some());
            assert!((0..header_bytes).all(|length| destination(&packet[..length]).is_none()));
        }
        assert_eq!(destination(&[0x10; 64]), None);
    }

    #[test]
    fn finds_the_containing_cidr() {
        let cidrs: BTreeMap<IpNet, &str> =
            ["10.0.1.0/24", "10.0.3.0/24", "fd00::/64"].map(|cidr| (cidr.parse().expect("a CIDR"), cidr)).into();
        let find = |address: &str| lookup(&cidrs, address.parse().expect("an address")).copied();
        assert_eq!([find("10.0.1.0"), find("10.0.1.255")], [Some("10.0.1.0/24"); 2]);
        assert_eq!(find("fd00::7"), Some("fd00::/64"));
        assert_eq!([find("10.0.0.9"), find("10.0.2.1"), find("fc00::1")], [None; 3]);
    }
}
