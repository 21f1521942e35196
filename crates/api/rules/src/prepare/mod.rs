//! Kind-specific changes that the server makes to an object on create and update (upstream's `PrepareFor*`).

pub mod pod;
pub mod service;

use std::collections::BTreeSet;

use coracle_api_meta::{Map, ObjectExt, Value};
use coracle_json::json;

use crate::edit::{copy, copy_meta, each, fill, make, object, put, remove};
use crate::same::same;
use crate::strategy::META_OF_SPEC;

fn part<'v>(value: &'v Value, path: &[&str]) -> &'v Value {
    value.at(path).unwrap_or(&Value::Null)
}

pub fn namespace_create(namespace: &mut Value) {
    let Some(spec) = make(namespace, "spec") else { return };
    let mut finalizers = spec.get("finalizers").and_then(Value::as_array).cloned().unwrap_or_default();
    if !finalizers.iter().any(|name| name == "kubernetes") {
        finalizers.push("kubernetes".into());
    }
    put(spec, "finalizers", finalizers);
}

/// `spec.finalizers` can change only through the `finalize` subresource.
pub fn namespace_update(new: &mut Value, old: &Value) {
    copy(new, old, "spec");
}

pub fn node_create(node: &mut Value) {
    node_update(node, &Value::Null);
    // Dynamic kubelet configuration was removed, and its status with it.
    if let Some(status) = object(node, "status") {
        remove(status, "config");
    }
}

/// Keeps `podCIDR` equal to the first of `podCIDRs`. `podCIDR` wins if they differ.
pub fn node_update(node: &mut Value, old: &Value) {
    let Some(spec) = make(node, "spec") else { return };
    if part(old, &["spec", "configSource"]).is_null() {
        remove(spec, "configSource");
    }
    let one = spec.str_at(&["podCIDR"]).to_owned();
    let first = spec.get("podCIDRs").and_then(|all| all.get(0)?.as_str()).unwrap_or_default().to_owned();
    if !one.is_empty() && one != first {
        put(spec, "podCIDRs", vec![Value::from(one)]);
    } else if one.is_empty() && !first.is_empty() {
        put(spec, "podCIDR", first);
    }
}

/// Keeps the stored type if the update omits it.
pub fn secret_update(new: &mut Value, old: &Value) {
    if new.str_at(&["type"]).is_empty() {
        copy(new, old, "type");
    }
}

const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

/// Keeps a template generation sent by the client, so that a DaemonSet restored from a backup continues from it.
pub fn daemon_set_create(set: &mut Value) {
    set_template_generation(set, template_generation(set).max(1));
}

pub fn daemon_set_update(new: &mut Value, old: &Value) {
    let before = template_generation(old);
    let changed = !same(part(new, &["spec", "template"]), part(old, &["spec", "template"]));
    set_template_generation(new, if changed { before.saturating_add(1) } else { before });
}

fn template_generation(set: &Value) -> i64 {
    set.annotations().and_then(|all| all.get(TEMPLATE_GENERATION)?.as_str()?.parse().ok()).unwrap_or(0)
}

/// `apps/v1` stores the template generation in an annotation.
fn set_template_generation(set: &mut Value, generation: i64) {
    if let Some(meta) = make(set, "metadata")
        && let Some(annotations) = make(meta, "annotations")
    {
        put(annotations, TEMPLATE_GENERATION, generation.to_string());
    }
}

const JOB_LABELS: [(&str, &str); 2] =
    [("batch.kubernetes.io/controller-uid", "controller-uid"), ("batch.kubernetes.io/job-name", "job-name")];

/// Generates the selector and pod labels from the Job's UID, unless `manualSelector` is set.
pub fn job_create(job: &mut Value) {
    if job.at(&["spec", "manualSelector"]).and_then(Value::as_bool) == Some(true) {
        return;
    }
    let values = [job.uid().to_owned(), job.name().to_owned()];
    let Some(spec) = make(job, "spec") else { return };
    let labels =
        make(spec, "template").and_then(|template| make(template, "metadata")).and_then(|meta| make(meta, "labels"));
    let Some(labels) = labels else { return };
    for ((name, legacy), value) in JOB_LABELS.iter().zip(&values) {
        fill(labels, legacy, value.clone());
        fill(labels, name, value.clone());
    }
    let Some(selector) = make(spec, "selector") else { return };
    if let Some(labels) = make(selector, "matchLabels") {
        fill(labels, JOB_LABELS[0].0, values[0].clone());
    }
}

