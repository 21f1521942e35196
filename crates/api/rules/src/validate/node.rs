//! Validation of Nodes.

use std::collections::BTreeSet;

use coracle_api_meta::{FieldError, Value, names};

use super::pod::requirements::resource_value;
use super::pod::scheduling::EFFECTS;
use crate::at::{At, Errors};
use crate::formats::{cidr_legacy, regex};
use crate::internal::of_type;
use crate::meta::label_name;
use crate::same::same;

const TAINTS: &str = "scheduler.alpha.kubernetes.io/taints";
const AVOIDED: &str = "scheduler.alpha.kubernetes.io/preferAvoidPods";

pub fn node(node: &At<'_>, errors: &mut Errors) {
    annotations(node, errors);
    // Upstream reports the path `metadata.taints`.
    let taints = node.get("metadata").get("taints").with(node.dig("spec.taints").value());
    check_taints(&taints, errors);
    resources(node, errors);
    let swap = node.dig("status.nodeInfo.swap.capacity");
    if swap.exists() {
        node.dig("metadata.nodeSwapStatus.capacity").with(swap.value()).positive(errors);
    }
    declared_features(node, errors);
    let cidrs = node.dig("spec.podCIDRs");
    for cidr in cidrs.items() {
        cidr.invalid_all(errors, cidr_legacy(cidr.str()));
    }
    let sixes = cidrs.strings().iter().filter(|cidr| cidr.contains(':')).count();
    if cidrs.len() > 1 && (cidrs.len() > 2 || sixes != 1) {
        cidrs.invalid(errors, "may specify no more than one CIDR for each IP family");
    }
}

/// Validates the legacy scheduler annotations.
fn annotations(node: &At<'_>, errors: &mut Errors) {
    let all = node.dig("metadata.annotations");
    for key in [TAINTS, AVOIDED].into_iter().filter(|key| !all.text(key).is_empty()) {
        let place = all.get(key);
        match coracle_json::from_str::<Value>(place.str()) {
            Ok(list) if key == TAINTS && list.is_array() => check_taints(&place.with(&list), errors),
            Ok(avoided) if key == AVOIDED && avoided.is_object() => {
                avoided_pods(&place.with(avoided.get("preferAvoidPods").unwrap_or(&Value::Null)), errors);
            }
            Ok(Value::Null) => {}
            Ok(_) if key == TAINTS => all.invalid_as(errors, key, "must be a list of taints"),
            Err(error) if key == TAINTS => all.invalid_as(errors, key, error.to_string()),
            Ok(_) => all.get("AvoidPods").invalid_as(errors, key, "must be an object"),
            Err(error) => all.get("AvoidPods").invalid_as(errors, key, error.to_string()),
        }
    }
}

fn avoided_pods(list: &At<'_>, errors: &mut Errors) {
    for signature in list.items().iter().map(|entry| entry.get("podSignature")) {
        let (place, owner) = (signature.parent_field("PodSignature"), signature.get("podController"));
        if !owner.exists() {
            place.required(errors, "");
        } else if !owner.flag("controller") {
            place.get("PodController").get("Controller").invalid_as(errors, false, "must point to a controller");
        }
    }
}

/// Validates a sorted list of names such as `MyFeature/mySubFeature`. Source: KEP-5328.
fn declared_features(node: &At<'_>, errors: &mut Errors) {
    let mut before: Option<&str> = None;
    for feature in node.dig("status.declaredFeatures").items() {
        let name = feature.str();
        match before {
            Some(before) if before == name => feature.duplicate(errors),
            Some(before) if before > name => feature.invalid(errors, "list must be sorted alphabetically"),
            _ => {}
        }
        if name.len() > names::DNS1123_SUBDOMAIN_BYTES_MAX {
            let max = names::DNS1123_SUBDOMAIN_BYTES_MAX;
            feature.invalid(errors, format!("invalid feature name {name:?}: must be no more than {max} characters"));
        } else if !regex!(r"^[A-Z][a-zA-Z0-9]*(/[a-zA-Z][a-zA-Z0-9]*)*$").is_match(name) {
            feature.invalid(errors, format!("invalid feature name {name:?}: must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes"));
        }
        before = Some(name);
    }
}

/// Errors use paths such as `status.capacity.cpu`, without brackets.
fn resources(node: &At<'_>, errors: &mut Errors) {
    for list in ["capacity", "allocatable"].map(|list| node.get("status").get(list)) {
        for (name, _) in list.entries() {
            resource_value(name, &list.get(name), errors);
        }
    }
}

pub(crate) fn check_taints(taints: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for taint in taints.items() {
        label_name(&taint.get("key"), taint.text("key"), errors);
        let texts = names::is_label_value(taint.text("value"));
        if !texts.is_empty() {
            taint.get("value").invalid_as(errors, taint.text("value"), texts.join(";"));
        }
        taint.get("effect").required_one_of(errors, EFFECTS);
        if !seen.insert((taint.text("effect"), taint.text("key"))) {
            // Convert the value here: the reported path does not exist in the object, so its type cannot be looked up
            // later.
            let shown = of_type("core.v1.Taint", taint.value());
            let mut error = FieldError::duplicate(&taint.path(), shown);
            "taints must be unique by key and effect pair".clone_into(&mut error.detail);
            errors.push(error);
        }
    }
}

pub fn update(new: &At<'_>, old: &At<'_>, errors: &mut Errors) {
    addresses(new, errors);
    let (cidrs, before) = (new.dig("spec.podCIDRs"), old.dig("spec.podCIDRs"));
    if !before.is_empty() && !same(cidrs.value(), before.value()) {
        cidrs.forbidden(errors, "node updates may not change podCIDR except from \"\" to valid");
    }
    let (id, before) = (new.dig("spec.providerID"), old.dig("spec.providerID"));
    if !before.is_empty() && id.str() != before.str() {
        id.forbidden(errors, "node updates may not change providerID except from \"\" to valid");
    }
    let (id, before) = (new.dig("spec.externalID"), old.dig("spec.externalID"));
    if id.str() != before.str() {
        id.forbidden(errors, "may not be updated");
    }
}

fn addresses(node: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for address in node.dig("status.addresses").items() {
        if !seen.insert((address.text("type"), address.text("address"))) {
            address.duplicate(errors);
        }
    }
}

pub fn status(new: &At<'_>, _: &At<'_>, errors: &mut Errors) {
    annotations(new, errors);
    resources(new, errors);
    declared_features(new, errors);
    addresses(new, errors);
}
