//! Computes ResourceQuota usage with the same rules as admission. Source: `pkg/controller/resourcequota`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_access::admission::quota::{CONTENT_DEPENDENT, DeviceContext, limits, used};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::quantity::Format;
use coracle_api_meta::{Quantity, Value};
use coracle_api_types::Object;
use coracle_plan_core::time::{from_seconds, left};
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as TypedQuantity;

use crate::lookup::Lookup;

const CLAIMS: (&str, &str) = ("resource.k8s.io", "resourceclaims");
/// The only cluster-scoped resource that quotas need.
pub const CLASSES: (&str, &str) = ("resource.k8s.io", "deviceclasses");

/// The state relevant to one ResourceQuota.
pub struct View<'a> {
    /// The quota to plan for.
    pub quota: &'a ResourceQuota,
    /// Lists the objects of a resource (group and plural) that [`needed`] returns.
    pub objects: &'a dyn Fn(&str, &str) -> Vec<Value>,
    /// Counts the objects of any other resource, given as `resource.group`.
    pub count: &'a dyn Fn(&str) -> Lookup<usize>,
}

/// Recomputes `status.used` from the namespace's objects, and updates the status if it differs.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(spec) = &view.quota.spec else { return plan };
    let hard = spec.hard.clone().unwrap_or_default();
    let mut amounts: BTreeMap<String, Quantity> = BTreeMap::new();
    let mut unknown = Vec::new();
    if spec.scopes.as_ref().is_none_or(Vec::is_empty) && spec.scope_selector.is_none() {
        for name in hard.keys() {
            let Some(resource) = counted_resource(name) else { continue };
            let Some(count) = (view.count)(&resource).or_retry(&mut plan) else {
                unknown.push(name);
                continue;
            };
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            amounts.insert(name.clone(), Quantity::from_units(count, Format::DecimalSi));
        }
    }

    let measured = measured(view.quota);
    let quota = view.quota.to_value();
    let devices = if measured.contains(&CLAIMS) { devices(view) } else { DeviceContext::default() };
    for (group, resource) in measured {
        let mut objects = (view.objects)(group, resource);
        if resource == "pods" {
            fail_overdue(&mut objects, now, &mut plan);
        }
        let used = used(&quota, group, resource, &objects, &devices);
        for (name, amount) in used.iter() {
            // Pods and ResourceClaims can use the same extended resources.
            let sum = amounts.get(name).map_or(*amount, |total| total.plus(amount));
            amounts.insert(name.to_owned(), sum);
        }
    }
    let text = |name: &String| TypedQuantity(amounts.get(name).copied().unwrap_or(Quantity::ZERO).to_string());
    let mut used: BTreeMap<String, TypedQuantity> = hard.keys().map(|name| (name.clone(), text(name))).collect();

    // Zero would let a tenant exceed the quota. Without any usage, admission rejects new objects.
    for name in unknown {
        match view.quota.status.as_ref().and_then(|status| status.used.as_ref()?.get(name)) {
            Some(before) => used.insert(name.clone(), before.clone()),
            None => used.remove(name),
        };
    }

    let status = ResourceQuotaStatus { hard: Some(hard), used: Some(used) };
    let is_up_to_date = view.quota.status.as_ref().is_some_and(|before| same(before, &status));
    if !is_up_to_date {
        let mut quota = view.quota.clone();
        quota.status = Some(status);
        plan.push(Action::update_status(&quota));
    }
    plan
}

/// Treats pods past their deletion grace period as finished, so that a lost node does not block their replacements.
/// Source: `QuotaV1Pod`.
fn fail_overdue(pods: &mut [Value], now: Timestamp, plan: &mut Plan) {
    for pod in pods {
        let grace = pod.at(&["metadata", "deletionGracePeriodSeconds"]).and_then(Value::as_i64);
        let deleted = pod.meta_str("deletionTimestamp").parse::<Timestamp>();
        let (Some(grace), Ok(deleted)) = (grace, deleted) else { continue };
        match left(deleted, from_seconds(grace), now) {
            Some(left) => plan.requeue(left + Duration::from_millis(10)),
            None => pod["status"]["phase"] = "Failed".into(),
        }
    }
}

fn devices(view: &View<'_>) -> DeviceContext {
    let all = |(group, resource): (&str, &str)| -> Vec<Arc<Value>> {
        (view.objects)(group, resource).into_iter().map(Arc::new).collect()
    };
    DeviceContext::new(&all(CLASSES), all(("", "pods")), all(CLAIMS))
}

fn same(a: &ResourceQuotaStatus, b: &ResourceQuotaStatus) -> bool {
    let parsed = |amounts: &Option<BTreeMap<String, TypedQuantity>>| -> BTreeMap<String, Option<Quantity>> {
        let amounts = amounts.iter().flatten();
        amounts.map(|(name, quantity)| (name.clone(), Quantity::parse(&quantity.0).ok())).collect()
    };
    parsed(&a.hard) == parsed(&b.hard) && parsed(&a.used) == parsed(&b.used)
}

/// Returns the resources (group and plural) whose objects must be listed for a quota.
#[must_use]
pub fn needed(quota: &ResourceQuota) -> Vec<(&'static str, &'static str)> {
    let mut needed = measured(quota);
    if needed.contains(&CLAIMS) {
        needed.push(CLASSES);
        if !needed.contains(&("", "pods")) {
            needed.push(("", "pods"));
        }
    }
    needed
}

