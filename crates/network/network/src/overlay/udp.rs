//! The `udp` backend's data path: each IP packet travels as the payload of one UDP datagram, as in flannel.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use coracle_host_net::Tun;
use coracle_host_net::tunnel_socket::{self, Receiver, Sender, Sources};
use coracle_tasks::Task;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::Error;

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
    pub(super) async fn start(device: &str, port: u16, sources: Sources, routes: Routes) -> Result<Forwarder, Error> {
        let socket = bind(port, sources).await?;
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

pub(super) async fn bind(port: u16, sources: Sources) -> Result<(Sender, Receiver), Error> {
    let bound = tunnel_socket::bind(port, sources).await;
    bound.map_err(|error| Error::Overlay(format!("failed to listen on UDP port {port}: {error}")))
}

/// Forwards packets until the device or the socket fails. The overlay's table drops datagrams of other hosts.
async fn forward(mut tun: Tun, socket: (Sender, Receiver), routes: watch::Receiver<Routes>) -> io::Result<()> {
    let (mut sender, mut receiver) = socket;
    loop {
        tokio::select! {
            packets = tun.recv() => packets?.for_each(|packet| {
                if let Some(to) = destination(packet).and_then(|address| lookup(&routes.borrow().remote, address).copied()) {
                    sender.send(packet, to);
                }
            }),
            received = receiver.recv() => received?.0.for_each(|packet| deliver(&mut tun, &routes.borrow().local, packet)),
        }
        sender.flush();
        tun.flush();
    }
}

/// Passes a packet to the kernel if it is for a local pod, so that the tunnel leads nowhere else.
fn deliver(tun: &mut Tun, local: &[IpNet], packet: &[u8]) {
    if destination(packet).is_some_and(|address| local.iter().any(|cidr| cidr.contains(&address))) {
        tun.send(packet);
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
