//! Configuration of the pod network.

use std::net::SocketAddr;
use std::path::PathBuf;

use coracle_nft::Proto;
use ipnet::IpNet;

use crate::OpenToPods;

/// The names and networks of one node's pod network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Name of the bridge; at most 15 bytes. Two clusters on one host need two names.
    pub bridge: String,
    /// Name of the nftables table.
    pub table: String,
    /// The node's pod CIDRs, at most one per family. Empty until the node has been assigned one.
    pub pod_cidrs: Vec<IpNet>,
    /// The service CIDRs, at most one per family. Each is routed to the bridge, so that the host reaches Services
    /// without a default route.
    pub service_cidrs: Vec<IpNet>,
    /// Traffic from pods to these networks is not masqueraded, nor is traffic to the pod CIDRs.
    pub non_masquerade_cidrs: Vec<IpNet>,
    /// The host's own sockets, which no host port may redirect.
    pub host_sockets: Vec<(Proto, SocketAddr)>,
    /// Ports that the cluster uses on the host's addresses even if nothing listens on them now. No host port gets them.
    pub reserved_ports: Vec<(Proto, u16)>,
    /// Ports that a host port gets even if a program of the host listens on them.
    pub redirectable_ports: Vec<u16>,
    /// What pods reach through a firewall that guards the host.
    pub open_to_pods: OpenToPods,
    /// The bridge of the nodes that run on this host. They and their pods reach the same ports as this node's pods.
    pub nodes_bridge: Option<String>,
    /// Whether the host gets the [`crate::forward_policy`] if this network has to turn forwarding on.
    pub drops_forwarded: bool,
    /// Whether other machines reach only the host's own addresses, and what those lead to.
    pub is_closed: bool,
    /// The networks of the pods that CNI plugins connect, which are not behind the bridge.
    pub plugin_cidrs: Vec<IpNet>,
    /// The MTU of pods and tunnels. `None` computes it from the host's links.
    pub mtu: Option<u32>,
    /// Whether the node has run with these ranges. A route of the host into a part of one then does not stop the start.
    pub has_run: bool,
    /// Directory of the journal of changed sysctls, shared by all clusters on the host. Sysctls last until a reboot, so
    /// it belongs below `/run`. With `None` there is no journal, and `reset` cannot restore them.
    pub state_dir: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            bridge: "coracle0".to_owned(),
            table: "coracle-network".to_owned(),
            pod_cidrs: Vec::new(),
            service_cidrs: Vec::new(),
            non_masquerade_cidrs: Vec::new(),
            host_sockets: Vec::new(),
            reserved_ports: Vec::new(),
            redirectable_ports: Vec::new(),
            open_to_pods: OpenToPods::All,
            nodes_bridge: None,
            drops_forwarded: false,
            is_closed: false,
            plugin_cidrs: Vec::new(),
            mtu: None,
            has_run: false,
            state_dir: None,
        }
    }
}
