//! NodeUnschedulable: cordoned nodes take only pods that tolerate it.

use coracle_plan_core::node::tolerates;
use k8s_openapi::api::core::v1::Taint;

use super::NODE_UNSCHEDULABLE;
use crate::cluster::Cluster;
use crate::info::PodInfo;
use crate::plugin::{Plugin, PreFilter, filter};
use crate::status::Rejection;

/// The plugin that checks a node's `spec.unschedulable`.
#[derive(Debug)]
pub struct NodeUnschedulable;

impl Plugin for NodeUnschedulable {
    fn name(&self) -> &'static str {
        NODE_UNSCHEDULABLE
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn pre_filter<'a>(&'a self, _cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let key = "node.kubernetes.io/unschedulable".to_owned();
        let effect = "NoSchedule".to_owned();
        if tolerates(pod.tolerations(), &Taint { key, effect, ..Taint::default() }) {
            return Ok(None);
        }
        Ok(filter(|node| match node.info.is_unschedulable {
            true => Err(Rejection::unresolvable(NODE_UNSCHEDULABLE, "node(s) were unschedulable")),
            false => Ok(()),
        }))
    }
}
