//! Lets the pods that a failed move has stopped start on their node again, although it is cordoned or tainted.
//!
//! Their successors get tolerations, so the node stays closed to all other pods, and the scheduler's other rules apply.

use anyhow::Result;
use coracle_api_meta::ObjectExt as _;
use coracle_client::{Client, WriteParams};
use coracle_json::{Value, json};

use crate::api;

const CORDON: &str = "node.kubernetes.io/unschedulable";
/// The other taints with this prefix report a fault of the node.
const CONDITION_PREFIX: &str = "node.kubernetes.io/";

/// What is left to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Awaited {
    Nothing,
    /// A pod is still terminating, and its successor may not exist before it is gone.
    Stop,
    /// A pod is yet to be created or scheduled.
    Successor,
}

/// Makes up to `count` of these active pods fit for `node`. It must be repeated until nothing is awaited.
pub(crate) fn readmit(client: &Client, node: &str, pods: &[Value], count: usize) -> Result<Awaited> {
    let (changed, awaited) = plan(&api::get(client, "nodes", "", node)?.unwrap_or_default(), pods, count);
    for pod in changed {
        let pods = api::of(client, "pods", pod.namespace());
        match api::wait(pods.update(pod.name(), "", pod.to_string().into_bytes(), &WriteParams::default())) {
            Err(error) if !error.is_conflict() && !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(awaited)
}

/// Returns the pods that get tolerations, with those.
fn plan(node: &Value, pods: &[Value], count: usize) -> (Vec<Value>, Awaited) {
    let needed = tolerations_for(node);
    let staying = pods.iter().filter(|pod| !pod.is_deleting());
    let (pending, placed): (Vec<_>, Vec<_>) = staying.partition(|pod| pod["spec"]["nodeName"].is_null());
    let missing = count.saturating_sub(placed.len());
    if needed.is_empty() || missing == 0 {
        return (Vec::new(), Awaited::Nothing);
    }

    let tolerate = |pod: &Value| {
        let present = Vec::from_iter(pod["spec"]["tolerations"].items().iter().cloned());
        let added = Vec::from_iter(needed.iter().filter(|it| !present.contains(it)).cloned());
        let is_changed = !added.is_empty();

        let mut pod = pod.clone();
        pod["spec"]["tolerations"] = [present, added].concat().into();
        is_changed.then_some(pod)
    };
    let changed = pending.into_iter().take(missing).filter_map(tolerate).collect();
    (changed, if pods.iter().any(Value::is_deleting) { Awaited::Stop } else { Awaited::Successor })
}

/// Covers what an administrator has set, and what does not affect a pod that runs.
fn tolerations_for(node: &Value) -> Vec<Value> {
    let taints = node["spec"]["taints"].items().iter().filter(|taint| taint["effect"] == "NoSchedule");
    let keys = taints.map(|taint| taint.str_at(&["key"])).filter(|key| !key.starts_with(CONDITION_PREFIX));
    let cordon = (node["spec"]["unschedulable"] == true).then_some(CORDON);
    keys.chain(cordon).map(|key| json!({"key": key, "operator": "Exists", "effect": "NoSchedule"})).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_as_many_pods_as_ran_get_onto_a_closed_node() {
        let taint = |key: &str, effect: &str| json!({"key": key, "effect": effect});
        let taints = vec![
            taint("maintenance", "NoSchedule"),
            taint("gone", "NoExecute"),
            taint("node.kubernetes.io/disk-pressure", "NoSchedule"),
        ];
        let closed = json!({"spec": {"unschedulable": true, "taints": taints}});
        let pending = json!({"spec": {"tolerations": [{"key": "own"}]}});
        let placed = json!({"spec": {"nodeName": "a"}});
        let stopping = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"nodeName": "a"}});

        let (changed, awaited) = plan(&closed, &[placed.clone(), pending.clone(), pending.clone()], 2);
        let keys =
            changed.iter().flat_map(|pod| pod["spec"]["tolerations"].items().iter()).map(|it| it.str_at(&["key"]));
        assert_eq!((Vec::from_iter(keys), awaited), (vec!["own", "maintenance", CORDON], Awaited::Successor));

        for (node, pods, expected) in [
            (&closed, changed, Awaited::Successor),
            (&closed, vec![stopping], Awaited::Stop),
            (&closed, vec![placed, pending.clone()], Awaited::Nothing),
            (&json!({}), vec![pending], Awaited::Nothing),
        ] {
            assert_eq!(plan(node, &pods, 1), (Vec::new(), expected), "{pods:?}");
        }
    }
}
