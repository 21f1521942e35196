//! Kind-specific changes that the server makes to an object on create and update (upstream's `PrepareFor*`).

pub mod pod;
pub mod service;

use std::collections::BTreeSet;

use coracle_api_meta::{Map, ObjectExt, Value};
use coracle_json::json;

use crate::edit::{
    copy_field, copy_meta_field, ensure_object, items_mut, object_mut, remove_field, set_default, set_field,
};
use crate::equality::typed_eq;
use crate::strategy::STATUS_RESET_METADATA;

fn get_or_null<'v>(value: &'v Value, path: &[&str]) -> &'v Value {
    value.at(path).unwrap_or(&Value::Null)
}

pub fn namespace_create(namespace: &mut Value) {
    let Some(spec) = ensure_object(namespace, "spec") else { return };
    let mut finalizers = spec.get("finalizers").and_then(Value::as_array).cloned().unwrap_or_default();
    if !finalizers.iter().any(|name| name == "kubernetes") {
        finalizers.push("kubernetes".into());
    }
    set_field(spec, "finalizers", finalizers);
}

/// `spec.finalizers` can change only through the `finalize` subresource.
pub fn namespace_update(new: &mut Value, old: &Value) {
    copy_field(new, old, "spec");
}

pub fn node_create(node: &mut Value) {
    node_update(node, &Value::Null);
    node_status(node, &Value::Null);
}

/// Dynamic kubelet configuration was removed, and its status with it.
pub fn node_status(new: &mut Value, old: &Value) {
    if get_or_null(old, &["status", "config"]).is_null()
        && let Some(status) = object_mut(new, "status")
    {
        remove_field(status, "config");
    }
}

pub fn node_update(node: &mut Value, old: &Value) {
    let Some(spec) = ensure_object(node, "spec") else { return };
    if get_or_null(old, &["spec", "configSource"]).is_null() {
        remove_field(spec, "configSource");
    }
    // Admission may have changed one of them since defaulting.
    crate::defaults::core::pod_cidrs(spec);
}

/// Keeps the stored type if the update omits it.
pub fn secret_update(new: &mut Value, old: &Value) {
    if new.str_at(&["type"]).is_empty() {
        copy_field(new, old, "type");
    }
}

const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

/// Keeps a template generation sent by the client, so that a DaemonSet restored from a backup continues from it.
pub fn daemon_set_create(set: &mut Value) {
    set_template_generation(set, template_generation(set).max(1));
}

pub fn daemon_set_update(new: &mut Value, old: &Value) {
    let old_generation = template_generation(old);
    let changed = !typed_eq(
        "core.v1.PodTemplateSpec",
        get_or_null(new, &["spec", "template"]),
        get_or_null(old, &["spec", "template"]),
    );
    set_template_generation(new, if changed { old_generation.saturating_add(1) } else { old_generation });
}

/// The template generation is part of the spec, though an annotation holds it.
pub fn daemon_set_status(new: &mut Value, old: &Value) {
    if template_generation(new) != template_generation(old) {
        set_template_generation(new, template_generation(old));
    }
}

fn template_generation(set: &Value) -> i64 {
    set.annotations().and_then(|all| all.get(TEMPLATE_GENERATION)?.as_str()?.parse().ok()).unwrap_or(0)
}

