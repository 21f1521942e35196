//! Finds out which ports of the node are in use. It binds none, so a program of the host can always take one.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_types::k8s_openapi::api::core::v1::{Node, Pod};
use coracle_nft::Proto;

use super::Error;
use crate::report::{Port, PortState, Report};

const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// How long a port stays taken after its listener is gone, so that a restarting program keeps it.
const RELEASE_DELAY: Duration = Duration::from_secs(5);
/// The states `TCP_LISTEN` and `TCP_CLOSE`; the latter is that of an unconnected UDP socket.
const LISTENING: &str = "0A";
const UNCONNECTED: &str = "07";

#[derive(Default)]
pub(super) struct Ports {
    /// The time and the ports of the last scan.
    scanned: Option<(Instant, BTreeSet<Port>)>,
    last_seen: BTreeMap<Port, Instant>,
}

impl Ports {
    pub async fn check(
        &mut self,
        node: &Node,
        wanted: &BTreeSet<Port>,
        reserved: &BTreeSet<Port>,
        now: Instant,
    ) -> Result<BTreeMap<Port, PortState>, Error> {
        if self.scanned.is_none() {
            // This process has restarted, and so may the Ingress controller in it.
            let taken = Report::of(node).ports.into_iter().filter(|(_, state)| *state == PortState::Listener);
            self.last_seen = taken.map(|(port, _)| (port, now)).collect();
        }
        if self.scanned.as_ref().is_none_or(|(at, ports)| now >= *at + SCAN_INTERVAL || ports != wanted) {
            let (addresses, ports) = (crate::view::node_addresses(node), wanted.clone());
            let scan = tokio::task::spawn_blocking(move || listeners(&addresses, &ports)).await;
            let found = scan.map_err(io::Error::other).flatten();
            let found = found.map_err(|cause| Error::File { path: "/proc/net".into(), cause })?;
            self.last_seen.extend(found.into_iter().map(|port| (port, now)));
            self.last_seen.retain(|port, seen| wanted.contains(port) && now < *seen + RELEASE_DELAY);
            self.scanned = Some((now, wanted.clone()));
        }
        let state = |port: &Port| match port {
            _ if reserved.contains(port) => PortState::Reserved,
            _ if self.last_seen.contains_key(port) => PortState::Listener,
            _ => PortState::Free,
        };
        Ok(wanted.iter().map(|port| (*port, state(port))).collect())
    }
}

pub(super) fn reserved(host_sockets: &[SocketAddr], pods: &[Arc<Pod>]) -> BTreeSet<Port> {
    let own = host_sockets.iter().filter(|socket| socket.ip().is_unspecified());
    let has_ended = |pod: &Pod| {
        matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
    };
    // A pod in the host's network is a listener like any other.
    let specs = pods.iter().filter(|pod| !has_ended(pod)).filter_map(|pod| pod.spec.as_ref());
    let specs = specs.filter(|spec| spec.host_network != Some(true));
    let containers = specs.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let mapped = containers.flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
        let is_loopback = port.host_ip.as_ref().is_some_and(|ip| ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()));
        Port::new(port.protocol.as_deref(), port.host_port.filter(|_| !is_loopback)?)
    });
    own.map(|socket| Port(Proto::Tcp, socket.port())).chain(mapped).collect()
}

/// Returns those of the ports on which a socket receives at one of the addresses.
fn listeners(addresses: &[IpAddr], ports: &BTreeSet<Port>) -> io::Result<BTreeSet<Port>> {
    let mut found = BTreeSet::new();
    for (protocol, wanted_state) in [(Proto::Tcp, LISTENING), (Proto::Udp, UNCONNECTED)] {
        for suffix in ["", "6"].into_iter().filter(|_| ports.iter().any(|port| port.0 == protocol)) {
            let file = match std::fs::File::open(format!("/proc/net/{}{suffix}", protocol.name())) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            for line in BufReader::new(file).lines().skip(1) {
                match parse_socket(&line?) {
                    Some((local, state)) if state == wanted_state => {
                        let receives = local.ip().is_unspecified() || addresses.contains(&local.ip());
                        found.extend(Some(Port(protocol, local.port())).filter(|it| receives && ports.contains(it)));
                    }
                    // The kernel lists the listeners before all connections.
                    Some(_) if protocol == Proto::Tcp => break,
                    _ => {}
                }
            }
        }
    }
    Ok(found)
}

/// Returns the local address and the state from a line of `/proc/net/tcp` and its kin.
fn parse_socket(line: &str) -> Option<(SocketAddr, &str)> {
    let mut fields = line.split_whitespace().skip(1);
    let ((address, port), state) = (fields.next()?.split_once(':')?, fields.nth(1)?);
    let word = |start: usize| Some(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ipv4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ip = ipv4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some((SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?), state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_listeners_at_the_given_addresses() -> io::Result<()> {
        let (tcp, udp) = (std::net::TcpListener::bind("127.0.0.77:0")?, std::net::UdpSocket::bind("127.0.0.77:0")?);
        let ports = [Port(Proto::Tcp, tcp.local_addr()?.port()), Port(Proto::Udp, udp.local_addr()?.port())].into();
        assert_eq!(listeners(&[[127, 0, 0, 77].into()], &ports)?, ports);
        assert_eq!(listeners(&[[127, 0, 0, 78].into()], &ports)?, BTreeSet::new());
        let mapped = parse_socket("0: 0000000000000000FFFF0000010200C0:0016 00000000000000000000000000000000:0000 0A");
        assert_eq!(mapped, Some((([192, 0, 2, 1], 22).into(), LISTENING)));
        Ok(())
    }
}
