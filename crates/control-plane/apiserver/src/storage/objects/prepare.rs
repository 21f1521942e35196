//! Defaults objects and prepares them for create, update and delete, by their kind's strategy.

use std::collections::HashSet;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::convert::is_dra_v1beta1;
use super::{compiled, has_plain_status, rules};
use crate::request::RequestCtx;
use crate::storage::resources::Resource;
use crate::time;

pub(crate) fn default(resource: &Resource, object: &mut Value) {
    if !is_dra_v1beta1(resource) {
        rules(resource).default(object);
    }
}

pub(crate) fn default_changed(resource: &Resource, new: &mut Value, old: &Value) {
    if !is_dra_v1beta1(resource) {
        rules(resource).default_changed(new, old);
    }
}

fn restore_status(object: &mut Value, status: Option<Value>) {
    if let (Some(fields), Some(status)) = (object.as_object_mut(), status) {
        fields.insert("status".to_owned(), status);
    }
}

pub(crate) fn prepare_for_create(resource: &Resource, object: &mut Value) {
    let status = object.get("status").filter(|_| has_plain_status(resource)).cloned();
    rules(resource).prepare_for_create(object);
    restore_status(object, status);
    stamp_rule(resource, object, &Value::Null);
}

/// Applies the schema's status defaults to a new custom resource, whose own status was dropped. Upstream does this on
/// every read. An object stored in another version gets that version's defaults instead.
pub(crate) fn default_status(resource: &Resource, object: &mut Value) {
    if let Some(compiled) = compiled(resource).filter(|_| !has_plain_status(resource) && resource.is_storage_version())
    {
        compiled.default_status(object);
    }
}

/// The pseudo-subresource for changes that the server makes on behalf of a request that was already admitted.
pub(crate) const INTERNAL: &str = "binding";

pub(crate) fn prepare_for_update(resource: &Resource, subresource: &str, new: &mut Value, old: &Value) {
    let rules = rules(resource);
    match subresource {
        INTERNAL => {}
        "status" => rules.prepare_for_status_update(new, old),
        "" if has_plain_status(resource) => {
            let status = new.get("status").cloned();
            rules.prepare_for_update(new, old);
            if let Some(fields) = new.as_object_mut() {
                fields.shift_remove("status");
            }
            restore_status(new, status);
        }
        "" => rules.prepare_for_update(new, old),
        other => rules.prepare_for_subresource_update(other, new, old),
    }
    if resource.is("resource.k8s.io", "resourceslices") {
        stamp_taints(new);
    }
    stamp_rule(resource, new, old);
    if subresource == "status" && resource.is("", "persistentvolumes") {
        stamp_phase(new, old);
    }
}

/// Sets a PV's `lastPhaseTransitionTime` when its phase changes, unless the client has set it.
/// Source: `persistentvolume/strategy.go`.
fn stamp_phase(new: &mut Value, old: &Value) {
    const PHASE: [&str; 2] = ["status", "phase"];
    const SINCE: [&str; 2] = ["status", "lastPhaseTransitionTime"];
    if new.at(&PHASE) != old.at(&PHASE) && (new.at(&SINCE).is_none() || new.at(&SINCE) == old.at(&SINCE)) {
        new["status"]["lastPhaseTransitionTime"] = time::now_text().into();
    }
}

/// Defaults `timeAdded` on device taints. Source: `SetDefaults_DeviceTaint`.
fn stamp_taints(slice: &mut Value) {
    let devices = slice.get_mut("spec").and_then(|spec| spec.get_mut("devices")).and_then(Value::as_array_mut);
    let taints = devices.into_iter().flatten().filter_map(|device| device.get_mut("taints")?.as_array_mut()).flatten();
    for taint in taints.filter(|taint| taint.is_object() && taint.get("timeAdded").is_none_or(Value::is_null)) {
        taint["timeAdded"] = time::now_text().into();
    }
}

/// Sets `timeAdded` of a DeviceTaintRule when it is missing or the effect changes, since tolerations count from it.
fn stamp_rule(resource: &Resource, new: &mut Value, old: &Value) {
    if !resource.is("resource.k8s.io", "devicetaintrules") || !new["spec"]["taint"].is_object() {
        return;
    }
    let taint = &mut new["spec"]["taint"];
    let before = &old["spec"]["taint"];
    if taint["timeAdded"].is_null()
        || (taint["effect"] != before["effect"] && taint["timeAdded"] == before["timeAdded"])
    {
        taint["timeAdded"] = time::now_text().into();
    }
}

/// Increments `generation` if the desired state changed, including by admission.
pub(crate) fn count_generation(resource: &Resource, subresource: &str, new: &mut Value, old: &Value) {
    if matches!(subresource, INTERNAL | "status") {
        return;
    }
    rules(resource).update_generation(new, old);
    let generation = |object: &Value| object.at(&["metadata", "generation"]).and_then(Value::as_i64);
    let is_plain = subresource.is_empty() && has_plain_status(resource);
    if is_plain && new.get("status") != old.get("status") && generation(new) == generation(old) {
        new.set_meta("generation", generation(old).unwrap_or_default() + 1);
    }
}

/// Removes duplicate owner references, with a warning. Source: `dedupOwnerReferencesAndAddWarning`.
pub(crate) fn dedup_owners(ctx: &RequestCtx, object: &mut Value, admitted: bool) {
    let owners = object.meta_mut().and_then(|meta| meta.get_mut("ownerReferences"));
    let Some(owners) = owners.and_then(Value::as_array_mut) else { return };
    if owners.len() < 2 {
        return;
    }
    let mut seen = HashSet::new();
    let mut duplicates = Vec::new();
    owners.retain(|owner| {
        let is_new = seen.insert(owner.clone());
        if !is_new {
            duplicates.push(owner.get("uid").and_then(Value::as_str).unwrap_or_default().to_owned());
        }
        is_new
    });
    if duplicates.is_empty() {
        return;
    }
    let when = if admitted { " after mutating admission happens" } else { "" };
    ctx.warn(format!(
        ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may \
         reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
        duplicates.join(", ")
    ));
}

pub(crate) fn allows_create_on_update(resource: &Resource) -> bool {
    rules(resource).allow_create_on_update()
}

pub(crate) fn allows_unconditional_update(resource: &Resource) -> bool {
    rules(resource).allow_unconditional_update()
}

pub(crate) fn orphans_dependents(resource: &Resource) -> bool {
    rules(resource).orphans_dependents()
}

/// Returns the grace period of a deletion, in seconds.
pub(crate) fn grace_seconds(resource: &Resource, object: &Value, requested: Option<i64>) -> i64 {
    let rules = rules(resource);
    if rules.graceful_deletion() { rules.grace_seconds(object, requested) } else { 0 }
}
