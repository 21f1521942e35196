//! NodePorts: a pod's host ports must not be in use by another pod or by the node itself.

use coracle_plan_core::node::conflicts_with_host;

use super::NODE_PORTS;
use crate::cluster::Cluster;
use crate::info::{HostPort, PodInfo};
use crate::plugin::{Plugin, PreFilter, filter};
use crate::queue::ClusterEvent;
use crate::status::Rejection;

/// The plugin that rejects nodes with a conflicting host port.
#[derive(Debug)]
pub struct NodePorts;

impl Plugin for NodePorts {
    fn name(&self) -> &'static str {
        NODE_PORTS
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::PodRemoved]
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn pre_filter<'a>(&'a self, _cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        if pod.ports.is_empty() {
            return Ok(None);
        }
        Ok(filter(|node| {
            let is_taken = |wanted: &HostPort| {
                conflicts_with_host(&node.info.host_sockets, &wanted.address, &wanted.protocol, wanted.port)
                    || node
                        .pods()
                        .inspect(|other| coracle_budget::spend(other.ports.len()))
                        .flat_map(|other| &other.ports)
                        .any(|taken| wanted.conflicts(taken))
            };
            if !pod.ports.iter().any(is_taken) {
                return Ok(());
            }
            Err(Rejection::unschedulable(NODE_PORTS, "node(s) didn't have free ports for the requested pod ports"))
        }))
    }
}
