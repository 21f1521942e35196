//! Validation of resource requests and limits.

use std::collections::BTreeSet;

use coracle_api_meta::{FieldError, Quantity, names};

use super::Context;
use crate::cursor::{Cursor, Errors, NON_NEGATIVE};
use crate::equality::quantity;
use crate::resources::{container_total, is_pod_level, parse_list};

/// Standard resource names, which need no domain prefix.
const STANDARD: &[&str] = &[
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "storage",
    "requests.storage",
    "services.nodeports",
    "services.loadbalancers",
];
const INTEGERS: &[&str] = &[
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];

#[must_use]
pub fn is_huge_page(name: &str) -> bool {
    name.starts_with("hugepages-")
}

#[must_use]
pub fn is_standard(name: &str) -> bool {
    STANDARD.contains(&name) || is_huge_page(name) || name.starts_with("requests.hugepages-")
}

/// Returns true for resources that Kubernetes defines: those without a domain or under `kubernetes.io`.
#[must_use]
pub fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Returns true for an extended resource, whose quantities must be integers.
#[must_use]
pub fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::is_qualified_name(&format!("requests.{name}")).is_empty()
}

fn allows_overcommit(name: &str) -> bool {
    is_native(name) && !is_huge_page(name)
}

/// Validates a resource name and returns true if it is valid.
pub(crate) fn resource_name(at: &Cursor<'_>, name: &str, errors: &mut Errors) -> bool {
    let messages = names::is_qualified_name(name);
    if !messages.is_empty() {
        messages.into_iter().for_each(|message| at.invalid_as(errors, name, message));
        return false;
    }
    if !name.contains('/') && !is_standard(name) {
        at.invalid_as(errors, name, "must be a standard resource type or fully qualified");
        return false;
    }
    true
}

pub(crate) fn container_resource_name(at: &Cursor<'_>, name: &str, errors: &mut Errors) {
    resource_name(at, name, errors);
    if !name.contains('/') {
        if !matches!(name, "cpu" | "memory" | "ephemeral-storage") && !is_huge_page(name) {
            at.invalid_as(errors, name, "must be a standard resource for containers");
        }
    } else if !is_native(name) && !is_extended(name) {
        at.invalid_as(errors, name, "doesn't follow extended resource name standard");
    }
}

/// Checks that a quantity is not negative, and is an integer if the resource requires that.
pub(crate) fn resource_value(name: &str, amount: &Cursor<'_>, errors: &mut Errors) {
    let Some(value) = quantity(amount.value()) else { return };
    if value.is_negative() {
        amount.invalid_as(errors, value.to_string(), NON_NEGATIVE);
    }
    if (INTEGERS.contains(&name) || is_extended(name)) && value.milli_value() % 1000 != 0 {
        amount.invalid_as(errors, value.to_string(), "must be an integer");
    }
}

/// Validates one entry of a container's requests or limits, or of a pod's overhead.
fn container_resource(name: &str, amount: &Cursor<'_>, errors: &mut Errors) {
    container_resource_name(amount, name, errors);
    resource_value(name, amount, errors);
    huge_page_value(name, amount, errors);
}

fn pod_resource(name: &str, amount: &Cursor<'_>, errors: &mut Errors) {
    if resource_name(amount, name, errors) && !is_pod_level(name) {
        let supported = ["cpu", "hugepages-", "memory"];
        errors.push(FieldError::not_supported(&amount.path(), name, &supported));
    }
    resource_value(name, amount, errors);
    huge_page_value(name, amount, errors);
}

fn huge_page_value(name: &str, amount: &Cursor<'_>, errors: &mut Errors) {
    let Some(size) = name.strip_prefix("hugepages-") else { return };
    let Some(value) = quantity(amount.value()) else { return };
    let size = Quantity::parse(size).ok().filter(|size| size.milli_value() % 1000 == 0).map_or(0, |size| size.value());
    if size <= 0 || value.value() % size != 0 {
        amount.invalid_as(errors, value.to_string(), format!("{value} is not positive integer multiple of {name}"));
    }
}

/// Validates a container's `resources`.
pub(crate) fn container(requirements: &Cursor<'_>, claims: &BTreeSet<&str>, errors: &mut Errors) {
    check(requirements, container_resource, errors);
    claim_names(&requirements.get("claims"), claims, errors);
}

fn check(requirements: &Cursor<'_>, entry: fn(&str, &Cursor<'_>, &mut Errors), errors: &mut Errors) {
    let limits = requirements.get("limits");
    let requests = requirements.get("requests");
    for (name, amount) in limits.sorted_entries() {
        entry(name, &amount, errors);
    }
    for (name, amount) in requests.sorted_entries() {
        entry(name, &amount, errors);
        let limit = limits.key(name);
        let Some(requested) = quantity(amount.value()) else { continue };
        match quantity(limit.value()) {
            Some(max) if requested != max && !allows_overcommit(name) => {
                requests.invalid_as(errors, requested.to_string(), format!("must be equal to {name} limit of {max}"));
            }
            Some(max) if requested > max => {
                let message = format!("must be less than or equal to {name} limit of {max}");
                requests.invalid_as(errors, requested.to_string(), message);
            }
            None if !allows_overcommit(name) => {
                limits.required(errors, "Limit must be set for non overcommitable resources")
            }
            _ => {}
        }
    }
    huge_pages_need_cpu_or_memory(requirements, &[&limits, &requests], errors);
}

