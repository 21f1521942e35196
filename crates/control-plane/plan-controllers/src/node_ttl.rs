//! Tells kubelets how long they may cache Secrets and ConfigMaps. Source: `pkg/controller/ttl`.

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::{Action, Plan};
use k8s_openapi::api::core::v1::Node;

const ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";
/// The seconds, and the fewest and most nodes for them. The ranges overlap, so that a single node cannot flip the value.
const STEPS: [(u32, usize, usize); 5] =
    [(0, 0, 100), (15, 90, 500), (30, 450, 1000), (60, 900, 2000), (300, 1800, usize::MAX)];

/// Returns the TTL for this number of nodes that is nearest to the `current` one.
#[must_use]
pub fn seconds(current: u32, nodes: usize) -> u32 {
    let fitting = STEPS.into_iter().filter(|(_, fewest, most)| (*fewest..=*most).contains(&nodes));
    fitting.map(|(seconds, ..)| seconds).min_by_key(|seconds| seconds.abs_diff(current)).unwrap_or(current)
}

/// Returns whether the node has this TTL.
#[must_use]
pub fn is_set(node: &Node, seconds: u32) -> bool {
    node.annotation(ANNOTATION).and_then(|text| text.parse::<u32>().ok()) == Some(seconds)
}

/// Sets the node's annotation.
#[must_use]
pub fn plan(node: &Node, seconds: u32) -> Plan {
    if is_set(node, seconds) {
        return Plan::nothing();
    }
    Plan::from(vec![Action::merge(node, "", json!({"metadata": {"annotations": {ANNOTATION: seconds.to_string()}}}))])
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_ttl_lags_behind_the_size() {
        let mut current = 0;
        for (nodes, expected) in [(100, 0), (101, 15), (90, 15), (89, 0), (5000, 300), (950, 60)] {
            current = super::seconds(current, nodes);
            assert_eq!(current, expected, "{nodes} nodes");
        }
    }
}
