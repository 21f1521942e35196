//! Preparation of pods. Source: `pkg/registry/core/pod/strategy.go`.

use std::collections::BTreeMap;

use coracle_api_meta::{ObjectExt, Value, names};
use coracle_json::json;

use crate::edit::{copy, each, fill, make, object, put, remove};
use crate::qos;
use crate::same::same;
use crate::validate::pod::{CONTAINER_LISTS, profiles};

pub fn create(pod: &mut Value) {
    let class = qos::class(pod);
    let mut status = json!({"phase": "Pending", "qosClass": class});
    let gated = pod.at(&["spec", "schedulingGates"]).and_then(Value::as_array).is_some_and(|gates| !gates.is_empty());
    if gated {
        put(
            &mut status,
            "conditions",
            json!([{
                "type": "PodScheduled", "status": "False", "lastProbeTime": null,
                "lastTransitionTime": pod.at(&["metadata", "creationTimestamp"]),
                "reason": "SchedulingGated", "message": "Scheduling is blocked due to non-empty scheduling gates",
            }]),
        );
    }
    put(pod, "status", status);
    match_label_keys(pod);
    app_armor(pod);
}

/// Copies AppArmor annotations to the security context fields, which are all that kubelets read.
fn app_armor(pod: &mut Value) {
    let named = |(key, value): (&String, &Value)| {
        Some((key.strip_prefix(profiles::APP_ARMOR)?.to_owned(), profiles::app_armor(value.as_str()?)?))
    };
    let found: BTreeMap<String, Value> = pod.annotations().into_iter().flatten().filter_map(named).collect();
    if found.is_empty() || pod.str_at(&["spec", "os", "name"]) == "windows" {
        return;
    }
    let of_pod = pod.at(&["spec", "securityContext", "appArmorProfile"]).cloned().unwrap_or_default();
    let Some(spec) = object(pod, "spec") else { return };
    for list in CONTAINER_LISTS {
        for container in each(spec, list) {
            let Some(profile) = found.get(container.str_at(&["name"])).filter(|one| !same(one, &of_pod)) else {
                continue;
            };
            if let Some(context) = make(container, "securityContext") {
                fill(context, "appArmorProfile", profile.clone());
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
    let Some(spec) = object(pod, "spec") else { return };
    for constraint in each(spec, "topologySpreadConstraints") {
        merge_keys(constraint, "matchLabelKeys", "In", &label);
    }
    let Some(affinity) = object(spec, "affinity") else { return };
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(affinity) = object(affinity, kind) else { continue };
        for term in each(affinity, "requiredDuringSchedulingIgnoredDuringExecution") {
            merge_keys(term, "matchLabelKeys", "In", &label);
            merge_keys(term, "mismatchLabelKeys", "NotIn", &label);
        }
        for weighted in each(affinity, "preferredDuringSchedulingIgnoredDuringExecution") {
            if let Some(term) = object(weighted, "podAffinityTerm") {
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
    if let Some(selector) = object(term, "labelSelector").filter(|_| !added.is_empty()) {
        let mut terms = selector.get("matchExpressions").and_then(Value::as_array).cloned().unwrap_or_default();
        terms.extend(added);
        put(selector, "matchExpressions", terms);
    }
}

/// Preserves server-set status fields that older kubelets drop.
pub fn status_update(new: &mut Value, old: &Value) {
    let before = old.get("status").cloned().unwrap_or_default();
    let Some(status) = make(new, "status") else { return };
    if status.str_at(&["qosClass"]).is_empty() {
        copy(status, &before, "qosClass");
    }
    if status.get("observedGeneration").and_then(Value::as_i64).unwrap_or_default() == 0 {
        copy(status, &before, "observedGeneration");
    }
    // A condition type may repeat; occurrences are matched in order.
    let mut known: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for old in before.get("conditions").and_then(Value::as_array).into_iter().flatten().rev() {
        known.entry(old.str_at(&["type"])).or_default().push(old);
    }
    for condition in each(status, "conditions") {
        let found = known.get_mut(condition.str_at(&["type"])).and_then(Vec::pop);
        let generation = found.and_then(|old| old.get("observedGeneration").cloned());
        if condition.get("observedGeneration").and_then(Value::as_i64).unwrap_or_default() == 0
            && let Some(generation) = generation
        {
            put(condition, "observedGeneration", generation);
        }
    }
    crate::gates::drop_disabled_status(status, &before);
}

/// Restores everything but the ephemeral containers.
pub fn ephemeral_containers(new: &mut Value, old: &Value) {
    let containers = new.at(&["spec", "ephemeralContainers"]).cloned();
    copy(new, old, "spec");
    copy(new, old, "status");
    super::keep_metadata(new, old);
    match (containers, object(new, "spec")) {
        (Some(containers), Some(spec)) => put(spec, "ephemeralContainers", containers),
        (None, Some(spec)) => remove(spec, "ephemeralContainers"),
        _ => {}
    }
}

/// Restores everything but resources and resize policies. Added, removed or reordered containers are left for
/// validation to reject.
pub fn resize(new: &mut Value, old: &Value) {
    const LISTS: [&str; 2] = ["containers", "initContainers"];
    let sent = new.get("spec").cloned().unwrap_or_default();
    let containers = |list: &str| sent.get(list).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let count = |list: &str| old.at(&["spec", list]).and_then(Value::as_array).map_or(0, Vec::len);
    if LISTS.iter().any(|list| containers(list).len() != count(list)) {
        return;
    }
    copy(new, old, "spec");
    copy(new, old, "status");
    super::keep_metadata(new, old);
    let Some(spec) = object(new, "spec") else { return };
    for list in LISTS {
        for (container, from) in each(spec, list).zip(containers(list)) {
            copy(container, from, "name");
            copy(container, from, "resources");
            copy(container, from, "resizePolicy");
        }
    }
    copy(spec, &sent, "resources");
}

/// Returns the deletion grace period: the requested one, or else the pod's. It is 0 for unscheduled and terminal pods.
pub fn grace_seconds(pod: &Value, asked: Option<i64>) -> i64 {
    let own = || pod.at(&["spec", "terminationGracePeriodSeconds"]).and_then(Value::as_i64).unwrap_or_default();
    let ended = matches!(pod.str_at(&["status", "phase"]), "Failed" | "Succeeded");
    if ended || pod.str_at(&["spec", "nodeName"]).is_empty() {
        return 0;
    }
    let seconds = asked.unwrap_or_else(own);
    if seconds < 0 { 1 } else { seconds }
}
