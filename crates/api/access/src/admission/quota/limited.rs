//! Resources that may be consumed only under a quota. Source: `resourcequota.admission.k8s.io LimitedResource`.

use std::collections::HashSet;

use coracle_api_meta::{Status, Value};

use super::super::{Request, ResourceList};
use super::scopes::is_selected;
use super::usage::Evaluator;
use super::{Selector, selector, selectors};

/// One entry of `limitedResources`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LimitedResourceRule {
    /// The API group of `resource`; empty for the core group.
    pub group: String,
    /// The plural name of the limited resource, such as `pods`.
    pub resource: String,
    /// Substrings of quota resource names, such as `requests.cpu` or `.storageclass.storage.k8s.io/requests.storage`.
    pub match_contains: Vec<String>,
    /// Requirements in the format of a quota's `scopeSelector`.
    pub match_scopes: Vec<Value>,
}

/// Rejects usage of a limited resource that no quota covers. `covered` lists the resource names that quotas limit for
/// this object.
pub(super) fn check(
    request: &Request<'_>,
    object: &Value,
    (evaluator, usage): (&Evaluator, &ResourceList),
    (quotas, covered): (&[Value], &HashSet<&str>),
    limited: &[LimitedResourceRule],
) -> Result<(), Status> {
    let gvr = request.gvr;
    let entries = limited.iter().filter(|entry| entry.group == gvr.group && entry.resource == gvr.resource);
    let parts: Vec<&String> = entries.flat_map(|entry| &entry.match_contains).collect();
    let uses = usage.iter().filter(|(_, amount)| !amount.is_zero() && !amount.is_negative()).map(|(name, _)| name);
    let uncovered: Vec<&str> = uses
        .filter(|name| parts.iter().any(|part| name.contains(part.as_str())))
        .filter(|name| !covered.contains(name) || !evaluator.tracks(name))
        .collect();
    if !uncovered.is_empty() {
        return Err(request.forbidden(&format!("insufficient quota to consume: {}", uncovered.join(","))));
    }
    let selected = |selector: &Selector<'_>| is_selected(object, selector, evaluator);
    let covering: Vec<Selector<'_>> = quotas.iter().flat_map(selectors).filter(selected).collect();
    let scopes = limited.iter().flat_map(|entry| &entry.match_scopes).map(selector).filter(selected);
    let uncovered: Vec<String> = scopes
        .filter(|(scope, _, _)| !covering.iter().any(|(entry, _, _)| entry == scope))
        .map(|(scope, operator, values)| format!("{{{scope} {operator} [{}]}}", values.join(" ")))
        .collect();
    if uncovered.is_empty() {
        return Ok(());
    }
    // Upstream returns a plain error, which becomes a 500.
    Err(Status::failure(500, "", format!("insufficient quota to match these scopes: [{}]", uncovered.join(" "))))
}
