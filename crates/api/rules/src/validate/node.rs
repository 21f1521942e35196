//! Validation of Nodes.

use std::collections::BTreeSet;

use coracle_api_meta::{FieldError, Value, names};

use super::pod::requirements::resource_value;
use super::pod::scheduling::EFFECTS;
use crate::cursor::{Cursor, Errors};
use crate::equality::semantic_eq;
use crate::formats::{cidr_legacy, regex};
use crate::internal::to_internal;
use crate::meta::label_name;

const TAINTS: &str = "scheduler.alpha.kubernetes.io/taints";
const PREFER_AVOID_PODS: &str = "scheduler.alpha.kubernetes.io/preferAvoidPods";

pub fn node(node: &Cursor<'_>, errors: &mut Errors) {
    annotations(node, errors);
    // Upstream reports the path `metadata.taints`.
    let taints = node.get("metadata").get("taints").with_value(node.get_path("spec.taints").value());
    check_taints(&taints, errors);
    resources(node, errors);
    let swap = node.get_path("status.nodeInfo.swap.capacity");
    if swap.exists() {
        node.get_path("metadata.nodeSwapStatus.capacity").with_value(swap.value()).positive(errors);
    }
    declared_features(node, errors);
    let cidrs = node.get_path("spec.podCIDRs");
    for cidr in cidrs.items() {
        cidr.invalid_all(errors, cidr_legacy(cidr.str(), cidr.version()));
    }
    let ipv6_count = cidrs.strings().iter().filter(|cidr| cidr.contains(':')).count();
    if cidrs.len() > 1 && (cidrs.len() > 2 || ipv6_count != 1) {
        cidrs.invalid(errors, "may specify no more than one CIDR for each IP family");
    }
}

/// Validates the legacy scheduler annotations.
fn annotations(node: &Cursor<'_>, errors: &mut Errors) {
    let all = node.get_path("metadata.annotations");
    for key in [TAINTS, PREFER_AVOID_PODS].into_iter().filter(|key| !all.str_field(key).is_empty()) {
        let at = all.get(key);
        match coracle_json::from_str::<Value>(at.str()) {
            Ok(list) if key == TAINTS && list.is_array() => check_taints(&at.with_value(&list), errors),
            Ok(avoided) if key == PREFER_AVOID_PODS && avoided.is_object() => {
                avoided_pods(&at.with_value(avoided.get("preferAvoidPods").unwrap_or(&Value::Null)), errors);
            }
            Ok(Value::Null) => {}
            Ok(_) if key == TAINTS => all.invalid_as(errors, key, "must be a list of taints"),
            Err(error) if key == TAINTS => all.invalid_as(errors, key, error.to_string()),
            Ok(_) => all.get("AvoidPods").invalid_as(errors, key, "must be an object"),
            Err(error) => all.get("AvoidPods").invalid_as(errors, key, error.to_string()),
        }
    }
}

fn avoided_pods(list: &Cursor<'_>, errors: &mut Errors) {
    for signature in list.items().iter().map(|entry| entry.get("podSignature")) {
        let at = signature.sibling("PodSignature");
        let owner = signature.get("podController");
        if !owner.exists() {
            at.required(errors, "");
        } else if !owner.bool_field("controller") {
            at.get("PodController").get("Controller").invalid_as(errors, false, "must point to a controller");
        }
    }
}

/// Validates a sorted list of names such as `MyFeature/mySubFeature`. Source: KEP-5328.
fn declared_features(node: &Cursor<'_>, errors: &mut Errors) {
    let mut previous: Option<&str> = None;
    for feature in node.get_path("status.declaredFeatures").items() {
        let name = feature.str();
        match previous {
            Some(previous) if previous == name => feature.duplicate(errors),
            Some(previous) if previous > name => feature.invalid(errors, "list must be sorted alphabetically"),
            _ => {}
        }
        if name.len() > names::DNS1123_SUBDOMAIN_BYTES_MAX {
            let max = names::DNS1123_SUBDOMAIN_BYTES_MAX;
            feature.invalid(errors, format!("invalid feature name {name:?}: must be no more than {max} characters"));
        } else if !regex!(r"^[A-Z][a-zA-Z0-9]*(/[a-zA-Z][a-zA-Z0-9]*)*$").is_match(name) {
            feature.invalid(errors, format!("invalid feature name {name:?}: must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes"));
        }
        previous = Some(name);
    }
}

/// Errors use paths such as `status.capacity.cpu`, without brackets.
fn resources(node: &Cursor<'_>, errors: &mut Errors) {
    for list in ["capacity", "allocatable"].map(|list| node.get("status").get(list)) {
        for (name, _) in list.entries() {
            resource_value(name, &list.get(name), errors);
        }
    }
}

pub(crate) fn check_taints(taints: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for taint in taints.items() {
        label_name(&taint.get("key"), taint.str_field("key"), errors);
        let messages = names::is_label_value(taint.str_field("value"));
        if !messages.is_empty() {
            taint.get("value").invalid_as(errors, taint.str_field("value"), messages.join(";"));
        }
        taint.get("effect").required_one_of(errors, EFFECTS);
        if !seen.insert((taint.str_field("effect"), taint.str_field("key"))) {
            // Convert the value here: the reported path does not exist in the object, so its type cannot be looked up
            // later.
            let reported = to_internal("core.v1.Taint", taint.value());
            let mut error = FieldError::duplicate(&taint.path(), reported);
            "taints must be unique by key and effect pair".clone_into(&mut error.detail);
            errors.push(error);
        }
    }
}

pub fn update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    addresses(new, errors);
    let cidrs = new.get_path("spec.podCIDRs");
    let stored = old.get_path("spec.podCIDRs");
    // Unlike upstream, so that a cluster can become dual-stack without recreating its Nodes.
    let gains_family = stored.len() == 1 && cidrs.len() == 2 && cidrs.strings().first() == stored.strings().first();
    if !stored.is_empty() && !gains_family && !semantic_eq(cidrs.value(), stored.value()) {
        cidrs.forbidden(errors, "node updates may not change podCIDR except from \"\" to valid");
    }
    let id = new.get_path("spec.providerID");
    let stored = old.get_path("spec.providerID");
    if !stored.is_empty() && id.str() != stored.str() {
        id.forbidden(errors, "node updates may not change providerID except from \"\" to valid");
    }
    let id = new.get_path("spec.externalID");
    let stored = old.get_path("spec.externalID");
    if id.str() != stored.str() {
        id.forbidden(errors, "may not be updated");
    }
}

fn addresses(node: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for address in node.get_path("status.addresses").items() {
        if !seen.insert((address.str_field("type"), address.str_field("address"))) {
            address.duplicate(errors);
        }
    }
}

pub fn status(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    annotations(new, errors);
    resources(new, errors);
    declared_features(new, errors);
    addresses(new, errors);
}
