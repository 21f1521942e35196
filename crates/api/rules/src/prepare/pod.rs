//! Preparation of pods. Source: `pkg/registry/core/pod/strategy.go`.

use std::collections::BTreeMap;

use coracle_api_meta::{Gate, KubeVersion, ObjectExt, Value, names};
use coracle_json::json;

use crate::edit::{copy_field, ensure_object, items_mut, object_mut, remove_field, set_default, set_field};
use crate::equality::semantic_eq;
use crate::qos;
use crate::validate::pod::{CONTAINER_LISTS, profiles};

pub fn create(pod: &mut Value) {
    let class = qos::class(pod);
    let mut status = json!({"phase": "Pending", "qosClass": class});
    let gated = pod.at(&["spec", "schedulingGates"]).and_then(Value::as_array).is_some_and(|gates| !gates.is_empty());
    if gated {
        set_field(
            &mut status,
            "conditions",
            json!([{
                "type": "PodScheduled", "status": "False", "lastProbeTime": null,
                "lastTransitionTime": pod.at(&["metadata", "creationTimestamp"]),
                "reason": "SchedulingGated", "message": "Scheduling is blocked due to non-empty scheduling gates",
            }]),
        );
    }
    set_field(pod, "status", status);
    match_label_keys(pod);
    app_armor(pod);
}

/// Copies AppArmor annotations to the security context fields, which are all that kubelets read.
fn app_armor(pod: &mut Value) {
    let parse = |(key, value): (&String, &Value)| {
        Some((key.strip_prefix(profiles::APP_ARMOR)?.to_owned(), profiles::app_armor(value.as_str()?)?))
    };
    let found: BTreeMap<String, Value> = pod.annotations().into_iter().flatten().filter_map(parse).collect();
    if found.is_empty() || pod.str_at(&["spec", "os", "name"]) == "windows" {
        return;
    }
    let pod_profile = pod.at(&["spec", "securityContext", "appArmorProfile"]).cloned().unwrap_or_default();
    let Some(spec) = object_mut(pod, "spec") else { return };
    for list in CONTAINER_LISTS {
        for container in items_mut(spec, list) {
            let Some(profile) =
                found.get(container.str_at(&["name"])).filter(|profile| !semantic_eq(profile, &pod_profile))
            else {
                continue;
            };
            if let Some(context) = ensure_object(container, "securityContext") {
                set_default(context, "appArmorProfile", profile.clone());
            }
        }
    }
}

/// Merges `matchLabelKeys` and `mismatchLabelKeys` into the selectors, with the pod's label values (KEP-3633,
/// KEP-3243).
fn match_label_keys(pod: &mut Value) {
    let labels = pod.labels().cloned().unwrap_or_default();
    // Validation rejects longer values, so avoid copying them into many selectors.
    let is_label = |value: &&str| value.len() <= names::LABEL_VALUE_BYTES_MAX;
    let label = |key: &str| labels.get(key).and_then(Value::as_str).filter(is_label);
    let Some(spec) = object_mut(pod, "spec") else { return };
    for constraint in items_mut(spec, "topologySpreadConstraints") {
        merge_keys(constraint, "matchLabelKeys", "In", &label);
    }
    let Some(affinity) = object_mut(spec, "affinity") else { return };
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(affinity) = object_mut(affinity, kind) else { continue };
        for term in items_mut(affinity, "requiredDuringSchedulingIgnoredDuringExecution") {
            merge_keys(term, "matchLabelKeys", "In", &label);
            merge_keys(term, "mismatchLabelKeys", "NotIn", &label);
        }
        for weighted in items_mut(affinity, "preferredDuringSchedulingIgnoredDuringExecution") {
            if let Some(term) = object_mut(weighted, "podAffinityTerm") {
                merge_keys(term, "matchLabelKeys", "In", &label);
                merge_keys(term, "mismatchLabelKeys", "NotIn", &label);
            }
        }
    }
}

