//! Evicts pods whose devices have a `NoExecute` taint. Source: `pkg/controller/devicetainteviction`.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::devices::{allocated_devices, is_reserved_for, tolerates};
use coracle_plan_core::pod::{is_active, node_name};
use coracle_plan_core::time::{from_seconds, left, seconds};
use coracle_plan_core::{Action, EventKind, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, DeviceTaint, ResourceClaim, ResourceSlice};

use crate::device_taint_rules::{evicts, selects, taint_of};
use crate::disruption::is_target;

/// The reason of the condition `DisruptionTarget`.
const REASON: &str = "DeletionByDeviceTaintManager";

/// Returns the names of a slice's devices with each of their `NoExecute` taints.
pub fn evicting_taints(slice: &ResourceSlice) -> impl Iterator<Item = (&str, &DeviceTaint)> {
    slice.spec.devices.iter().flatten().flat_map(|device| {
        let taints = device.taints.iter().flatten().filter(|taint| taint.effect == "NoExecute");
        taints.map(|taint| (device.name.as_str(), taint))
    })
}

/// The state relevant to one pod.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// The pod to plan for.
    pub pod: &'a Pod,
    /// The claims that it names.
    pub claims: &'a [Arc<ResourceClaim>],
    /// All slices.
    pub slices: &'a [Arc<ResourceSlice>],
    /// All rules.
    pub rules: &'a [Arc<DeviceTaintRule>],
}

impl<'a> View<'a> {
    /// Returns the rules whose taints the pod does not tolerate any longer.
    pub fn due_rules(self, now: Timestamp) -> impl Iterator<Item = &'a Arc<DeviceTaintRule>> {
        self.rules.iter().filter(move |rule| self.time_left_under(rule, now) == Some(Duration::ZERO))
    }

    fn devices(self) -> impl Iterator<Item = &'a DeviceRequestAllocationResult> {
        let reserved = self.claims.iter().filter(move |claim| is_reserved_for(claim, self.pod));
        reserved.flat_map(|claim| allocated_devices(claim))
    }

    fn time_left_under(self, rule: &DeviceTaintRule, now: Timestamp) -> Option<Duration> {
        let taint = evicts(rule).then(|| taint_of(rule))?;
        let selected = self.devices().filter(|result| selects(rule, &result.driver, &result.pool, &result.device));
        selected.filter_map(|result| tolerated_for(result, &taint, now)).min()
    }
}

/// Returns whether a taint can get the pod deleted.
pub(crate) fn is_evictable(pod: &Pod) -> bool {
    is_active(pod) && !node_name(pod).is_empty()
}

/// Deletes the pod once a taint on a device of its claims is no longer tolerated.
#[must_use]
pub fn plan(view: View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let pod = view.pod;
    let by_slices = view.devices().filter_map(|result| time_left(result, view.slices, now));
    let by_rules = view.rules.iter().filter_map(|rule| view.time_left_under(rule, now));
    let Some(soonest) = by_slices.chain(by_rules).min().filter(|_| is_evictable(pod)) else { return plan };
    if !soonest.is_zero() {
        plan.requeue(soonest);
        return plan;
    }
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": REASON,
        "message": "Device Taint manager: deleting due to NoExecute taint",
        "lastTransitionTime": seconds(now),
    });
    plan.because("delete the pod", "one of its devices has a taint that it does not tolerate any longer");
    plan.push(Action::event(pod, EventKind::Normal, "DeviceTaintManagerEviction", "Marking for deletion"));
    let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"conditions": [condition]}});
    if !is_target(pod, REASON) {
        plan.push(Action::strategic(pod, "status", patch));
    }
    plan.push(Action::delete(pod));
    plan
}

/// Returns how long a device may still be used, or `None` if there is no limit.
fn time_left(
    result: &DeviceRequestAllocationResult,
    slices: &[Arc<ResourceSlice>],
    now: Timestamp,
) -> Option<Duration> {
    let pool = slices.iter().filter(|slice| slice.spec.driver == result.driver && slice.spec.pool.name == result.pool);
    let generation = pool.clone().map(|slice| slice.spec.pool.generation).max()?;
    let taints = pool.filter(|slice| slice.spec.pool.generation == generation).flat_map(|slice| evicting_taints(slice));
    let own = taints.filter(|(device, _)| *device == result.device);
    own.filter_map(|(_, taint)| tolerated_for(result, taint, now)).min()
}

