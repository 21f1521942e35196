//! ResourceQuota: charges a request to the quotas of its namespace.
//!
//! [`check`] returns the updated quotas, which must be stored for the charge to take effect. The caller either holds a
//! per-namespace lock, or stores them with compare-and-swap and retries on conflict.
//! Source: `k8s.io/apiserver/pkg/admission/plugin/resourcequota/controller.go`.

mod devices;
mod limited;
mod scopes;
#[cfg(test)]
mod tests;
mod usage;

pub use devices::DeviceContext;
pub use limited::LimitedResourceRule;
pub(super) use scopes::is_best_effort;
pub(super) use usage::is_native;

use std::collections::HashSet;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};

use super::resource_list::ENTRY_BYTES;
use super::{Lookup, Operation, Request, ResourceList, list};
use scopes::matches_scopes;
use usage::{Evaluator, evaluator};

/// Resources that quotas ignore. Source: `pkg/quota/v1/install`.
const IGNORED: [(&str, &str); 10] = [
    ("", "bindings"),
    ("", "componentstatuses"),
    ("authentication.k8s.io", "tokenreviews"),
    ("authentication.k8s.io", "selfsubjectreviews"),
    ("authorization.k8s.io", "subjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectaccessreviews"),
    ("authorization.k8s.io", "localsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectrulesreviews"),
    ("", "events"),
    ("events.k8s.io", "events"),
];

/// Returns true if the request can consume quota, so that quotas need to be looked up.
#[must_use]
pub fn may_consume(request: &Request<'_>, object: &Value) -> bool {
    let gvr = request.gvr;
    let ignored = IGNORED.contains(&(gvr.group.as_str(), gvr.resource.as_str()));
    !ignored && !request.namespace.is_empty() && evaluator(&gvr.group, &gvr.resource).handles(request, object)
}

/// Resources (group and plural) whose usage depends on the object's contents, not only on the number of objects.
pub const CONTENT_DEPENDENT: [(&str, &str); 4] =
    [("", "pods"), ("", "services"), ("", "persistentvolumeclaims"), ("resource.k8s.io", "resourceclaims")];

/// Returns the hard limits of `quota` that apply to a resource.
#[must_use]
pub fn limits(quota: &Value, group: &str, resource: &str) -> ResourceList {
    let evaluator = evaluator(group, resource);
    ResourceList::at(quota, &["spec", "hard"]).filter(|name| evaluator.tracks(name))
}

/// Returns the total usage of `quota` by `objects`, which are the objects of one resource in its namespace.
#[must_use]
pub fn used(quota: &Value, group: &str, resource: &str, objects: &[Value], devices: &DeviceContext) -> ResourceList {
    let limits = limits(quota, group, resource);
    let evaluator = evaluator(group, resource).with_devices(|| devices.clone());
    let mut used = ResourceList::default();
    for object in objects.iter().filter(|object| matches_scopes(quota, object, &evaluator)) {
        used.add(&evaluator.usage(object).filter(|name| limits.contains(name)));
    }
    used
}

/// A quota that applies to the request.
struct MatchingQuota<'a> {
    quota: &'a Value,
    hard: ResourceList,
    used: ResourceList,
}

