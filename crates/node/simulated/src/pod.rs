//! Decides what a simulated kubelet reports for a pod.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use coracle_api_types::Object as _;
use coracle_json::{Value, json};
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::pod::{condition, is_finished, is_ready};
use coracle_plan_core::time::seconds;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};

/// The start of a reserved range that no network routes.
const ADDRESSES_START: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 0);
const ADDRESSES_PER_NODE: u32 = 1024;

/// The next request for a pod.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// A merge patch of the status.
    Report(Value),
    Delete,
}

/// The addresses of a node's pods, by pod UID.
pub(crate) struct Addresses {
    first: u32,
    assigned: HashMap<String, Ipv4Addr>,
}

impl Addresses {
    pub(crate) fn new(node_index: u32) -> Self {
        Self { first: ADDRESSES_START.to_bits() + node_index * ADDRESSES_PER_NODE, assigned: HashMap::new() }
    }

    /// Records the address that a pod got before a restart.
    pub(crate) fn adopt(&mut self, pod: &Pod) {
        if let Some(address) = pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()?.parse().ok()) {
            self.assigned.insert(pod.uid().to_owned(), address);
        }
    }

    pub(crate) fn release(&mut self, uid: &str) {
        self.assigned.remove(uid);
    }

    fn assign(&mut self, uid: &str) -> Option<Ipv4Addr> {
        if let Some(address) = self.assigned.get(uid) {
            return Some(*address);
        }
        let mut all = (self.first + 1..self.first + ADDRESSES_PER_NODE).map(Ipv4Addr::from_bits);
        let free = all.find(|address| !self.assigned.values().any(|used| used == address))?;
        self.assigned.insert(uid.to_owned(), free);
        Some(free)
    }
}

pub(crate) fn next_step(pod: &Pod, addresses: &mut Addresses, now: Timestamp) -> Option<Step> {
    if pod.is_deleting() {
        return (pod.metadata.deletion_grace_period_seconds != Some(0)).then_some(Step::Delete);
    }
    if is_finished(pod) {
        addresses.release(pod.uid());
        return None;
    }
    let spec = pod.spec.as_ref()?;
    let is_open = |kind: &str| condition(pod, kind).is_some_and(|condition| condition.status == "True");
    let is_job = controller_of(&pod.metadata).is_some_and(|owner| owner.kind == "Job");
    let ready = !is_job && spec.readiness_gates.iter().flatten().all(|gate| is_open(&gate.condition_type));
    let observed = pod.status.as_ref().and_then(|status| status.observed_generation);
    if !is_job && is_open("ContainersReady") && is_ready(pod) == ready && observed == pod.metadata.generation {
        return None;
    }
    let address = addresses.assign(pod.uid())?.to_string();
    let start = pod.status.as_ref().and_then(|status| status.start_time.clone()).unwrap_or(seconds(now));
    let container = |container: &Container, exits: bool| {
        let state = match exits {
            true => {
                json!({"terminated": {"exitCode": 0, "reason": "Completed", "startedAt": &start, "finishedAt": &start}})
            }
            false => json!({"running": {"startedAt": &start}}),
        };
        json!({"name": &container.name, "image": &container.image, "imageID": "", "restartCount": 0,
            "ready": !is_job, "started": !exits, "state": state})
    };
    let init = spec.init_containers.iter().flatten();
    let init = init.map(|it| container(it, is_job || it.restart_policy.as_deref() != Some("Always")));
    let status = json!({
        "phase": if is_job { "Succeeded" } else { "Running" },
        "observedGeneration": pod.metadata.generation,
        "startTime": &start,
        "podIP": &address,
        "podIPs": [{"ip": &address}],
        "conditions": conditions(pod, [("Initialized", true), ("ContainersReady", !is_job), ("Ready", ready)], now),
        "initContainerStatuses": init.collect::<Vec<_>>(),
        "containerStatuses": spec.containers.iter().map(|it| container(it, is_job)).collect::<Vec<_>>(),
    });
    Some(Step::Report(json!({"metadata": {"resourceVersion": pod.resource_version()}, "status": status})))
}

/// Returns the pod's conditions with the kubelet's set to `wanted`.
fn conditions(pod: &Pod, wanted: [(&str, bool); 3], now: Timestamp) -> Vec<Value> {
    let wanted = wanted.map(|(kind, holds)| (kind, if holds { "True" } else { "False" }));
    let changed = wanted.iter().filter(|(kind, status)| condition(pod, kind).is_none_or(|old| old.status != *status));
    let old = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let kept = old.filter(|old| changed.clone().all(|(kind, _)| *kind != old.type_)).map(|old| json!(old));
    let new = changed
        .clone()
        .map(|(kind, status)| json!({"type": kind, "status": status, "lastTransitionTime": seconds(now)}));
    kept.chain(new).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies reports until there is nothing to do, and returns the phase, address and readiness.
    fn settle(mut pod: Value, addresses: &mut Addresses) -> (String, String, bool) {
        for _ in 0..3 {
            let typed = Pod::from_value(&pod).expect("a pod");
            match next_step(&typed, addresses, Timestamp::UNIX_EPOCH) {
                Some(Step::Report(patch)) => pod["status"] = patch["status"].clone(),
                Some(Step::Delete) => return ("deleted".into(), String::new(), false),
                None => {
                    let text = |field: &str| pod["status"][field].as_str().unwrap_or_default().to_owned();
                    return (text("phase"), text("podIP"), is_ready(&typed));
                }
            }
        }
        panic!("the status does not settle: {pod}");
    }

    #[test]
    fn pods_run_complete_and_end() {
        let pod =
            |metadata: Value| json!({"metadata": metadata, "spec": {"containers": [{"name": "a", "image": "i"}]}});
        let addresses = &mut Addresses::new(1);
        let outcome = |phase: &str, address: &str, ready| (phase.to_owned(), address.to_owned(), ready);
        assert_eq!(settle(pod(json!({"uid": "1", "generation": 1})), addresses), outcome("Running", "240.0.4.1", true));
        let job = json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true}]);
        let of_job = pod(json!({"uid": "2", "ownerReferences": job}));
        assert_eq!(settle(of_job, addresses), outcome("Succeeded", "240.0.4.2", false));
        let mut gated = pod(json!({"uid": "3"}));
        gated["spec"]["readinessGates"] = json!([{"conditionType": "example.com/gate"}]);
        assert_eq!(settle(gated, addresses), outcome("Running", "240.0.4.2", false));
        let deleting =
            json!({"uid": "1", "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30});
        assert_eq!(settle(pod(deleting), addresses).0, "deleted");
    }
}