/// Returns the resources whose quota usage depends on the contents of each object.
fn measured(quota: &ResourceQuota) -> Vec<(&'static str, &'static str)> {
    let quota = quota.to_value();
    CONTENT_DEPENDENT.into_iter().filter(|(group, resource)| !limits(&quota, group, resource).is_empty()).collect()
}

/// Returns the resource that a quota key counts, if it is a plain object count.
#[must_use]
pub fn counted_resource(name: &str) -> Option<String> {
    let counted = ["configmaps", "secrets", "replicationcontrollers", "resourcequotas"];
    let resource = name.strip_prefix("count/").or_else(|| counted.contains(&name).then_some(name))?;
    let is_measured = CONTENT_DEPENDENT.iter().any(|(group, plural)| {
        resource.strip_prefix(plural).is_some_and(|rest| rest.strip_prefix('.').unwrap_or(rest) == *group)
    });
    (!is_measured).then(|| resource.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    fn used_of(quota: &Value, objects: &dyn Fn(&str, &str) -> Vec<Value>) -> Value {
        let quota: ResourceQuota = coracle_json::from_value(quota.clone()).expect("a quota");
        let now = "2026-01-01T00:01:00Z".parse().expect("a time");
        let plan = plan(&View { quota: &quota, objects, count: &|resource| Lookup::known(resource.len()) }, now);
        match plan.actions().first() {
            Some(Action::Update { object, .. }) => object["status"]["used"].clone(),
            _ => Value::Null,
        }
    }

    /// Usage matches what admission charges for the same objects.
    #[test]
    fn usage_matches_admission() {
        let objects = |group: &str, resource: &str| match (group, resource) {
            ("", "pods") => vec![
                json!({"spec": {"resources": {"requests": {"cpu": "2"}},
                    "containers": [{"resources": {"requests": {"cpu": "1", "example.com/gpu": "2"}}}]}}),
                json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "1"}}}]}, "status": {"phase": "Succeeded"}}),
            ],
            ("resource.k8s.io", "deviceclasses") => {
                vec![json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "example.com/gpu"}})]
            }
            ("resource.k8s.io", _) => {
                let request =
                    json!({"exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 3}});
                vec![json!({"spec": {"devices": {"requests": [request]}}})]
            }
            other => panic!("unexpected list of {other:?}"),
        };
        let hard = json!({"requests.cpu": "9", "pods": "9", "count/pods": "9", "count/jobs.batch": "9", "secrets": "9",
            "requests.example.com/gpu": "9",
            "gpu.deviceclass.resource.k8s.io/devices": "9", "count/resourceclaims.resource.k8s.io": "9"});
        let used = json!({"requests.cpu": "2", "pods": "1", "count/pods": "2", "count/jobs.batch": "10", "secrets": "7",
            "requests.example.com/gpu": "5",
            "gpu.deviceclass.resource.k8s.io/devices": "3", "count/resourceclaims.resource.k8s.io": "1"});
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
        assert_eq!(used_of(&quota, &objects), used);
        let up_to_date =
            json!({"metadata": {"name": "q"}, "spec": {"hard": hard}, "status": {"hard": hard, "used": used}});
        assert_eq!(used_of(&up_to_date, &objects), Value::Null);
    }

    #[test]
    fn overdue_terminating_pods_are_not_counted() {
        let pods = |_: &str, _: &str| {
            let deleted = |at: &str| json!({"metadata": {"deletionTimestamp": at, "deletionGracePeriodSeconds": 30}, "spec": {"containers": []}});
            vec![deleted("2026-01-01T00:00:29Z"), deleted("2026-01-01T00:00:45Z")]
        };
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "9", "count/pods": "9"}}});
        assert_eq!(used_of(&quota, &pods), json!({"pods": "1", "count/pods": "2"}));
    }

    #[test]
    fn scopes_choose_pods() {
        let pods = |_: &str, _: &str| {
            vec![json!({"spec": {"activeDeadlineSeconds": 5, "containers": []}}), json!({"spec": {"containers": []}})]
        };
        let quota = |scopes: Value| {
            let hard = json!({"pods": "9", "count/secrets": "9"});
            json!({"metadata": {"name": "q"}, "spec": {"hard": hard, "scopes": scopes}})
        };
        assert_eq!(used_of(&quota(json!(["Terminating"])), &pods), json!({"pods": "1", "count/secrets": "0"}));
        assert_eq!(used_of(&quota(json!([])), &pods), json!({"pods": "2", "count/secrets": "7"}));
    }

    #[test]
    fn a_count_that_is_not_known_yet_keeps_its_usage() {
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"secrets": "9", "configmaps": "9"}},
            "status": {"used": {"secrets": "9"}}});
        let quota = ResourceQuota::from_value(&quota).expect("a quota");
        let view = View { quota: &quota, objects: &|_, _| Vec::new(), count: &|_| Lookup::unknown() };

        let plan = plan(&view, Timestamp::UNIX_EPOCH);
        assert!(plan.to_string().ends_with("\"used\":{\"secrets\":\"9\"}}\nagain after 1s\n"), "{plan}");
    }
}
