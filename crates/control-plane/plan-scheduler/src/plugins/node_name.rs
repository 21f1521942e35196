//! NodeName: a pod with `spec.nodeName` only fits that node.

use super::NODE_NAME;
use crate::cluster::Cluster;
use crate::info::PodInfo;
use crate::plugin::{Plugin, PreFilter, filter};
use crate::status::Rejection;

/// The plugin that compares `spec.nodeName` with the node's name.
#[derive(Debug)]
pub struct NodeName;

impl Plugin for NodeName {
    fn name(&self) -> &'static str {
        NODE_NAME
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn pre_filter<'a>(&'a self, _cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let requested = coracle_plan_core::pod::node_name(pod.pod());
        if requested.is_empty() {
            return Ok(None);
        }
        Ok(filter(move |node| match requested == node.info.name() {
            true => Ok(()),
            false => Err(Rejection::unresolvable(NODE_NAME, "node(s) didn't match the requested node name")),
        }))
    }
}