pub fn signing_request_create(request: &mut Value) {
    put(request, "status", Value::Object(Map::new()));
}

/// A CSR's spec is immutable. Its approval conditions change only through the `approval` subresource.
pub fn signing_request_update(new: &mut Value, old: &Value) {
    copy(new, old, "spec");
}

/// Restores the Approved and Denied conditions. Added or removed ones are left for validation to reject.
pub fn signing_request_status(new: &mut Value, old: &Value) {
    let list = |request: &Value| part(request, &["status", "conditions"]).as_array().cloned().unwrap_or_default();
    let mut conditions = list(new);
    for kind in ["Approved", "Denied"] {
        let is_own = |condition: &&Value| condition.str_at(&["type"]) == kind;
        let before: Vec<Value> = list(old).iter().filter(is_own).cloned().collect();
        if conditions.iter().filter(is_own).count() == before.len() {
            let own = conditions.iter_mut().filter(|condition| is_own(&&**condition));
            own.zip(before).for_each(|(condition, before)| *condition = before);
        }
    }
    if let Some(status) = make(new, "status").filter(|_| !conditions.is_empty()) {
        put(status, "conditions", conditions);
    }
}

/// Restores everything but the conditions.
pub fn signing_request_approval(new: &mut Value, old: &Value) {
    let conditions = part(new, &["status", "conditions"]).clone();
    copy(new, old, "spec");
    copy(new, old, "status");
    if let Some(status) = make(new, "status") {
        match conditions {
            Value::Null => remove(status, "conditions"),
            found => put(status, "conditions", found),
        }
    }
    copy_meta(new, old, "generation");
}

pub fn crd_create(crd: &mut Value) {
    let versions = part(crd, &["spec", "versions"]).as_array().cloned().unwrap_or_default();
    let stored = versions.iter().find(|version| version.get("storage").and_then(Value::as_bool) == Some(true));
    let names: Vec<&str> = stored.into_iter().map(|version| version.str_at(&["name"])).collect();
    let names = json!(names);
    put(crd, "status", json!({"storedVersions": names}));
}

/// Adds the storage version to `status.storedVersions`.
pub fn crd_update(new: &mut Value, _old: &Value) {
    let versions = part(new, &["spec", "versions"]).as_array().cloned().unwrap_or_default();
    let stored = versions.iter().find(|version| version.get("storage").and_then(Value::as_bool) == Some(true));
    let Some(name) = stored.map(|version| version.str_at(&["name"]).to_owned()) else { return };
    let Some(status) = make(new, "status") else { return };
    let mut known = status.get("storedVersions").and_then(Value::as_array).cloned().unwrap_or_default();
    if !known.iter().any(|known| *known == name.as_str()) {
        known.push(name.into());
        put(status, "storedVersions", known);
    }
}

/// Restores the metadata that a subresource update must not change.
pub fn keep_metadata(new: &mut Value, old: &Value) {
    META_OF_SPEC.iter().for_each(|field| copy_meta(new, old, field));
}

/// Returns the creation timestamp, which stands in for the current time during a create.
fn made_at(object: &Value) -> Value {
    part(object, &["metadata", "creationTimestamp"]).clone()
}

pub fn persistent_volume_create(volume: &mut Value) {
    let status = json!({"phase": "Pending", "lastPhaseTransitionTime": made_at(volume)});
    put(volume, "status", status);
}

/// Keeps `lastPhaseTransitionTime` while the phase is unchanged.
pub fn persistent_volume_status(new: &mut Value, old: &Value) {
    let then = part(old, &["status", "lastPhaseTransitionTime"]).clone();
    let same_phase = part(new, &["status", "phase"]) == part(old, &["status", "phase"]);
    if let Some(status) = make(new, "status")
        && (same_phase && status.get("lastPhaseTransitionTime").is_none_or(Value::is_null))
        && !then.is_null()
    {
        put(status, "lastPhaseTransitionTime", then);
    }
}

