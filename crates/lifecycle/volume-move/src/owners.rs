//! Decides whether the controllers of evicted pods will replace them, and whether they still want to.

use std::ops::Range;

use anyhow::{Result, bail};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::claims_of;
use coracle_backup::placement::pod_of;
use coracle_client::Client;
use coracle_json::Value;
use serde::{Deserialize, Serialize};

use crate::api;
use crate::{pods, workload};

/// They are kept in an annotation.
const EVICTED_MAX: usize = 64;

/// A pod that a move evicts, with its controller.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Evicted {
    pod: String,
    api_version: String,
    kind: String,
    owner: String,
}

impl Evicted {
    /// Returns those of the pods whose controller is expected to replace them.
    pub fn among(pods: &[&Value]) -> Vec<Self> {
        pods.iter().filter(|pod| !pod.is_deleting()).filter_map(|pod| Self::of(pod)).take(EVICTED_MAX).collect()
    }

    fn of(pod: &Value) -> Option<Self> {
        let owner = pod["metadata"]["ownerReferences"].items().iter().find(|owner| owner["controller"] == true)?;
        let [api_version, kind, owner] = ["apiVersion", "kind", "name"].map(|field| owner.str_at(&[field]).to_owned());
        let evicted = Self { pod: pod.name().to_owned(), api_version, kind, owner };

        // An operator need not repeat a pod that runs to completion, and a DaemonSet's pod stays with its node.
        let is_lasting = pod["spec"]["restartPolicy"] == "Always" && evicted.kind != "DaemonSet";
        (is_lasting || evicted.resource().is_some()).then_some(evicted)
    }

    /// Returns the resource of the controller, if its rules are known.
    fn resource(&self) -> Option<&'static str> {
        match (self.api_version.as_str(), self.kind.as_str()) {
            ("apps/v1", "StatefulSet") => Some("statefulsets.apps"),
            ("apps/v1", "ReplicaSet") => Some("replicasets.apps"),
            ("batch/v1", "Job") => Some("jobs.batch"),
            ("v1", "ReplicationController") => Some("replicationcontrollers"),
            _ => None,
        }
    }

    /// Returns whether `owner` wants a successor on the PVC `claim`, beside the `others` that it wants there.
    fn is_wanted_by(&self, owner: &Value, claim: &str, others: u64) -> bool {
        let ordinal = self.pod.rsplit('-').next().unwrap_or_default();
        if workload::has_ended(owner) || !pod_of(owner, ordinal).is_some_and(|pod| claims_of(&pod).contains(claim)) {
            return false;
        }

        match self.kind.as_str() {
            "StatefulSet" => ordinal.parse().is_ok_and(|ordinal: u64| wanted_ordinals(owner).contains(&ordinal)),
            // It needs fewer pods as they succeed, but at least one until it has ended.
            "Job" => others == 0 && owner["spec"]["suspend"] != true && owner["spec"]["parallelism"] != 0,
            _ => Some(others) < owner["spec"]["replicas"].as_u64(),
        }
    }
}

/// Says which pod is missing, if the controllers want more pods on the PVC `claim` than the `present` ones.
pub(crate) fn find_missing(
    client: &Client,
    claim: &str,
    evicted: &[Evicted],
    present: usize,
) -> Result<Option<String>> {
    if evicted.len() <= present {
        return Ok(None);
    }

    let (namespace, _) = claim.split_once('/').unwrap_or_default();
    let mut wanted = Vec::<&Evicted>::new();
    for pod in evicted {
        let others = wanted.iter().filter(|other| other.kind == pod.kind && other.owner == pod.owner).count() as u64;
        let is_wanted = match pod.resource() {
            Some(resource) => api::get(client, resource, namespace, &pod.owner)?
                .is_some_and(|owner| pod.is_wanted_by(&owner, claim, others)),
            // Nothing tells what an operator wants, other than what it had.
            None => true,
        };
        wanted.extend(is_wanted.then_some(pod));
    }
    Ok(wanted.get(present).map(|it| format!("{} {namespace}/{} has not replaced pod {}", it.kind, it.owner, it.pod)))
}