fn merge_keys<'a>(term: &mut Value, field: &str, operator: &str, label: &impl Fn(&str) -> Option<&'a str>) {
    let keys = term.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    let added = keys.filter_map(|key| Some(json!({"key": key, "operator": operator, "values": [label(key)?]})));
    let added: Vec<Value> = added.collect();
    if let Some(selector) = object_mut(term, "labelSelector").filter(|_| !added.is_empty()) {
        let mut terms = selector.get("matchExpressions").and_then(Value::as_array).cloned().unwrap_or_default();
        terms.extend(added);
        set_field(selector, "matchExpressions", terms);
    }
}

/// Preserves server-set status fields that older kubelets drop.
pub fn status_update(new: &mut Value, old: &Value) {
    let old_status = old.get("status").cloned().unwrap_or_default();
    let Some(status) = ensure_object(new, "status") else { return };
    if status.str_at(&["qosClass"]).is_empty() {
        copy_field(status, &old_status, "qosClass");
    }
    if status.get("observedGeneration").and_then(Value::as_i64).unwrap_or_default() == 0 {
        copy_field(status, &old_status, "observedGeneration");
    }
    // A pod that lost the names of its claims could never release them.
    for field in ["resourceClaimStatuses", "extendedResourceClaimStatus", "nodeAllocatableResourceClaimStatuses"] {
        if status.get(field).is_none_or(Value::is_null) {
            copy_field(status, &old_status, field);
        }
    }
    // A condition type may repeat; occurrences are matched in order.
    let mut old_conditions: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for old in old_status.get("conditions").and_then(Value::as_array).into_iter().flatten().rev() {
        old_conditions.entry(old.str_at(&["type"])).or_default().push(old);
    }
    for condition in items_mut(status, "conditions") {
        let found = old_conditions.get_mut(condition.str_at(&["type"])).and_then(Vec::pop);
        let generation = found.and_then(|old| old.get("observedGeneration").cloned());
        if condition.get("observedGeneration").and_then(Value::as_i64).unwrap_or_default() == 0
            && let Some(generation) = generation
        {
            set_field(condition, "observedGeneration", generation);
        }
    }
}

/// Restores everything but the ephemeral containers.
pub fn ephemeral_containers(new: &mut Value, old: &Value) {
    let containers = new.at(&["spec", "ephemeralContainers"]).cloned();
    copy_field(new, old, "spec");
    copy_field(new, old, "status");
    super::restore_metadata(new, old);
    match (containers, object_mut(new, "spec")) {
        (Some(containers), Some(spec)) => set_field(spec, "ephemeralContainers", containers),
        (None, Some(spec)) => remove_field(spec, "ephemeralContainers"),
        _ => {}
    }
}

/// Restores everything but resources and resize policies. Added, removed or reordered containers are left for
/// validation to reject.
pub fn resize(version: KubeVersion, new: &mut Value, old: &Value) {
    const LISTS: [&str; 2] = ["containers", "initContainers"];
    let sent = new.get("spec").cloned().unwrap_or_default();
    let containers = |list: &str| sent.get(list).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let count = |list: &str| old.at(&["spec", list]).and_then(Value::as_array).map_or(0, Vec::len);
    if LISTS.iter().any(|list| containers(list).len() != count(list)) {
        return;
    }
    copy_field(new, old, "spec");
    copy_field(new, old, "status");
    super::restore_metadata(new, old);
    let Some(spec) = object_mut(new, "spec") else { return };
    for list in LISTS {
        for (container, from) in items_mut(spec, list).zip(containers(list)) {
            copy_field(container, from, "name");
            copy_field(container, from, "resources");
            copy_field(container, from, "resizePolicy");
        }
    }
    if version.has(Gate::InPlacePodLevelResourcesVerticalScaling) {
        copy_field(spec, &sent, "resources");
    }
}

/// Returns the deletion grace period: the requested one, or else the pod's. It is 0 for unscheduled and terminal pods.
pub fn grace_seconds(pod: &Value, requested: Option<i64>) -> i64 {
    let from_spec = || pod.at(&["spec", "terminationGracePeriodSeconds"]).and_then(Value::as_i64).unwrap_or_default();
    let is_terminal = matches!(pod.str_at(&["status", "phase"]), "Failed" | "Succeeded");
    if is_terminal || pod.str_at(&["spec", "nodeName"]).is_empty() {
        return 0;
    }
    let seconds = requested.unwrap_or_else(from_spec);
    if seconds < 0 { 1 } else { seconds }
}
