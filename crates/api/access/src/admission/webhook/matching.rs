//! Matching of webhook rules and selectors.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, LabelSelector, Map, Status, Value};

use super::super::{Lookup, Operation, Request, list};
use super::AdmissionWebhook;

/// The result of matching a webhook that must be called.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Matched {
    /// The resource that the rule matched. With `matchPolicy: Equivalent` it may be another version of the requested
    /// one.
    pub gvr: Gvr,
}

/// Admission configuration is exempt from webhooks. Source: `IsExemptAdmissionConfigurationResource`.
const EXEMPT: [&str; 6] = [
    "validatingwebhookconfigurations",
    "mutatingwebhookconfigurations",
    "validatingadmissionpolicies",
    "validatingadmissionpolicybindings",
    "mutatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
];

/// Returns a match if the webhook must be called for the request. `equivalents` are the other resources that serve the
/// same objects.
pub fn matches(
    hook: &AdmissionWebhook<'_>,
    request: &Request<'_>,
    object: &Value,
    equivalents: &[Gvr],
    lookup: &dyn Lookup,
) -> Result<Option<Matched>, Status> {
    if request.gvr.group == "admissionregistration.k8s.io" && EXEMPT.contains(&request.gvr.resource.as_str()) {
        return Ok(None);
    }
    let Some(matched) = match_rules(hook, request, equivalents) else { return Ok(None) };
    let selected = selects_namespace(hook, request, object, lookup)? && selects_object(hook, request, object)?;
    Ok(selected.then_some(matched))
}

fn match_rules(hook: &AdmissionWebhook<'_>, request: &Request<'_>, equivalents: &[Gvr]) -> Option<Matched> {
    if list(hook.0, &["rules"]).any(|rule| rule_matches(rule, request, request.gvr)) {
        return Some(Matched { gvr: request.gvr.clone() });
    }
    // The default match policy is `Equivalent`. Source: `SetDefaults_ValidatingWebhook`.
    if hook.0.str_at(&["matchPolicy"]) == "Exact" {
        return None;
    }
    let other = |rule| equivalents.iter().find(|gvr| *gvr != request.gvr && rule_matches(rule, request, gvr));
    list(hook.0, &["rules"]).find_map(other).map(|gvr| Matched { gvr: gvr.clone() })
}

fn rule_matches(rule: &Value, request: &Request<'_>, gvr: &Gvr) -> bool {
    let has = |field: &str, expected: &str| {
        list(rule, &[field]).filter_map(Value::as_str).any(|item| item == "*" || item == expected)
    };
    let cluster_scoped = request.namespace.is_empty() || (gvr.group.is_empty() && gvr.resource == "namespaces");
    let scope = match rule.str_at(&["scope"]) {
        "Namespaced" => !cluster_scoped,
        "Cluster" => cluster_scoped,
        _ => true,
    };
    let resource = list(rule, &["resources"]).filter_map(Value::as_str).any(|item| {
        let (resource, subresource) = item.split_once('/').unwrap_or((item, ""));
        (resource == "*" || resource == gvr.resource) && (subresource == "*" || subresource == request.subresource)
    });
    scope
        && has("operations", request.operation.as_str())
        && has("apiGroups", &gvr.group)
        && has("apiVersions", &gvr.version)
        && resource
}

fn selector(hook: &AdmissionWebhook<'_>, field: &str) -> Result<LabelSelector, Status> {
    match hook.0.get(field).filter(|selector| selector.is_object()) {
        Some(selector) => LabelSelector::from_value(selector).map_err(Status::internal),
        None => Ok(LabelSelector::everything()),
    }
}

fn selects_namespace(
    hook: &AdmissionWebhook<'_>,
    request: &Request<'_>,
    object: &Value,
    lookup: &dyn Lookup,
) -> Result<bool, Status> {
    let is_namespace = request.gvr.group.is_empty() && request.gvr.resource == "namespaces";
    let selector = selector(hook, "namespaceSelector")?;
    if selector.is_everything() || (request.namespace.is_empty() && !is_namespace) {
        return Ok(true);
    }
    let is_write = matches!(request.operation, Operation::Create | Operation::Update) && request.subresource.is_empty();
    if is_namespace && is_write {
        return Ok(selector.matches(object.labels()));
    }
    let name = if is_namespace { request.name } else { request.namespace };
    let gvr = Gvr::new("", "v1", "namespaces");
    let namespace = lookup.find("", "namespaces", "", name).ok_or_else(|| Status::not_found(&gvr, name))?;
    Ok(selector.matches(namespace.labels()))
}

fn selects_object(hook: &AdmissionWebhook<'_>, request: &Request<'_>, object: &Value) -> Result<bool, Status> {
    let selector = selector(hook, "objectSelector")?;
    let none = Map::new();
    // Objects without metadata, such as connect options, never match a non-empty selector.
    let selects = |object: &Value| object.meta().is_some() && selector.matches(Some(object.labels().unwrap_or(&none)));
    Ok(selector.is_everything() || selects(object) || request.old.is_some_and(selects))
}
