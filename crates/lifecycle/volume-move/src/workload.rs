//! Finds the pods that will use PVCs: the successors of those that exist, and those that a workload may create later.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use coracle_api_meta::ObjectExt as _;
use coracle_backup::claims_of;
use coracle_backup::placement::pod_of;
use coracle_client::Client;
use coracle_json::{Value, json};

use crate::api::{self, items};

const RESOURCES: [&str; 8] = [
    "pods",
    api::CLAIMS,
    "deployments.apps",
    "replicasets.apps",
    "statefulsets.apps",
    "jobs.batch",
    "cronjobs.batch",
    "replicationcontrollers",
];

/// One pod that must be able to run where its volumes are.
#[derive(Debug, Clone)]
pub(crate) struct User {
    /// Such as `StatefulSet shop/db`.
    pub label: String,
    /// As it would be created.
    pub pod: Value,
    /// The pod that it replaces, or null.
    pub present: Value,
}

impl User {
    /// Returns the node of the pod that it replaces.
    pub fn node(&self) -> Option<&str> {
        self.present["spec"]["nodeName"].as_str()
    }

    /// A template may have other PVCs than its present pod.
    pub fn claims(&self) -> BTreeSet<String> {
        &claims_of(&self.pod) | &claims_of(&self.present)
    }
}

/// Returns the users of all PVCs of a namespace, or of all namespaces.
pub(crate) fn read(client: &Client, namespace: &str) -> Result<Vec<User>> {
    let mut objects = Vec::new();
    for resource in RESOURCES {
        objects.extend(api::list(client, resource, namespace)?);
    }
    Ok(users_among(&objects))
}

pub(crate) fn users_among(objects: &[Value]) -> Vec<User> {
    let by_uid: BTreeMap<&str, &Value> = objects.iter().map(|object| (object.uid(), object)).collect();
    let claims = objects.iter().filter(|object| object.kind() == "PersistentVolumeClaim");
    let claims: BTreeSet<String> = claims.map(|claim| claim.object_key().to_string()).collect();

    let mut users = Vec::new();
    for object in objects {
        let owner = items(&object["metadata"]["ownerReferences"]).find(|owner| owner["controller"] == true);
        let owner = owner.and_then(|owner| by_uid.get(owner["uid"].as_str()?)).copied();
        if object.kind() == "Pod" && api::is_active(object) && !claims_of(object).is_empty() {
            let label = format!("pod {}", object.object_key());
            users.push(User { label, pod: successor(object, owner), present: object.clone() });
        } else if owner.is_none() && !has_ended(object) {
            // An owned ReplicaSet or Job may have an outdated template.
            for pod in ordinals(object, &claims).into_iter().filter_map(|ordinal| pod_of(object, ordinal)) {
                let label = format!("{} {}", object.kind(), object.object_key());
                users.push(User { label, pod: manifest(&pod), present: Value::Null });
            }
        }
    }
    users.retain(|user| !user.claims().is_empty());
    users
}

/// Returns the pod that takes the place of one that is evicted. Without a template, it is a copy.
pub(crate) fn successor(pod: &Value, owner: Option<&Value>) -> Value {
    let mut new = manifest(pod);
    new["spec"]["nodeName"] = Value::Null;
    new["spec"]["ephemeralContainers"] = Value::Null;
    if let Some(template) = owner.and_then(|owner| pod_of(owner, pod.name().rsplit('-').next()?)) {
        new["spec"] = template["spec"].clone();
    }
    new
}

fn manifest(pod: &Value) -> Value {
    let kept = ["name", "namespace", "labels", "annotations", "ownerReferences"];
    let metadata: Value = kept.into_iter().map(|field| (field.to_owned(), pod["metadata"][field].clone())).collect();
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod["spec"]})
}

fn has_ended(workload: &Value) -> bool {
    let is_end = |it: &Value| matches!(it.str_at(&["type"]), "Complete" | "Failed") && it["status"] == "True";
    api::is_deleting(workload) || items(&workload["status"]["conditions"]).any(is_end)
}

/// A StatefulSet that was scaled down has left its PVCs.
fn ordinals<'a>(workload: &Value, claims: &'a BTreeSet<String>) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::from(["0"]);
    for template in items(&workload["spec"]["volumeClaimTemplates"]) {
        let prefix = format!("{}/{}-{}-", workload.namespace(), template.name(), workload.name());
        let suffixes = claims.range(prefix.clone()..).map_while(|claim| claim.strip_prefix(&prefix));
        found.extend(suffixes.filter(|suffix| suffix.parse::<u32>().is_ok()));
    }
    found
}