fn huge_pages_need_cpu_or_memory(at: &Cursor<'_>, lists: &[&Cursor<'_>], errors: &mut Errors) {
    let names: Vec<&str> = lists.iter().flat_map(|list| list.entries()).map(|(name, _)| name).collect();
    if names.iter().any(|name| is_huge_page(name)) && !names.iter().any(|name| matches!(*name, "cpu" | "memory")) {
        at.forbidden(errors, "HugePages require cpu or memory");
    }
}

/// Validates pod overhead. Upstream treats it as container limits located at `at`.
pub(crate) fn overhead<'v>(at: &Cursor<'v>, amounts: &Cursor<'v>, errors: &mut Errors) {
    let limits = at.get("limits").with_value(amounts.value());
    for (name, amount) in limits.sorted_entries() {
        container_resource(name, &amount, errors);
    }
    huge_pages_need_cpu_or_memory(at, &[&limits], errors);
}

/// Number of errors after which unknown claims are not reported, because each such error lists all claim names.
const UNKNOWN_CLAIM_ERRORS_MAX: usize = 20;

fn claim_names(claims: &Cursor<'_>, known: &BTreeSet<&str>, errors: &mut Errors) {
    let mut seen: BTreeSet<String> = BTreeSet::new();
    let mut with_request: BTreeSet<&str> = BTreeSet::new();
    for claim in claims.items() {
        let name = claim.str_field("name");
        let request = claim.str_field("request");
        if name.is_empty() {
            claim.required(errors, "");
            continue;
        }
        let key = if request.is_empty() { name.to_owned() } else { format!("{name}/{request}") };
        if seen.contains(name) {
            claim.duplicate_as(errors, name);
        } else {
            if !request.is_empty() {
                claim.get("request").invalid_all(errors, names::is_dns1123_label(request));
            }
            if seen.contains(&key) {
                claim.duplicate_as(errors, key.as_str());
            } else if request.is_empty() && with_request.contains(name) {
                claim.duplicate_as(errors, name);
            }
            if !request.is_empty() {
                with_request.insert(name);
            }
            seen.insert(key);
        }
        if !known.contains(name) && errors.len() < UNKNOWN_CLAIM_ERRORS_MAX {
            let mut error = FieldError::not_found(&claim.path(), name);
            "must be one of the names in pod.spec.resourceClaims".clone_into(&mut error.detail);
            let known: Vec<&str> = known.iter().copied().collect();
            error.detail +=
                &if known.is_empty() { " which is empty".to_owned() } else { format!(": {}", known.join(", ")) };
            errors.push(error);
        }
    }
}

/// Validates pod-level `resources` (KEP-2837).
pub(crate) fn pod_level(spec: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    let pod_resources = spec.get("resources");
    if !pod_resources.exists() {
        return;
    }
    if spec.get_path("os.name").str() == "windows" {
        return pod_resources.forbidden(errors, "may not be set for a windows pod");
    }
    if pod_resources.has("claims") {
        pod_resources.get("claims").forbidden(errors, "claims may not be set for Resources at pod-level");
    }
    claim_names(&pod_resources.get("claims"), &context.claims, errors);
    check(&pod_resources, pod_resource, errors);
    let requests = parse_list(pod_resources.value().get("requests"));
    let limits = parse_list(pod_resources.value().get("limits"));
    for (name, total) in container_total(spec.value(), "requests") {
        if let Some(requested) = requests.get(&name).filter(|requested| total > **requested) {
            let message = format!("must be greater than or equal to aggregate container requests of {total}");
            errors.push(FieldError::invalid(
                &pod_resources.get("requests").path().key(&name),
                requested.to_string(),
                message,
            ));
        }
    }
    for (name, total) in container_total(spec.value(), "limits").into_iter().filter(|(name, _)| is_huge_page(name)) {
        if let Some(max) = limits.get(&name).filter(|max| total > **max) {
            let message = format!("must be greater than or equal to aggregate container limits of {total}");
            errors.push(FieldError::invalid(&pod_resources.get("limits").path().key(&name), max.to_string(), message));
        }
    }
    for (index, container) in spec.get("containers").items().iter().enumerate() {
        for (name, limit) in parse_list(Some(container.get_path("resources.limits").value())) {
            if let Some(max) = limits.get(&name).filter(|max| limit > **max) {
                let path = pod_resources.get("containers").path().index(index).key(&name).child("limits");
                let message = format!("must be less than or equal to pod limits of {max}");
                errors.push(FieldError::invalid(&path, limit.to_string(), message));
            }
        }
    }
}
