//! Decides which of a Service's addresses and node ports it does not get.
//!
//! Whoever may write a Service chooses its `externalIPs` and node ports freely, and the rules for them apply to the
//! node's own traffic too.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use coracle_nft::{Family, Proto};
use coracle_well_known::ports;
use ipnet::IpNet;

use crate::service::{PortView, ServiceView};

/// The ports of DNS, BGP, etcd and the API. A node may need them at addresses that it cannot list.
const CLUSTER_PORTS: [(Proto, u16); 6] = [
    (Proto::Tcp, ports::DNS),
    (Proto::Udp, ports::DNS),
    (Proto::Tcp, ports::BGP),
    (Proto::Tcp, ports::ETCD_CLIENT),
    (Proto::Tcp, ports::ETCD_PEER),
    (Proto::Tcp, ports::API_SERVER),
];

/// What a node knows of the addresses and ports that Services must leave alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Guard {
    /// The addresses of this node's Node object.
    pub own_node: BTreeSet<IpAddr>,
    /// The addresses of the host's interfaces, which include those that it holds for a load balancer.
    pub interfaces: BTreeSet<IpAddr>,
    /// The networks to which the kernel routes packets from 127.0.0.1, sorted and without overlaps; `None` for all.
    pub loopback_networks: Option<Vec<IpNet>>,
    /// The addresses of the other Nodes.
    pub other_nodes: BTreeSet<IpAddr>,
    /// The pod CIDRs of all nodes.
    pub pod_networks: Vec<IpNet>,
    /// The ports that the cluster uses on the addresses of nodes, such as those of kubelets and tunnels.
    pub node_ports: BTreeSet<(Proto, u16)>,
    /// The sockets of this host that are in use or reserved. An unspecified address stands for all of the host's.
    pub listeners: BTreeSet<(Proto, SocketAddr)>,
    /// The TCP sockets at which API servers and etcd are reached.
    pub servers: BTreeSet<SocketAddr>,
    /// The ports for which an administrator has lifted these limits.
    pub allowed_ports: BTreeSet<u16>,
}

/// An address or a node port that a Service does not get on this node. `Display` says why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Withheld {
    /// `None` for a node port.
    address: Option<IpAddr>,
    protocol: Proto,
    port: u16,
    reason: Reason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    ClusterNetwork,
    ClusterTraffic,
    Listener,
    /// The other node decides, because only it knows its listeners. This is no problem to report.
    OtherNode,
}

impl fmt::Display for Withheld {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = self.protocol.name();
        let port = self.port;
        match self.address {
            Some(address) => write!(formatter, "{}/{protocol}", SocketAddr::new(address, port))?,
            None => write!(formatter, "node port {port}/{protocol}")?,
        }
        let why = match self.reason {
            Reason::ClusterNetwork => return formatter.write_str(" is in the cluster's pod or Service network"),
            Reason::OtherNode => return formatter.write_str(" is served by another node"),
            Reason::ClusterTraffic => "may carry the cluster's own traffic",
            Reason::Listener => "is used by the host",
        };
        write!(formatter, " {why} (--allow-redirect {port} on the nodes overrides this)")
    }
}

impl Guard {
    /// Returns the Service and its port without what is withheld, and adds the problems to `withheld`.
    pub(crate) fn screen(
        &self,
        service: &ServiceView,
        port: &PortView,
        endpoints: &[SocketAddr],
        service_cidrs: &[IpNet],
        withheld: &mut Vec<Withheld>,
    ) -> (ServiceView, PortView) {
        let protocol = port.protocol;
        let mut passes = |address, port, reason: Option<Reason>| {
            let problem = reason.filter(|reason| *reason != Reason::OtherNode);
            withheld.extend(problem.map(|reason| Withheld { address, protocol, port, reason }));
            reason.is_none()
        };
        let mut screened = service.without_ports();
        let mut port = port.clone();
        for (addresses, origin) in
            [(&mut screened.external_ips, Origin::Spec), (&mut screened.load_balancer_ips, Origin::Status)]
        {
            addresses.retain(|ip| {
                let is_internal =
                    ip.is_loopback() || service_cidrs.iter().chain(&self.pod_networks).any(|net| net.contains(ip));
                let reason = if is_internal {
                    Some(Reason::ClusterNetwork)
                } else {
                    self.check(*ip, protocol, port.port, origin)
                };
                passes(Some(*ip), port.port, reason)
            });
        }
        screened.own_external_ips =
            screened.external_ips.iter().copied().filter(|ip| self.own_node.contains(ip)).collect();

        // A node that has the load balancer's address connects from that address. Source: `allowFromNode` of kube-proxy.
        if screened.source_ranges.iter().any(|net| self.own_node.iter().any(|ip| net.contains(ip))) {
            screened.source_ranges.extend(screened.load_balancer_ips.iter().copied().map(IpNet::from));
        }

        if let Some(number) = port.node_port.filter(|number| !self.allowed_ports.contains(number)) {
            let family = Family::of(service.cluster_ip);
            if self.listeners_on(protocol, number).any(|address| address.is_unspecified()) {
                passes(None, number, Some(Reason::Listener));
                port.node_port = None;
            } else {
                for address in self.listeners_on(protocol, number).filter(|address| Family::of(*address) == family) {
                    passes(Some(address), number, Some(Reason::Listener));
                    port.listeners.push(address);
                }
            }
        }
        port.is_closed_on_loopback =
            port.node_port.is_some() && endpoints.iter().any(|endpoint| self.is_beyond_loopback(endpoint.ip()));
        (screened, port)
    }

    /// Whether the kernel would drop a packet from 127.0.0.1 that is translated to the address.
    fn is_beyond_loopback(&self, address: IpAddr) -> bool {
        let Some(networks) = &self.loopback_networks else { return false };
        let candidate = networks.get(networks.partition_point(|net| net.broadcast() < address));
        let is_routed = candidate.is_some_and(|net| net.contains(&address));
        address.is_ipv4() && !is_routed && !self.interfaces.contains(&address)
    }

    fn check(&self, address: IpAddr, protocol: Proto, port: u16, origin: Origin) -> Option<Reason> {
        if self.allowed_ports.contains(&port) {
            return None;
        }
        if protocol == Proto::Tcp && self.servers.contains(&SocketAddr::new(address, port)) {
            return Some(Reason::ClusterTraffic);
        }
        let is_cluster_port = CLUSTER_PORTS.contains(&(protocol, port));
        // Any other address in a status is a load balancer's, at which the host's programs are not to be reached.
        if self.own_node.contains(&address) || (origin == Origin::Spec && self.interfaces.contains(&address)) {
            let is_used = self.listeners_on(protocol, port).any(|at| at.is_unspecified() || at == address);
            is_used.then_some(Reason::Listener)
        } else if self.other_nodes.contains(&address) {
            let is_risky = origin == Origin::Spec || is_cluster_port || self.node_ports.contains(&(protocol, port));
            is_risky.then_some(Reason::OtherNode)
        } else {
            (origin == Origin::Spec && is_cluster_port).then_some(Reason::ClusterTraffic)
        }
    }

    /// Returns the addresses at which programs listen on the port.
    fn listeners_on(&self, protocol: Proto, port: u16) -> impl Iterator<Item = IpAddr> {
        let on_port = self.listeners.iter().filter(move |(of, socket)| (*of, socket.port()) == (protocol, port));
        on_port.map(|(_, socket)| socket.ip())
    }
}

/// Where a Service names an address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// In `externalIPs`.
    Spec,
    /// In its status, which a controller writes.
    Status,
}