/// Fails if a StatefulSet would not replace a pod, because it waits for an earlier one. `objects` are of the pod's namespace.
/// Source: `StatefulSetSpec.podManagementPolicy`.
pub(crate) fn check_order(pod: &Value, objects: &[Value]) -> Result<()> {
    let find = |kind: &str, name: &str| objects.iter().find(|object| object.kind() == kind && object.name() == name);
    let evicted = Evicted::among(&[pod]).pop().filter(|it| it.resource() == Some("statefulsets.apps"));
    let set = evicted.and_then(|it| find("StatefulSet", &it.owner));
    let Some(set) = set.filter(|set| set["spec"]["podManagementPolicy"] != "Parallel") else { return Ok(()) };

    let ordinals = wanted_ordinals(set);
    let own = pod.name().rsplit('-').next().and_then(|ordinal| ordinal.parse::<u64>().ok());
    let Some(own) = own.filter(|own| ordinals.contains(own)) else { return Ok(()) };

    for earlier in (ordinals.start..own).map(|ordinal| format!("{}-{ordinal}", set.name())) {
        if !find("Pod", &earlier).is_some_and(|pod| pods::is_ready(pod) && !pod.is_deleting()) {
            bail!(
                "StatefulSet {} would not create pod {} again while pod {earlier} is not ready",
                set.object_key(),
                pod.name()
            );
        }
    }
    Ok(())
}

fn wanted_ordinals(set: &Value) -> Range<u64> {
    let start = set["spec"]["ordinals"]["start"].as_u64().unwrap_or_default();
    start..start.saturating_add(set["spec"]["replicas"].as_u64().unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn pod(name: &str, api_version: &str, kind: &str) -> Value {
        let owner = json!({"apiVersion": api_version, "kind": kind, "name": "db", "controller": true});
        json!({"kind": "Pod", "metadata": {"name": name, "ownerReferences": [owner]}, "spec": {"restartPolicy": "Always"}})
    }

    fn owner(kind: &str, mut spec: Value) -> Value {
        spec["template"] = json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}});
        json!({"kind": kind, "metadata": {"namespace": "shop", "name": "db"}, "spec": spec})
    }

    #[test]
    fn a_pod_is_wanted_unless_its_controller_has_changed() {
        for (kind, spec, claim, others, is_wanted) in [
            ("StatefulSet", json!({"replicas": 2}), "shop/data", 0, true),
            ("StatefulSet", json!({"replicas": 2}), "shop/former", 0, false),
            ("StatefulSet", json!({"replicas": 1}), "shop/data", 0, false),
            ("StatefulSet", json!({"replicas": 1, "ordinals": {"start": 1}}), "shop/data", 0, true),
            ("ReplicaSet", json!({"replicas": 1}), "shop/data", 0, true),
            ("ReplicaSet", json!({"replicas": 1}), "shop/data", 1, false),
            ("Job", json!({}), "shop/data", 0, true),
            ("Job", json!({"suspend": true}), "shop/data", 0, false),
        ] {
            let evicted = Evicted::of(&pod("db-1", "apps/v1", kind)).expect("replaced");
            assert_eq!(evicted.is_wanted_by(&owner(kind, spec.clone()), claim, others), is_wanted, "{kind} {spec}");
        }
    }

    #[test]
    fn an_operator_replaces_only_a_lasting_pod() {
        let mut pod = pod("db-1", "example.com/v1", "Cluster");
        assert!(Evicted::of(&pod).is_some());
        pod["spec"]["restartPolicy"] = json!("Never");
        assert!(Evicted::of(&pod).is_none());
    }

    #[test]
    fn an_ordered_stateful_set_needs_its_earlier_pods_ready() {
        for (policy, ready, evicted, is_allowed) in [
            ("OrderedReady", "True", "db-1", true),
            ("OrderedReady", "False", "db-1", false),
            ("OrderedReady", "False", "db-0", true),
            ("OrderedReady", "True", "db-2", false),
            ("Parallel", "False", "db-2", true),
        ] {
            let mut first = pod("db-0", "apps/v1", "StatefulSet");
            first["status"] = json!({"conditions": [{"type": "Ready", "status": ready}]});
            let objects = [first, owner("StatefulSet", json!({"replicas": 3, "podManagementPolicy": policy}))];
            let checked = check_order(&pod(evicted, "apps/v1", "StatefulSet"), &objects);
            assert_eq!(checked.is_ok(), is_allowed, "{policy} {ready} {evicted}");
        }
    }
}