/// Returns how long an allocation still tolerates a taint, or `None` if there is no limit.
pub(crate) fn tolerated_for(
    result: &DeviceRequestAllocationResult,
    taint: &DeviceTaint,
    now: Timestamp,
) -> Option<Duration> {
    let matching = result.tolerations.iter().flatten().filter(|toleration| tolerates(toleration, taint));
    let periods: Option<Vec<i64>> = matching.map(|toleration| toleration.toleration_seconds).collect();
    let tolerated = from_seconds(periods?.into_iter().min().unwrap_or(0));
    let added = taint.time_added.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    Some(left(added, tolerated, now).unwrap_or(Duration::ZERO))
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, from_value};

    use super::*;

    #[test]
    fn evicts_when_the_toleration_ends() {
        let pod = json!({"metadata": {"name": "p", "uid": "u"}, "spec": {"containers": [], "nodeName": "n"}});
        let taint = json!({"key": "k", "effect": "NoExecute", "timeAdded": "2026-01-01T00:00:00Z"});
        let slice = json!({"metadata": {}, "spec": {"driver": "d", "devices": [{"name": "a", "taints": [taint]}],
            "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}}});
        let pod: Pod = from_value(pod).expect("pod");
        let slices = [Arc::new(from_value(slice).expect("slice"))];
        let rule = |device: &str, effect: &str| {
            let mut spec = json!({"deviceSelector": {"device": device}, "taint": taint});
            spec["taint"]["effect"] = effect.into();
            Arc::new(DeviceTaintRule::from_value(&json!({"spec": spec})).expect("a rule"))
        };
        let rules = [rule("b", "NoSchedule"), rule("b", "None"), rule("unpublished", "NoExecute")];
        let outcome = |device: &str, tolerations: Value| {
            let result =
                json!({"driver": "d", "pool": "p", "device": device, "request": "r", "tolerations": tolerations});
            let claim = json!({"metadata": {}, "spec": {}, "status": {"allocation": {"devices": {"results": [result]}},
                "reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}});
            let now = "2026-01-01T00:00:10Z".parse().expect("time");
            let claims = [Arc::new(from_value(claim).expect("claim"))];
            let plan = plan(View { pod: &pod, claims: &claims, slices: &slices, rules: &rules }, now);
            (!plan.is_empty(), plan.requeue_after.map(|after| after.as_secs()))
        };
        assert_eq!(outcome("a", json!([])), (true, None));
        assert_eq!(outcome("b", json!([])), (false, None));
        assert_eq!(outcome("a", json!([{"operator": "Exists"}])), (false, None));
        assert_eq!(outcome("a", json!([{"key": "k", "tolerationSeconds": 30}])), (false, Some(20)));
        assert_eq!(outcome("a", json!([{"key": "k", "tolerationSeconds": 5}])), (true, None));
        assert_eq!(outcome("unpublished", json!([])), (true, None));
        assert_eq!(outcome("unpublished", json!([{"key": "k", "tolerationSeconds": 30}])), (false, Some(20)));
    }

    #[test]
    fn a_refused_eviction_is_retried_without_marking_the_pod_again() {
        let pod = json!({"metadata": {"name": "p", "uid": "u"}, "spec": {"containers": [], "nodeName": "n"},
        "status": {"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": REASON}]}});
        let result = json!({"driver": "d", "pool": "p", "device": "a", "request": "r"});
        let claim = json!({"metadata": {}, "spec": {}, "status": {"allocation": {"devices": {"results": [result]}},
        "reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}});
        let rule = json!({"spec": {"deviceSelector": {}, "taint": {"key": "k", "effect": "NoExecute"}}});
        let view = View {
            pod: &from_value(pod).expect("pod"),
            claims: &[Arc::new(from_value(claim).expect("claim"))],
            slices: &[],
            rules: &[Arc::new(DeviceTaintRule::from_value(&rule).expect("a rule"))],
        };

        let plan = plan(view, "2026-01-01T00:00:00Z".parse().expect("time"));
        assert!(matches!(plan.actions(), [Action::Event(_), Action::Delete { .. }]), "{plan}");
    }
}
