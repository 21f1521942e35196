//! Finds out which ports of the node are in use. It binds none, so a program of the host can always take one.

use std::collections::{BTreeMap, BTreeSet};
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
            let found = listeners(&crate::view::node_addresses(node), wanted).await?;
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
    let mapped = pods.iter().filter_map(|pod| crate::view::contained(&**pod, || host_ports(pod))).flatten();
    own.map(|socket| Port(Proto::Tcp, socket.port())).chain(mapped).collect()
}

fn host_ports(pod: &Pod) -> Vec<Port> {
    let has_ended =
        matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"));
    // A pod in the host's network is a listener like any other.
    let spec = pod.spec.iter().filter(|spec| !has_ended && spec.host_network != Some(true));
    let containers = spec.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let mapped = containers.flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
        let is_loopback = port.host_ip.as_ref().is_some_and(|ip| ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()));
        Port::new(port.protocol.as_deref(), port.host_port.filter(|_| !is_loopback)?)
    });
    mapped.collect()
}

/// Returns those of the ports on which a socket receives at one of the addresses.
async fn listeners(addresses: &[IpAddr], ports: &BTreeSet<Port>) -> Result<BTreeSet<Port>, Error> {
    let mut found = BTreeSet::new();
    for protocol in [Proto::Tcp, Proto::Udp] {
        if ports.iter().any(|port| port.0 == protocol) {
            let mut sockets = coracle_host_net::listening_sockets(protocol).await?;
            sockets.retain(|socket| socket.ip().is_unspecified() || addresses.contains(&socket.ip()));
            found
                .extend(sockets.iter().map(|socket| Port(protocol, socket.port())).filter(|port| ports.contains(port)));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn finds_listeners_at_the_given_addresses() -> Result<(), Box<dyn std::error::Error>> {
        let tcp = std::net::TcpListener::bind("127.0.0.77:0")?;
        let udp = std::net::UdpSocket::bind("127.0.0.77:0")?;
        let ports = [Port(Proto::Tcp, tcp.local_addr()?.port()), Port(Proto::Udp, udp.local_addr()?.port())].into();
        assert_eq!(listeners(&[[127, 0, 0, 77].into()], &ports).await?, ports);
        assert_eq!(listeners(&[[127, 0, 0, 78].into()], &ports).await?, BTreeSet::new());
        Ok(())
    }
}