/// Names a LimitRange after its UID if it has no name.
pub fn limit_range_create(range: &mut Value) {
    if range.name().is_empty() {
        let uid = range.uid().to_owned();
        range.set_meta("name", uid);
    }
}

pub fn resource_slice_create(slice: &mut Value) {
    let now = made_at(slice);
    let Some(spec) = make(slice, "spec") else { return };
    for device in each(spec, "devices") {
        each(device, "taints").for_each(|taint| fill(taint, "timeAdded", now.clone()));
    }
}

/// Drops the status of deallocated devices, because not every client that deallocates knows the field.
pub fn resource_claim_status(new: &mut Value, old: &Value) {
    let device = |entry: &Value| ["driver", "pool", "device", "shareID"].map(|field| entry.str_at(&[field]).to_owned());
    let allocated = |claim: &Value| -> BTreeSet<[String; 4]> {
        let results = part(claim, &["status", "allocation", "devices", "results"]).as_array();
        results.into_iter().flatten().map(device).collect()
    };
    let (now, before) = (allocated(new), allocated(old));
    let Some(status) = object(new, "status") else { return };
    let Some(devices) = status.get_mut("devices").and_then(Value::as_array_mut) else { return };
    devices.retain(|entry| now.contains(&device(entry)) || !before.contains(&device(entry)));
    if devices.is_empty() {
        remove(status, "devices");
    }
}

/// Strips each secret reference down to its name.
pub fn service_account_create(account: &mut Value) {
    for secret in each(account, "secrets") {
        *secret = match secret.get("name").filter(|name| **name != "") {
            Some(name) => json!({"name": name}),
            None => json!({}),
        };
    }
}

pub fn service_account_update(account: &mut Value, _: &Value) {
    service_account_create(account);
}

/// Marks a local APIService as available immediately.
pub fn api_service_create(service: &mut Value) {
    if part(service, &["spec", "service"]).is_null() {
        let condition = json!({"type": "Available", "status": "True", "lastTransitionTime": made_at(service),
            "reason": "Local", "message": "Local APIServices are always available"});
        put(service, "status", json!({"conditions": [condition]}));
    }
}

/// Returns true for a PVC or VolumeSnapshot. Any other `dataSource` is dropped, as it was before `dataSourceRef`
/// existed.
fn is_known_source(source: &Value) -> bool {
    let group = source.str_at(&["apiGroup"]);
    match source.str_at(&["kind"]) {
        "PersistentVolumeClaim" => group.is_empty(),
        "VolumeSnapshot" => group == "snapshot.storage.k8s.io",
        _ => false,
    }
}

/// Keeps `dataSource` and `dataSourceRef` of a PVC in sync (KEP-1495).
pub fn claim_create(claim: &mut Value) {
    claim_update(claim, &Value::Null);
}

pub fn claim_update(claim: &mut Value, old: &Value) {
    let had = |field: &str| part(old, &["spec", field]).is_object();
    let Some(spec) = make(claim, "spec") else { return };
    // The CrossNamespaceVolumeDataSource feature is disabled.
    if !spec.str_at(&["dataSourceRef", "namespace"]).is_empty() && !had("dataSourceRef") {
        remove(spec, "dataSourceRef");
    }
    let unknown = spec.get("dataSource").is_some_and(|source| source.is_object() && !is_known_source(source));
    if unknown && !had("dataSource") && spec.get("dataSourceRef").is_none_or(Value::is_null) {
        remove(spec, "dataSource");
    }
    let (old, new) = (spec.get("dataSource").cloned(), spec.get("dataSourceRef").cloned());
    match (old.filter(Value::is_object), new.filter(Value::is_object)) {
        (Some(old), None) => put(spec, "dataSourceRef", old),
        (None, Some(new)) if new.str_at(&["namespace"]).is_empty() => put(spec, "dataSource", new),
        _ => {}
    }
}
