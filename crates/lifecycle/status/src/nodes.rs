//! Reads the Nodes, and judges their conditions.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_ha::ROLE_LABEL;
use coracle_instance::nodes::{AGENT_ANNOTATION, is_ready};
use coracle_problems::{Code, Problem};

use crate::NodeStatus;

/// Source: `nodeConditionToTaintKeyStatusMap` of the node lifecycle controller.
const PRESSURES: [&str; 4] = ["MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable"];
/// These taints only repeat a condition or a cordon.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";

pub(crate) fn status_of(node: &Node) -> NodeStatus {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let pressures = conditions.filter(|it| it.status == "True" && PRESSURES.contains(&it.type_.as_str()));
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let taints = taints.filter(|it| it.effect != "PreferNoSchedule" && !it.key.starts_with(CONDITION_TAINTS));
    NodeStatus {
        name: node.name().to_owned(),
        ready: is_ready(node),
        control_plane: node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ROLE_LABEL)),
        address: coracle_instance::nodes::addresses_of(node).next(),
        coracle_version: node.annotation(AGENT_ANNOTATION).map(str::to_owned),
        cordoned: node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)),
        pressures: pressures.map(|condition| condition.type_.clone()).collect(),
        taints: taints.map(|taint| taint.key.clone()).collect(),
    }
}

/// A cordoned node may be switched off on purpose, and the scheduler avoids a node under pressure.
pub(crate) fn problems(nodes: &[NodeStatus]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for NodeStatus { name, ready, cordoned, pressures, .. } in nodes {
        let problem = if !ready {
            Code::NodeNotReady.because(format!("node {name} is not Ready")).warning_unless(!cordoned)
        } else if !pressures.is_empty() {
            Code::NodePressure.because(format!("node {name} has {}", pressures.join(" and ")))
        } else {
            continue;
        };
        problems.push(problem.about(name).with_remedy(format!("run `coracle why node/{name}` for the cause")));
    }
    problems
}

/// Returns the problem of a kubelet that runs although its Node is gone.
pub(crate) fn unregistered(name: &str, nodes: &[NodeStatus]) -> Option<Problem> {
    if nodes.iter().any(|node| node.name == name) {
        return None;
    }

    let problem = Code::NodeNotReady.because(format!("node {name} runs on this machine, but has no Node in the API"));
    Some(problem.about(name).with_remedy("restart Coracle, which registers it").warning_unless(nodes.is_empty()))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;
    use coracle_problems::Severity;

    use super::*;

    fn node(state: &str) -> NodeStatus {
        let condition = |name: &str, is_true| json!({"type": name, "status": if is_true { "True" } else { "False" }});
        let conditions = [condition("Ready", !state.contains("off")), condition("DiskPressure", state == "full")];
        let taints = Vec::from_iter(state.split_once('=').map(|(key, effect)| json!({"key": key, "effect": effect})));
        let spec = json!({"unschedulable": state.contains("drained"), "taints": taints});
        let node = json!({"metadata": {"name": "a"}, "spec": spec, "status": {"conditions": conditions.to_vec()}});
        status_of(&Node::from_value(&node).expect("a Node"))
    }

    #[test]
    fn a_deleted_node_is_an_error_if_it_was_the_last() {
        let severity = |name, nodes: &[NodeStatus]| unregistered(name, nodes).map(|problem| problem.severity);
        assert_eq!(severity("a", &[node("good")]), None);
        assert_eq!(severity("b", &[node("good")]), Some(Severity::Warning));
        assert_eq!(severity("b", &[]), Some(Severity::Error));
    }

    #[test]
    fn only_a_node_that_is_off_without_a_drain_is_an_error() {
        for (states, expected) in [
            (&[][..], ""),
            (&["good", "drained", "gpu=NoSchedule"], ""),
            (&["good", "full"], "NodePressure"),
            (&["good", "drained and off"], "NodeNotReady"),
            (&["good", "off"], "NodeNotReady!"),
        ] {
            let problems = problems(&Vec::from_iter(states.iter().copied().map(node)));
            let mark = |it: &Problem| format!("{}{}", it.code, if it.severity == Severity::Error { "!" } else { "" });
            assert_eq!(Vec::from_iter(problems.iter().map(mark)).join(" "), expected, "{states:?}");
        }
    }
}
