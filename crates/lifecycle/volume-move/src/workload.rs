//! Finds the pods that will use PVCs: the successors of those that exist, and those that a workload may create later.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use coracle_api_meta::ObjectExt as _;
use coracle_backup::placement::pod_of;
use coracle_backup::{Applications, claims_of, ordinals};
use coracle_client::Client;
use coracle_json::{Value, json};

use crate::api;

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

/// Returns the pods, PVCs and workloads of a namespace, or of all namespaces.
pub(crate) fn read(client: &Client, namespace: &str) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    // The template of a DaemonSet does not say on which node a pod will run.
    for (group, name) in Applications::RESOURCES.into_iter().filter(|(_, name)| *name != "daemonsets") {
        objects.extend(api::list(client, &format!("{name}.{group}"), namespace)?);
    }
    Ok(objects)
}

pub(crate) fn users_among(objects: &[Value]) -> Vec<User> {
    let by_uid: BTreeMap<&str, &Value> = objects.iter().map(|object| (object.uid(), object)).collect();
    let claims = objects.iter().filter(|object| object.kind() == "PersistentVolumeClaim");
    let claims: BTreeSet<String> = claims.map(|claim| claim.object_key().to_string()).collect();

    let mut users = Vec::new();
    for object in objects {
        let owner = object["metadata"]["ownerReferences"].items().iter().find(|owner| owner["controller"] == true);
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

pub(crate) fn has_ended(workload: &Value) -> bool {
    let is_end = |it: &Value| matches!(it.str_at(&["type"]), "Complete" | "Failed") && it["status"] == "True";
    workload.is_deleting() || workload["status"]["conditions"].items().iter().any(is_end)
}
