//! NodePorts: two pods of a node cannot have the same host port, nor one that the node itself uses.

use coracle_plan_core::node::is_of_host;

use super::NODE_PORTS;
use crate::info::{HostPort, NodeInfo, PodInfo};
use crate::status::{Rejection, Verdict};

pub fn filter(pod: &PodInfo, node: &NodeInfo) -> Verdict {
    let is_taken = |wanted: &HostPort| {
        is_of_host(&node.host_sockets, &wanted.address, &wanted.protocol, wanted.port)
            || node.pods.iter().flat_map(|other| &other.ports).any(|taken| wanted.conflicts(taken))
    };
    if !pod.ports.iter().any(is_taken) {
        return Ok(());
    }
    Err(Rejection::unschedulable(NODE_PORTS, "node(s) didn't have free ports for the requested pod ports"))
}
