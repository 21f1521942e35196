//! TaintToleration: a pod must tolerate a node's taints.

use coracle_api_types::k8s_openapi::api::core::v1::Taint;
use coracle_plan_core::node::taints;
pub use coracle_plan_core::node::tolerates;

use super::TAINT_TOLERATION;
use crate::info::{NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

pub fn filter(pod: &PodInfo, node: &NodeInfo) -> FilterResult {
    let is_hard = |taint: &&Taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute");
    if taints(&node.node).iter().filter(is_hard).all(|taint| tolerates(pod.tolerations(), taint)) {
        return Ok(());
    }
    Err(Rejection::unresolvable(TAINT_TOLERATION, "node(s) had untolerated taint(s)"))
}

/// How many `PreferNoSchedule` taints the pod does not tolerate: fewer is better.
#[must_use]
pub fn score(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let is_untolerated = |taint: &&Taint| taint.effect == "PreferNoSchedule" && !tolerates(pod.tolerations(), taint);
    i64::try_from(taints(&node.node).iter().filter(is_untolerated).count()).unwrap_or(i64::MAX)
}
