//! Matches the rules and selectors of policies and webhooks against a request.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/webhook/predicates` and `.../policy/matching`.

use coracle_api_meta::{Gvr, LabelSelector, Map, Value, object::ObjectExt};

use crate::Request;

/// Returns the resource that `matchConstraints` or `matchResources` match: the request's own or, unless `matchPolicy`
/// is `Exact`, one of `equivalents`, which serve the same objects. Absent constraints match everything, and bindings
/// may omit the rules.
#[must_use]
pub fn resources<'a>(constraints: &Value, request: &Request<'a>, equivalents: &'a [Gvr]) -> Option<&'a Gvr> {
    if !constraints.is_object() {
        return Some(request.resource);
    }
    let equivalents: &[Gvr] = if constraints["matchPolicy"] == "Exact" { &[] } else { equivalents };
    let rules = |key: &str| constraints[key].as_array().map(Vec::as_slice).unwrap_or_default();
    let matched = match rules("resourceRules") {
        [] => Some(request.resource),
        rules => by_rules(rules, request, equivalents),
    };
    let selected = by_rules(rules("excludeResourceRules"), request, equivalents).is_none()
        && namespace(&constraints["namespaceSelector"], request)
        && object(&constraints["objectSelector"], request);
    matched.filter(|_| selected)
}

/// Prefers the request's own resource, then equivalents in rule order.
fn by_rules<'a>(rules: &[Value], request: &Request<'a>, equivalents: &'a [Gvr]) -> Option<&'a Gvr> {
    let matches = |candidate: &Value, resource: &'a Gvr| {
        matches_name(candidate, request) && rule(candidate, &Request { resource, ..*request })
    };
    if rules.iter().any(|candidate| matches(candidate, request.resource)) {
        return Some(request.resource);
    }
    rules.iter().find_map(|candidate| equivalents.iter().find(|resource| matches(candidate, resource)))
}

/// Returns whether a request is exempt from policies: policies and their bindings, and token and access reviews.
/// Source: `policy/generic/plugin.go`, `pkg/kubeapiserver/admission/exclusion`.
#[must_use]
pub fn is_exempt(request: &Request<'_>) -> bool {
    let resource = request.resource.resource.as_str();
    match request.resource.group.as_str() {
        "admissionregistration.k8s.io" => {
            resource.ends_with("admissionpolicies") || resource.ends_with("admissionpolicybindings")
        }
        "authentication.k8s.io" | "authorization.k8s.io" => resource.ends_with("reviews"),
        _ => false,
    }
}

fn matches_name(rule: &Value, request: &Request<'_>) -> bool {
    let names = rule["resourceNames"].as_array().map(Vec::as_slice).unwrap_or_default();
    names.is_empty() || names.iter().any(|name| name == request.name)
}

/// Returns whether a `RuleWithOperations` matches.
#[must_use]
pub fn rule(rule: &Value, request: &Request<'_>) -> bool {
    let has = |key: &str, expected: &str| {
        rule[key].as_array().into_iter().flatten().any(|value| value == expected || value == "*")
    };
    let scope = match rule["scope"].as_str() {
        Some("Namespaced") => !request.namespace.is_empty() && !is_namespace(request),
        Some("Cluster") => request.namespace.is_empty() || is_namespace(request),
        _ => true,
    };
    scope
        && has("operations", request.operation)
        && has("apiGroups", &request.resource.group)
        && has("apiVersions", &request.resource.version)
        && rule["resources"].as_array().into_iter().flatten().filter_map(Value::as_str).any(|expected| {
            let (resource, subresource) = expected.split_once('/').unwrap_or((expected, ""));
            let any_subresource = subresource == "*" || (expected == "*/*");
            (resource == "*" || resource == request.resource.resource)
                && (any_subresource || subresource == request.subresource)
        })
}

fn is_namespace(request: &Request<'_>) -> bool {
    request.resource.group.is_empty() && request.resource.resource == "namespaces"
}

/// Returns whether a `namespaceSelector` matches. Namespaces match by their own labels; other cluster-scoped objects
/// always match.
#[must_use]
pub fn namespace(selector: &Value, request: &Request<'_>) -> bool {
    if is_empty(selector) {
        return true;
    }
    let labels = if is_namespace(request) {
        // A write to a subresource does not change the labels.
        let new = request.object.filter(|_| request.subresource.is_empty());
        let old = request.old_object;
        new.or(old).and_then(|object| object.labels())
    } else if request.namespace.is_empty() {
        return true;
    } else {
        request.namespace_object.and_then(|namespace| namespace.labels())
    };
    selects(selector, labels)
}

/// Returns whether an `objectSelector` matches the new or the old object. A non-empty selector never matches objects
/// without metadata, such as connect options.
#[must_use]
pub fn object(selector: &Value, request: &Request<'_>) -> bool {
    if is_empty(selector) {
        return true;
    }
    let objects = [request.object, request.old_object].into_iter().flatten();
    objects.into_iter().any(|object| object.meta().is_some() && selects(selector, object.labels()))
}

fn is_empty(selector: &Value) -> bool {
    let empty = |key: &str| match &selector[key] {
        Value::Object(labels) => labels.is_empty(),
        Value::Array(expressions) => expressions.is_empty(),
        _ => true,
    };
    empty("matchLabels") && empty("matchExpressions")
}

fn selects(selector: &Value, labels: Option<&Map>) -> bool {
    LabelSelector::from_value(selector).is_ok_and(|selector| selector.matches(labels))
}
