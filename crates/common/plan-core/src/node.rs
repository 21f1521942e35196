//! Node affinity, tolerations and host ports. Source: `k8s.io/component-helpers/scheduling/corev1`.

use std::net::{IpAddr, SocketAddr};

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration,
};

/// Whether a host port conflicts with a TCP socket that the node itself listens on. No host IP means all addresses.
#[must_use]
pub fn conflicts_with_host(sockets: &[SocketAddr], host_ip: &str, protocol: &str, port: i32) -> bool {
    let address = host_ip.parse::<IpAddr>().ok().filter(|address| !address.is_unspecified());
    let overlaps = |socket: &SocketAddr| {
        let bound_ip = socket.ip();
        i32::from(socket.port()) == port
            && (bound_ip.is_unspecified() || address.is_none_or(|address| address == bound_ip))
    };
    protocol == "TCP" && sockets.iter().any(overlaps)
}

fn requirement_matches(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    coracle_budget::spend(1 + values.len());
    let listed = |value: &str| values.iter().any(|candidate| candidate == value);
    let number = |text: &str| text.parse::<i64>().ok();
    match (requirement.operator.as_str(), value) {
        ("In", Some(value)) => listed(value),
        ("NotIn", value) => value.is_none_or(|value| !listed(value)),
        ("Exists", value) => value.is_some(),
        ("DoesNotExist", value) => value.is_none(),
        ("Gt" | "Lt", Some(value)) => match (number(value), values.first().and_then(|bound| number(bound))) {
            (Some(value), Some(bound)) if requirement.operator == "Gt" => value > bound,
            (Some(value), Some(bound)) => value < bound,
            _ => false,
        },
        _ => false,
    }
}

/// A term without requirements matches nothing.
#[must_use]
pub fn term_matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    let by_label =
        |requirement: &NodeSelectorRequirement| requirement_matches(requirement, node.label(&requirement.key));
    let by_field = |requirement: &NodeSelectorRequirement| {
        requirement.key == "metadata.name" && requirement_matches(requirement, Some(node.name()))
    };
    !(expressions.is_empty() && fields.is_empty()) && expressions.iter().all(by_label) && fields.iter().all(by_field)
}

/// One of the terms must match.
#[must_use]
pub fn selector_matches(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| term_matches(term, node))
}

/// Whether `nodeSelector` and required node affinity allow the node.
#[must_use]
pub fn affinity_allows(spec: &PodSpec, node: &Node) -> bool {
    let selected = spec.node_selector.iter().flatten().all(|(key, value)| node.label(key) == Some(value));
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required =
        affinity.and_then(|node_affinity| node_affinity.required_during_scheduling_ignored_during_execution.as_ref());
    selected && required.is_none_or(|selector| selector_matches(selector, node))
}

/// Source: `core/v1 Toleration.ToleratesTaint`.
#[must_use]
pub fn tolerates_one(toleration: &Toleration, taint: &Taint) -> bool {
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let key = toleration.key.as_deref().unwrap_or_default();
    if (!effect.is_empty() && effect != taint.effect) || (!key.is_empty() && key != taint.key) {
        return false;
    }
    let tolerated = toleration.value.as_deref().unwrap_or_default();
    let actual = taint.value.as_deref().unwrap_or_default();
    match toleration.operator.as_deref().unwrap_or_default() {
        "" | "Equal" => tolerated == actual,
        "Exists" => true,
        "Gt" | "Lt" => match (tolerated.parse::<i64>(), actual.parse::<i64>()) {
            (Ok(tolerated), Ok(actual)) if toleration.operator.as_deref() == Some("Gt") => actual > tolerated,
            (Ok(tolerated), Ok(actual)) => actual < tolerated,
            _ => false,
        },
        _ => false,
    }
}

/// Returns whether any of the tolerations matches the taint.
#[must_use]
pub fn tolerates(tolerations: &[Toleration], taint: &Taint) -> bool {
    coracle_budget::spend(tolerations.len());
    tolerations.iter().any(|toleration| tolerates_one(toleration, taint))
}

/// Returns `spec.taints`, which is empty if unset.
#[must_use]
pub fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}
