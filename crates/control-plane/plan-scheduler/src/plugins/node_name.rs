//! NodeName: a pod with `spec.nodeName` only fits that node.

use super::NODE_NAME;
use crate::info::{NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

pub fn filter(pod: &PodInfo, node: &NodeInfo) -> FilterResult {
    let requested = coracle_plan_core::pod::node_name(&pod.pod);
    if requested.is_empty() || requested == node.name() {
        return Ok(());
    }
    Err(Rejection::unresolvable(NODE_NAME, "node(s) didn't match the requested node name"))
}
