//! Reads a Node's status.

use k8s_openapi::api::core::v1::Node;

/// Returns whether the Node's Ready condition is true.
#[must_use]
pub fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
