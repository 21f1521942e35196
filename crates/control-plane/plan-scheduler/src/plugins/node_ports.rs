//! NodePorts: a pod's host ports must not be in use by another pod or by the node itself.

use coracle_plan_core::node::conflicts_with_host;

use super::NODE_PORTS;
use crate::info::{HostPort, NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

pub fn filter(pod: &PodInfo, node: &NodeInfo) -> FilterResult {
    let is_taken = |requested: &HostPort| {
        conflicts_with_host(&node.host_sockets, &requested.address, &requested.protocol, requested.port)
            || node.pods.iter().flat_map(|other| &other.ports).any(|taken| requested.conflicts(taken))
    };
    if !pod.ports.iter().any(is_taken) {
        return Ok(());
    }
    Err(Rejection::unschedulable(NODE_PORTS, "node(s) didn't have free ports for the requested pod ports"))
}