/// Returns the quotas that the request changes, with their new usage. Fails if a quota would be exceeded, or if no
/// quota covers a `limited` resource.
pub fn check(
    request: &Request<'_>,
    object: &Value,
    lookup: &dyn Lookup,
    quotas: &[Value],
    limited: &[LimitedResourceRule],
) -> Result<Vec<Value>, Status> {
    if !may_consume(request, object) {
        return Ok(Vec::new());
    }
    let evaluator = evaluator(&request.gvr.group, &request.gvr.resource);
    let evaluator = evaluator.with_devices(|| DeviceContext::for_claim(request, object, lookup));
    let mut matching = Vec::new();
    for quota in quotas {
        if let Some(found) = matching_quota(request, object, quota, &evaluator)? {
            matching.push(found);
        }
    }
    let usage = evaluator.usage(object);
    if usage.iter().any(|(_, amount)| amount.is_negative()) {
        let mut negative = usage;
        negative.retain(|_, amount| amount.is_negative());
        let names: Vec<&str> = negative.names().collect();
        return Err(request.forbidden(&format!("quota usage is negative for resource(s): {}", names.join(","))));
    }
    let old = request.old.filter(|_| request.operation == Operation::Update);
    let delta_for = |quota: Option<&Value>| {
        let previous = old.filter(|old| quota.is_none_or(|quota| matches(quota, old, &evaluator)));
        let mut delta_for = previous.map_or_else(|| usage.clone(), |old| usage.minus(&evaluator.usage(old)));
        coracle_budget::produce(delta_for.names().map(|name| ENTRY_BYTES + name.len()).sum());
        delta_for.retain(|_, amount| !amount.is_zero());
        delta_for
    };
    let deltas: Vec<ResourceList> = matching.iter().map(|found| delta_for(Some(found.quota))).collect();
    let grows =
        if deltas.is_empty() { !delta_for(None).is_empty() } else { deltas.iter().any(|delta| !delta.is_empty()) };
    if grows {
        let covered: HashSet<&str> = matching.iter().flat_map(|found| found.hard.names()).collect();
        limited::check(request, object, (&evaluator, &usage), (quotas, &covered), limited)?;
    }
    let charged =
        matching.iter().zip(deltas).map(|(found, delta)| (found, delta.filter(|name| found.hard.contains(name))));
    charged.filter(|(_, delta)| !delta.is_empty()).map(|(found, delta)| charge(request, found, &delta)).collect()
}

fn matches(quota: &Value, object: &Value, evaluator: &Evaluator) -> bool {
    let hard = ResourceList::at(quota, &["status", "hard"]);
    hard.names().any(|name| evaluator.tracks(name)) && matches_scopes(quota, object, evaluator)
}

fn matching_quota<'a>(
    request: &Request<'_>,
    object: &Value,
    quota: &'a Value,
    evaluator: &Evaluator,
) -> Result<Option<MatchingQuota<'a>>, Status> {
    if !matches(quota, object, evaluator) {
        return Ok(None);
    }
    let hard = ResourceList::at(quota, &["status", "hard"]);
    let used = ResourceList::at(quota, &["status", "used"]);
    let restricted: Vec<&str> = hard.names().filter(|name| evaluator.tracks(name)).collect();
    if let Some(reason) = evaluator.constraints(&restricted, object) {
        return Err(request.forbidden(&format!("failed quota: {}: {reason}", quota.name())));
    }
    if restricted.iter().any(|name| !used.contains(name)) {
        let reason = format!("status unknown for quota: {}, resources: {}", quota.name(), restricted.join(","));
        return Err(request.forbidden(&reason));
    }
    Ok(Some(MatchingQuota { quota, hard, used }))
}

/// Returns the quota with `delta` added to its usage, or fails if that exceeds it.
fn charge(request: &Request<'_>, found: &MatchingQuota<'_>, delta: &ResourceList) -> Result<Value, Status> {
    let mut used = found.used.clone();
    used.add(delta);
    let exceeds = |name: &str| {
        delta.contains(name) && found.hard.get(name).zip(used.get(name)).is_some_and(|(max, used)| used > max)
    };
    let exceeded = found.hard.filter(exceeds);
    if !exceeded.is_empty() && request.subresource != "status" {
        let reason = format!(
            "exceeded quota: {}, requested: {}, used: {}, limited: {}",
            found.quota.name(),
            delta.filter(exceeds).pretty_print(),
            found.used.filter(exceeds).pretty_print(),
            exceeded.pretty_print()
        );
        return Err(request.forbidden(&reason));
    }
    let mut quota = found.quota.clone();
    if let Some(status) = super::ensure_object(&mut quota, "status") {
        status.insert("used".to_owned(), used.to_value());
    }
    Ok(quota)
}

/// A scope requirement: scope name, operator and values.
type Selector<'a> = (&'a str, &'a str, Vec<&'a str>);

fn selector(requirement: &Value) -> Selector<'_> {
    let values = list(requirement, &["values"]).filter_map(Value::as_str).collect();
    (requirement.str_at(&["scopeName"]), requirement.str_at(&["operator"]), values)
}

fn selectors(quota: &Value) -> Vec<Selector<'_>> {
    let scopes = list(quota, &["spec", "scopes"]).filter_map(Value::as_str).map(|scope| (scope, "Exists", Vec::new()));
    scopes.chain(list(quota, &["spec", "scopeSelector", "matchExpressions"]).map(selector)).collect()
}