/// `apps/v1` stores the template generation in an annotation.
fn set_template_generation(set: &mut Value, generation: i64) {
    if let Some(meta) = ensure_object(set, "metadata")
        && let Some(annotations) = ensure_object(meta, "annotations")
    {
        set_field(annotations, TEMPLATE_GENERATION, generation.to_string());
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
    let Some(spec) = ensure_object(job, "spec") else { return };
    let labels = ensure_object(spec, "template")
        .and_then(|template| ensure_object(template, "metadata"))
        .and_then(|meta| ensure_object(meta, "labels"));
    let Some(labels) = labels else { return };
    for ((name, legacy), value) in JOB_LABELS.iter().zip(&values) {
        set_default(labels, legacy, value.clone());
        set_default(labels, name, value.clone());
    }
    let Some(selector) = ensure_object(spec, "selector") else { return };
    if let Some(labels) = ensure_object(selector, "matchLabels") {
        set_default(labels, JOB_LABELS[0].0, values[0].clone());
    }
}

pub fn signing_request_create(request: &mut Value) {
    set_field(request, "status", Value::Object(Map::new()));
}

/// A CSR's spec is immutable. Its approval conditions change only through the `approval` subresource.
pub fn signing_request_update(new: &mut Value, old: &Value) {
    copy_field(new, old, "spec");
}

/// Restores the Approved and Denied conditions. Added or removed ones are left for validation to reject.
pub fn signing_request_status(new: &mut Value, old: &Value) {
    let list =
        |request: &Value| get_or_null(request, &["status", "conditions"]).as_array().cloned().unwrap_or_default();
    let mut conditions = list(new);
    for kind in ["Approved", "Denied"] {
        let is_kind = |condition: &&Value| condition.str_at(&["type"]) == kind;
        let stored: Vec<Value> = list(old).iter().filter(is_kind).cloned().collect();
        if conditions.iter().filter(is_kind).count() == stored.len() {
            let matching = conditions.iter_mut().filter(|condition| is_kind(&&**condition));
            matching.zip(stored).for_each(|(condition, stored)| *condition = stored);
        }
    }
    if let Some(status) = ensure_object(new, "status").filter(|_| !conditions.is_empty()) {
        set_field(status, "conditions", conditions);
    }
}

/// Restores everything but the conditions.
pub fn signing_request_approval(new: &mut Value, old: &Value) {
    let conditions = get_or_null(new, &["status", "conditions"]).clone();
    copy_field(new, old, "spec");
    copy_field(new, old, "status");
    if let Some(status) = ensure_object(new, "status") {
        match conditions {
            Value::Null => remove_field(status, "conditions"),
            found => set_field(status, "conditions", found),
        }
    }
    copy_meta_field(new, old, "generation");
}

pub fn crd_create(crd: &mut Value) {
    let versions = get_or_null(crd, &["spec", "versions"]).as_array().cloned().unwrap_or_default();
    let stored = versions.iter().find(|version| version.get("storage").and_then(Value::as_bool) == Some(true));
    let names: Vec<&str> = stored.into_iter().map(|version| version.str_at(&["name"])).collect();
    let names = json!(names);
    set_field(crd, "status", json!({"storedVersions": names}));
}

/// Adds the storage version to `status.storedVersions`.
pub fn crd_update(new: &mut Value, _old: &Value) {
    let versions = get_or_null(new, &["spec", "versions"]).as_array().cloned().unwrap_or_default();
    let stored = versions.iter().find(|version| version.get("storage").and_then(Value::as_bool) == Some(true));
    let Some(name) = stored.map(|version| version.str_at(&["name"]).to_owned()) else { return };
    let Some(status) = ensure_object(new, "status") else { return };
    let mut stored_versions = status.get("storedVersions").and_then(Value::as_array).cloned().unwrap_or_default();
    if !stored_versions.iter().any(|stored_versions| *stored_versions == name.as_str()) {
        stored_versions.push(name.into());
        set_field(status, "storedVersions", stored_versions);
    }
}

/// Restores the metadata that a subresource update must not change.
pub fn restore_metadata(new: &mut Value, old: &Value) {
    STATUS_RESET_METADATA.iter().for_each(|field| copy_meta_field(new, old, field));
}

/// Returns the creation timestamp, which stands in for the current time during a create.
fn creation_time(object: &Value) -> Value {
    get_or_null(object, &["metadata", "creationTimestamp"]).clone()
}

pub fn persistent_volume_create(volume: &mut Value) {
    let status = json!({"phase": "Pending", "lastPhaseTransitionTime": creation_time(volume)});
    set_field(volume, "status", status);
}

/// Keeps `lastPhaseTransitionTime` while the phase is unchanged.
pub fn persistent_volume_status(new: &mut Value, old: &Value) {
    let old_time = get_or_null(old, &["status", "lastPhaseTransitionTime"]).clone();
    let same_phase = get_or_null(new, &["status", "phase"]) == get_or_null(old, &["status", "phase"]);
    if let Some(status) = ensure_object(new, "status")
        && (same_phase && status.get("lastPhaseTransitionTime").is_none_or(Value::is_null))
        && !old_time.is_null()
    {
        set_field(status, "lastPhaseTransitionTime", old_time);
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
    let now = creation_time(slice);
    let Some(spec) = ensure_object(slice, "spec") else { return };
    for device in items_mut(spec, "devices") {
        items_mut(device, "taints").for_each(|taint| set_default(taint, "timeAdded", now.clone()));
    }
}

/// Drops the status of deallocated devices, because not every client that deallocates knows the field.
pub fn resource_claim_status(new: &mut Value, old: &Value) {
    let device = |entry: &Value| ["driver", "pool", "device", "shareID"].map(|field| entry.str_at(&[field]).to_owned());
    let allocated = |claim: &Value| -> BTreeSet<[String; 4]> {
        let results = get_or_null(claim, &["status", "allocation", "devices", "results"]).as_array();
        results.into_iter().flatten().map(device).collect()
    };
    let new_devices = allocated(new);
    let old_devices = allocated(old);
    let Some(status) = object_mut(new, "status") else { return };
    let Some(devices) = status.get_mut("devices").and_then(Value::as_array_mut) else { return };
    devices.retain(|entry| new_devices.contains(&device(entry)) || !old_devices.contains(&device(entry)));
    if devices.is_empty() {
        remove_field(status, "devices");
    }
}

/// Strips each secret reference down to its name.
pub fn service_account_create(account: &mut Value) {
    for secret in items_mut(account, "secrets") {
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
    if get_or_null(service, &["spec", "service"]).is_null() {
        let condition = json!({"type": "Available", "status": "True", "lastTransitionTime": creation_time(service),
            "reason": "Local", "message": "Local APIServices are always available"});
        set_field(service, "status", json!({"conditions": [condition]}));
    }
}

/// Returns true for a PVC or VolumeSnapshot. Any other `dataSource` is dropped, as it was before `dataSourceRef`
/// existed.
fn is_supported_source(source: &Value) -> bool {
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
    let had = |field: &str| get_or_null(old, &["spec", field]).is_object();
    let Some(spec) = ensure_object(claim, "spec") else { return };
    // The CrossNamespaceVolumeDataSource feature is disabled.
    if !spec.str_at(&["dataSourceRef", "namespace"]).is_empty() && !had("dataSourceRef") {
        remove_field(spec, "dataSourceRef");
    }
    let unknown = spec.get("dataSource").is_some_and(|source| source.is_object() && !is_supported_source(source));
    if unknown && !had("dataSource") && spec.get("dataSourceRef").is_none_or(Value::is_null) {
        remove_field(spec, "dataSource");
    }
    let old = spec.get("dataSource").cloned();
    let new = spec.get("dataSourceRef").cloned();
    match (old.filter(Value::is_object), new.filter(Value::is_object)) {
        (Some(old), None) => set_field(spec, "dataSourceRef", old),
        (None, Some(new)) if new.str_at(&["namespace"]).is_empty() => set_field(spec, "dataSource", new),
        _ => {}
    }
}
