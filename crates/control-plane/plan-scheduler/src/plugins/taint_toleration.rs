//! TaintToleration: a pod must tolerate a node's taints.

use coracle_plan_core::node::{taints, tolerates};
use k8s_openapi::api::core::v1::Taint;

use super::TAINT_TOLERATION;
use crate::cluster::Cluster;
use crate::info::{NodeInfo, PodInfo};
use crate::plugin::{Plugin, PreFilter, filter, normalize};
use crate::status::Rejection;

/// The plugin that filters by `NoSchedule` and `NoExecute` taints, and scores by `PreferNoSchedule`.
#[derive(Debug)]
pub struct TaintToleration;

impl Plugin for TaintToleration {
    fn name(&self) -> &'static str {
        TAINT_TOLERATION
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn pre_filter<'a>(&'a self, _cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        Ok(filter(|node| {
            let is_hard = |taint: &&Taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute");
            let is_tolerated = |taint| tolerates(pod.tolerations(), taint);
            if !node.info.has_taints || taints(&node.info.node).iter().filter(is_hard).all(is_tolerated) {
                return Ok(());
            }
            Err(Rejection::unresolvable(TAINT_TOLERATION, "node(s) had untolerated taint(s)"))
        }))
    }

    /// Counts the `PreferNoSchedule` taints that the pod does not tolerate.
    fn score_node(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        let soft = taints(&node.node).iter().filter(|taint| taint.effect == "PreferNoSchedule");
        soft.filter(|taint| !tolerates(pod.tolerations(), taint)).count() as i64
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize(scores, true);
    }
}
