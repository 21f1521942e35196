//! NodeDeclaredFeatures: a pod that needs a feature only fits nodes that declare it.
//! Source: `k8s.io/component-helpers/nodedeclaredfeatures`.

use super::NODE_DECLARED_FEATURES;
use crate::info::{NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

const RESTART_ALL: &str = "RestartAllContainersOnContainerExits";

pub fn filter(pod: &PodInfo, node: &NodeInfo) -> FilterResult {
    if !restarts_all(pod) {
        return Ok(());
    }
    let declared = node.node.status.as_ref().and_then(|status| status.declared_features.as_deref());
    if declared.unwrap_or_default().iter().any(|feature| feature == RESTART_ALL) {
        return Ok(());
    }
    Err(Rejection::unresolvable(NODE_DECLARED_FEATURES, "node(s) didn't match Pod's required features"))
}

/// Returns whether any container has a `RestartAllContainers` restart rule.
fn restarts_all(pod: &PodInfo) -> bool {
    let containers =
        pod.spec().into_iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let mut rules = containers.flat_map(|container| container.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == "RestartAllContainers")
}
