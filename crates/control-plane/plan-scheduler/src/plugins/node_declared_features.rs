//! NodeDeclaredFeatures: a pod that needs a feature only fits nodes that declare it.
//! Source: `k8s.io/component-helpers/nodedeclaredfeatures`.

use super::NODE_DECLARED_FEATURES;
use crate::cluster::Cluster;
use crate::info::PodInfo;
use crate::plugin::{Plugin, PreFilter, filter};
use crate::status::Rejection;

const RESTART_ALL: &str = "RestartAllContainersOnContainerExits";

/// The plugin that compares the pod's needs with a node's `status.declaredFeatures`.
#[derive(Debug)]
pub struct NodeDeclaredFeatures;

impl Plugin for NodeDeclaredFeatures {
    fn name(&self) -> &'static str {
        NODE_DECLARED_FEATURES
    }

    fn pre_filter<'a>(&'a self, _cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        if !restarts_all(pod) {
            return Ok(None);
        }
        Ok(filter(|node| {
            let declared = node.info.node.status.as_ref().and_then(|status| status.declared_features.as_deref());
            if declared.unwrap_or_default().iter().any(|feature| feature == RESTART_ALL) {
                return Ok(());
            }
            Err(Rejection::unresolvable(NODE_DECLARED_FEATURES, "node(s) didn't match Pod's required features"))
        }))
    }
}

/// Returns whether any container has a `RestartAllContainers` restart rule.
fn restarts_all(pod: &PodInfo) -> bool {
    let containers =
        pod.spec().into_iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let mut rules = containers.flat_map(|container| container.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == "RestartAllContainers")
}
