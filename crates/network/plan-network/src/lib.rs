//! Plans the rules for Services and their EndpointSlices, for nftables, iptables or IPVS.
//!
//! The [`Planner`] holds each Service's part of the table. [`Planner::set`] takes one Service with its slices and
//! returns the changes for one transaction; [`Planner::full_table`] returns the whole table. [`Settings`] has the
//! address family, the node and the CIDRs.
//!
//! The chain `services` looks up a packet's destination in one verdict map: `service-ips`, or `service-nodeports` for a
//! local destination. That leads to the chain of the Service port, which DNATs to a random endpoint. With session
//! affinity, each endpoint has its own chain. Ports without endpoints are in separate maps and are rejected or dropped.
//! The cost per packet therefore does not depend on the number of Services.
//!
//! Each Service owns a part ([`coracle_nft::Parts`]) of the table, so a change of one endpoint is the difference
//! between two such parts: a few netlink messages, regardless of the table's size. When two Services claim the same
//! address and port, the first by name wins. The [`Guard`] withholds the addresses and node ports that would take the
//! cluster's own traffic or a port of the host, and a node port on 127.0.0.1 whose packets the kernel would drop.
//!
//! The other modes start from the same decisions, which [`Planner::ports`] lists. [`iptables`] renders them as rules.
//! [`ipvs`] turns them into virtual servers, beside a variant of the table that leaves the choice of an endpoint to IPVS.
//!
//! Endpoint selection, local traffic policies, terminating endpoints and zone hints behave as in upstream's kube-proxy.
//! This crate uses no netlink, clock or API client.

mod base;
mod endpoints;
pub mod explain;
mod guard;
pub mod iptables;
pub mod ipvs;
mod memory;
mod name;
mod planner;
mod ports;
mod service;
mod service_rules;

pub use base::DESTINATION_MAPS;
pub use guard::{Guard, Withheld};
pub use memory::namespace_bytes_max;
pub use name::ServiceName;
pub use planner::{HealthCheck, Planner};
pub use ports::ServicePort;

use std::net::SocketAddr;

use coracle_nft::{Family, Proto};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The part of the kernel that translates Service addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// One nftables table, with maps from Service addresses to chains.
    #[default]
    Nftables,
    /// Chains with kube-proxy's names.
    Iptables,
    /// IPVS virtual servers.
    Ipvs,
}

impl Mode {
    /// Every mode.
    pub const ALL: [Mode; 3] = [Mode::Nftables, Mode::Iptables, Mode::Ipvs];

    /// The value of kube-proxy's `--proxy-mode`.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Nftables => "nftables",
            Mode::Iptables => "iptables",
            Mode::Ipvs => "ipvs",
        }
    }
}

/// The inputs of the rules that do not come from Services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The part of the kernel that translates Service addresses.
    pub mode: Mode,
    /// The IP family to plan for. A dual-stack node has a planner for each.
    pub family: Family,
    /// The node that the rules are for.
    pub node: Node,
    /// Packets to an unallocated address in these networks are dropped.
    pub service_cidrs: Vec<IpNet>,
    /// The host's own sockets, which no Service may redirect, whatever addresses and ports it names.
    pub host_sockets: Vec<(Proto, SocketAddr)>,
}

/// The properties of the node that the rules depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Node {
    /// The name of this node's Node object.
    pub name: String,
    /// Label `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
    /// Traffic to a ClusterIP from outside these networks is masqueraded. If empty, none is.
    pub pod_cidrs: Vec<IpNet>,
    /// Whether `nf_conntrack_tcp_be_liberal` is set, so that conntrack translates TCP segments outside the window too.
    pub has_liberal_conntrack: bool,
}

impl Settings {
    /// Returns the networks from and to which a TCP segment is dropped if conntrack calls it invalid. Such a segment gets
    /// no NAT, so its receiver would reset the connection. Source: the chain `KUBE-FORWARD` of kube-proxy.
    ///
    /// kube-proxy drops them in all forwarded traffic, which breaks the asymmetric routes of a host that also is a router.
    pub(crate) fn checked_networks(&self) -> Vec<IpNet> {
        if self.node.has_liberal_conntrack {
            return Vec::new();
        }
        let pods =
            Vec::from_iter(self.node.pod_cidrs.iter().copied().filter(|net| Family::of(net.addr()) == self.family));
        if !pods.is_empty() {
            return pods;
        }
        vec![if self.family == Family::Ip { Ipv4Net::default().into() } else { Ipv6Net::default().into() }]
    }

    /// Returns the addresses of the host at which no rule refuses or drops connections to a node port. The kernel refuses
    /// what is not translated there, and no load balancer connects to them.
    pub(crate) fn unfiltered_addresses(&self) -> Vec<IpNet> {
        if self.family == Family::Ip { vec![self.family.loopback()] } else { self.family.untranslatable() }
    }
}
