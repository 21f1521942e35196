//! Configuration of the service proxy.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use coracle_nft::Proto;
use coracle_plan_network::Mode;
use ipnet::IpNet;
use tokio::sync::watch;

/// The IPVS schedulers that can be chosen; the first is the default.
pub const IPVS_SCHEDULERS: [&str; 11] = ["rr", "wrr", "lc", "wlc", "lblc", "lblcr", "sh", "dh", "sed", "nq", "mh"];

/// The settings of one node's proxy.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// The part of the kernel that translates Service addresses.
    pub mode: Mode,
    /// One of [`IPVS_SCHEDULERS`].
    pub ipvs_scheduler: String,
    /// Name of the nftables table.
    pub table: String,
    /// Traffic to a ClusterIP from outside these networks is masqueraded. If empty, none is.
    pub pod_cidrs: Vec<IpNet>,
    /// Whether this node has a pod outside of `pod_cidrs`, which then count as empty: masquerading would hide that pod's
    /// address from NetworkPolicies. The sender may be dropped.
    pub has_pods_outside: watch::Receiver<bool>,
    /// The service CIDRs, one per family served.
    pub service_cidrs: Vec<IpNet>,
    /// The host's own sockets, which no Service may redirect.
    pub host_sockets: Vec<(Proto, SocketAddr)>,
    /// Ports that the cluster uses on the addresses of its nodes, even while nothing listens on them.
    pub reserved_ports: Vec<(Proto, u16)>,
    /// The hosts and TCP ports at which this machine reaches the API and etcd.
    pub servers: Vec<(String, u16)>,
    /// Ports that Services get even if the host or the cluster uses them.
    pub redirectable_ports: Vec<u16>,
    /// The names of the nodes whose endpoints are to be left out. The sender may be dropped.
    pub unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    /// The address of `/healthz` and `/livez`; `None` disables them. Source: `--healthz-bind-address`.
    pub healthz: Option<SocketAddr>,
    /// The address of `/metrics` and `/proxyMode`. Source: `--metrics-bind-address`.
    pub metrics: Option<SocketAddr>,
}

impl Config {
    /// Returns whether the cluster has Services of IPv6.
    pub(crate) fn has_ipv6(&self) -> bool {
        self.service_cidrs.iter().any(|cidr| cidr.addr().is_ipv6())
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            node_name: String::new(),
            mode: Mode::default(),
            ipvs_scheduler: IPVS_SCHEDULERS[0].to_owned(),
            table: "coracle-proxy".to_owned(),
            pod_cidrs: Vec::new(),
            has_pods_outside: watch::channel(false).1,
            service_cidrs: Vec::new(),
            host_sockets: Vec::new(),
            reserved_ports: Vec::new(),
            servers: Vec::new(),
            redirectable_ports: Vec::new(),
            unreachable_nodes: watch::channel(BTreeSet::new()).1,
            healthz: None,
            metrics: None,
        }
    }
}
