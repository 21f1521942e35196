//! Decides which of a Service's addresses and node ports it does not get.
//!
//! Whoever may write a Service chooses its `externalIPs` and node ports freely, and the rules for them apply to the
//! node's own traffic too.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use coracle_nft::Proto;
use coracle_well_known::ports;
use ipnet::IpNet;

use crate::service::{PortView, ServiceView};

/// The ports of DNS, BGP, etcd and the API. A node may need them at addresses that it cannot list.
pub const CLUSTER_PORTS: [(Proto, u16); 6] = [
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
    /// The addresses of the host's interfaces, which include those that it holds for the built-in load balancer.
    pub interfaces: BTreeSet<IpAddr>,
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
        let assigned = if service.has_floating_addresses { Origin::Floating } else { Origin::Status };
        for (addresses, origin) in
            [(&mut screened.external_ips, Origin::Spec), (&mut screened.load_balancer_ips, assigned)]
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
        port.node_port = port.node_port.filter(|number| {
            let is_used = !self.allowed_ports.contains(number) && self.has_listener(None, protocol, *number);
            passes(None, *number, is_used.then_some(Reason::Listener))
        });
        (screened, port)
    }

    fn check(&self, address: IpAddr, protocol: Proto, port: u16, origin: Origin) -> Option<Reason> {
        if self.allowed_ports.contains(&port) {
            return None;
        }
        if protocol == Proto::Tcp && self.servers.contains(&SocketAddr::new(address, port)) {
            return Some(Reason::ClusterTraffic);
        }
        let is_cluster_port = CLUSTER_PORTS.contains(&(protocol, port));
        if self.own_node.contains(&address) || (origin != Origin::Floating && self.interfaces.contains(&address)) {
            self.has_listener(Some(address), protocol, port).then_some(Reason::Listener)
        } else if self.other_nodes.contains(&address) {
            let is_risky = origin == Origin::Spec || is_cluster_port || self.node_ports.contains(&(protocol, port));
            is_risky.then_some(Reason::OtherNode)
        } else {
            (origin == Origin::Spec && is_cluster_port).then_some(Reason::ClusterTraffic)
        }
    }

    /// `None` asks for any address of the host.
    fn has_listener(&self, address: Option<IpAddr>, protocol: Proto, port: u16) -> bool {
        self.listeners.iter().any(|(of, socket)| {
            (*of, socket.port()) == (protocol, port)
                && (socket.ip().is_unspecified() || address.is_none_or(|address| address == socket.ip()))
        })
    }
}

/// Where a Service names an address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// In `externalIPs`.
    Spec,
    /// In its status, which a controller writes.
    Status,
    /// The same, from the range of the built-in load balancer. The host's programs are not to be reached there.
    Floating,
}
