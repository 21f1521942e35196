//! Judges whether the trial's pod fits on a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_types::Object as _;
use coracle_plan_core::node::tolerates_one;
use coracle_plan_core::owner::controller_of;
use coracle_plan_scheduler::ApiObject;
use coracle_problems::{Code, Problem};
use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};

use crate::snapshot;
use crate::why::pending;

/// These taints repeat a condition or a cordon, and reserve the node for no workload.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";
const CONTROL_PLANE_TAINT: &str = "node-role.kubernetes.io/control-plane";

/// Returns the names of the nodes that pass all filters.
pub(super) fn fitting(pod: &Arc<Pod>, objects: &[ApiObject]) -> Vec<String> {
    let reports = snapshot::simulation(objects).explain(pod).nodes.into_iter();
    reports.filter(|node| node.rejections.is_empty()).map(|node| node.name).collect()
}

/// Returns the problem of a pod that fits on no node, not even by preemption or with the tolerations of running pods.
pub(super) fn problem(pod: &Arc<Pod>, objects: &[ApiObject]) -> Option<Problem> {
    let simulation = snapshot::simulation(objects);
    let obstacles = |pod: &Arc<Pod>| {
        let explanation = simulation.explain(pod);
        (explanation.message.is_some() && explanation.preemption.is_none()).then_some(explanation)
    };

    let pod = tolerating(pod, reserving_taints(objects));
    let fault = pending::describe(&pod.to_value(), &obstacles(&pod)?, objects);
    let reasons = if fault.details.is_empty() { fault.summary } else { fault.details.join("; ") };
    let problem = Code::NoSchedulableNode.because(format!("no node takes new pods: {reasons}"));

    // Control planes that wait for their first worker.
    let roles = nodes(objects).map(|node| taints(node).find(|taint| taint.key == CONTROL_PLANE_TAINT));
    let roles = roles.collect::<Option<Vec<_>>>();
    let waits = roles.is_some_and(|roles| obstacles(&tolerating(&pod, roles)).is_none());
    Some(problem.with_remedy(fault.remedies.into_iter().next().unwrap_or_default()).warning_unless(!waits))
}

/// Returns the taints that a running pod tolerates, which therefore reserve their nodes on purpose.
fn reserving_taints(objects: &[ApiObject]) -> Vec<&Taint> {
    let all = nodes(objects).flat_map(taints).filter(|taint| !taint.key.starts_with(CONDITION_TAINTS));
    let distinct = BTreeMap::from_iter(all.map(|taint| ((&taint.key, &taint.value, &taint.effect), taint)));
    let is_tolerated = |taint: &&Taint| {
        objects.iter().any(|object| matches!(object, ApiObject::Pod(pod) if runs_and_tolerates(pod, taint)))
    };
    distinct.into_values().filter(is_tolerated).collect()
}

fn runs_and_tolerates(pod: &Pod, taint: &Taint) -> bool {
    let is_running = pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"));
    // The agents of a node tolerate every taint, also one that is a mistake.
    let is_agent = controller_of(&pod.metadata).is_some_and(|owner| ["DaemonSet", "Node"].contains(&&*owner.kind));
    let counts = |it: &&Toleration| !is_agent || it.key.as_ref() == Some(&taint.key);

    let tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    is_running && tolerations.filter(counts).any(|toleration| tolerates_one(toleration, taint))
}

fn tolerating(pod: &Pod, taints: Vec<&Taint>) -> Arc<Pod> {
    let toleration = |taint: &Taint| Toleration {
        key: Some(taint.key.clone()),
        value: taint.value.clone(),
        effect: Some(taint.effect.clone()),
        ..Toleration::default()
    };
    let mut pod = pod.clone();
    pod.spec.get_or_insert_default().tolerations.get_or_insert_default().extend(taints.into_iter().map(toleration));
    Arc::new(pod)
}

fn nodes(objects: &[ApiObject]) -> impl Iterator<Item = &Node> {
    objects.iter().filter_map(|object| if let ApiObject::Node(node) = object { Some(&**node) } else { None })
}

fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten())
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};
    use coracle_problems::Severity::{self, Error, Warning};

    use super::*;

    /// Judges one node with room for two pods, on which `others` run.
    fn severity(node: &Value, others: &[(&str, Value)]) -> Option<Severity> {
        let mut objects = vec![json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}, "spec": node,
            "status": {"allocatable": {"pods": "2"}}})];
        for (index, (owner, spec)) in others.iter().enumerate() {
            let owner = json!({"apiVersion": "apps/v1", "kind": owner, "name": "a", "uid": "a", "controller": true});
            let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": spec, "status": {"phase": "Running"},
                "metadata": {"name": index.to_string(), "namespace": "a", "ownerReferences": [owner]}});
            pod["spec"]["nodeName"] = "a".into();
            pod["spec"]["containers"] = json!([]);
            objects.push(pod);
        }

        let objects = Vec::from_iter(objects.iter().flat_map(|it| ApiObject::from_value(it).expect("an object")));
        let mut pod = crate::why::trial::plain_pod();
        crate::why::trial::prepare(&mut pod, false);
        problem(&Arc::new(Pod::from_value(&pod).expect("a pod")), &objects).map(|problem| problem.severity)
    }

    #[test]
    fn only_what_keeps_pods_from_all_nodes_and_was_not_planned_is_an_error() {
        let tainted = |key: &str| json!({"taints": [{"key": key, "effect": "NoSchedule"}]});
        let tolerant = |owner, key: &str| (owner, json!({"tolerations": [{"key": key, "operator": "Exists"}]}));
        let ranked = |priority: i32| ("ReplicaSet", json!({"priority": priority}));
        let pressure = "node.kubernetes.io/disk-pressure";
        for (node, others, expected) in [
            (json!({}), vec![ranked(0)], None),
            (json!({}), vec![ranked(0), ranked(0)], Some(Error)),
            (json!({}), vec![ranked(0), ranked(-1)], None),
            (json!({"unschedulable": true}), vec![], Some(Error)),
            (tainted("gpu"), vec![ranked(0)], Some(Error)),
            (tainted("gpu"), vec![tolerant("ReplicaSet", "gpu")], None),
            (tainted("gpu"), vec![tolerant("ReplicaSet", "gpu"), ranked(0)], Some(Error)),
            (tainted("gpu"), vec![tolerant("DaemonSet", "gpu")], None),
            (tainted("gpu"), vec![tolerant("DaemonSet", "")], Some(Error)),
            (tainted(pressure), vec![tolerant("ReplicaSet", pressure)], Some(Error)),
            (tainted(CONTROL_PLANE_TAINT), vec![], Some(Warning)),
        ] {
            assert_eq!(severity(&node, &others), expected, "{node} {others:?}");
        }
    }
}
