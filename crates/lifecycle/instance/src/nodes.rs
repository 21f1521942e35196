//! What agents and the control plane both know about a Node.

use std::net::IpAddr;

use coracle_api_types::k8s_openapi::api::core::v1::Node;
pub use coracle_api_types::node::is_ready;
use coracle_well_known::{names, ports};
use ipnet::IpNet;

/// The annotation of Nodes that run an agent. Its value is Coracle's version.
pub const AGENT_ANNOTATION: &str = names::AGENT;

/// The annotation with which a worker asks the control plane to delete its Node. Its value is the Node's UID.
pub const LEAVE_ANNOTATION: &str = names::LEAVE;

/// The label of the Nodes of control planes, which a node cannot set.
pub const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The port of cluster DNS on each node.
pub const DNS_PORT: u16 = ports::DNS;

/// The port of its metrics. Source: CoreDNS' plugin `prometheus`.
pub const DNS_MONITOR_PORT: u16 = ports::DNS_METRICS;

/// Returns the IP addresses in the Node's status.
pub fn addresses_of(node: &Node) -> impl Iterator<Item = IpAddr> {
    node.status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten())
        .filter_map(|entry| entry.address.parse().ok())
}

/// Returns the Node's pod CIDR in the IP family of `family`.
pub fn pod_cidr_of(node: &Node, family: IpAddr) -> Option<IpNet> {
    let mut cidrs = node.spec.as_ref()?.pod_cidrs.iter().flatten().filter_map(|cidr| cidr.parse::<IpNet>().ok());
    cidrs.find(|cidr| cidr.addr().is_ipv4() == family.is_ipv4())
}
