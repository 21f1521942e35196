//! The devices that a DeviceTaintRule taints, and its condition `EvictionInProgress`.
//! Source: `pkg/controller/devicetainteviction`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_plan_core::devices::{allocated_devices, is_reserved_for};
use coracle_plan_core::time::{left, seconds};
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, DeviceTaint, ResourceClaim, ResourceSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::device_taints::{is_evictable, tolerated_for};
use crate::resource_claim::pods_of;

const CONDITION: &str = "EvictionInProgress";
const NO_EXECUTE: &str = "NoExecute";
/// The least time between two updates of the condition, unless the rule changes. Source: `ruleStatusPeriod`.
const STATUS_PERIOD: Duration = Duration::from_secs(10);

/// The state relevant to one rule.
pub struct View<'a> {
    /// The rule to plan for.
    pub rule: &'a DeviceTaintRule,
    /// All claims.
    pub claims: &'a [Arc<ResourceClaim>],
    /// All slices.
    pub slices: &'a [Arc<ResourceSlice>],
    /// Looks up a pod by namespace and name.
    pub pod: &'a dyn Fn(&str, &str) -> Option<Arc<Pod>>,
    /// How many pods this process has evicted for the rule.
    pub evicted: usize,
}

/// Returns whether the rule's taint evicts pods.
#[must_use]
pub fn evicts(rule: &DeviceTaintRule) -> bool {
    rule.spec.taint.effect == NO_EXECUTE
}

/// Updates the rule's condition.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let rule = view.rule;
    let mut conditions = rule.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let current = conditions.find(|own| own.type_ == CONDITION && own.observed_generation == rule.metadata.generation);
    if let Some(current) = current {
        if !evicts(rule) {
            return plan;
        }
        if let Some(wait) = left(current.last_transition_time.0, STATUS_PERIOD, now) {
            plan.requeue(wait);
            return plan;
        }
    }

    let (status, reason, message) = describe(view, now);
    if current.is_some_and(|current| current.reason == reason && current.message == message) {
        return plan;
    }

    let mut updated = rule.clone();
    let conditions = updated.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != CONDITION);
    conditions.push(Condition {
        type_: CONDITION.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message,
        observed_generation: rule.metadata.generation,
        last_transition_time: seconds(now),
    });
    plan.push(Action::update_status(&updated));
    plan
}

/// An empty selector selects all devices, and an absent one none.
pub(crate) fn selects(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        let wanted = [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
        wanted.iter().all(|(wanted, actual)| wanted.as_deref().is_none_or(|wanted| wanted == *actual))
    })
}

/// Returns the rule's taint as if its effect were `NoExecute`.
pub(crate) fn taint_of(rule: &DeviceTaintRule) -> DeviceTaint {
    DeviceTaint { effect: NO_EXECUTE.to_owned(), ..rule.spec.taint.clone() }
}

/// Returns the condition's status, reason and message.
fn describe(view: &View<'_>, now: Timestamp) -> (&'static str, &'static str, String) {
    let (pods, namespaces) = view.affected_pods(now);
    let namespaces = counted(namespaces, "namespace", "different namespaces");

    let (status, reason, mut message) = match view.rule.spec.taint.effect.as_str() {
        NO_EXECUTE if pods > 0 => {
            let pods = counted(pods, "pod needs", "pods need");
            ("True", "PodsPendingEviction", format!("{pods} to be evicted in {namespaces}. "))
        }
        NO_EXECUTE => ("False", if view.evicted > 0 { "Completed" } else { "NotStarted" }, String::new()),
        "None" => {
            let allocated = view.claims.iter().flat_map(|claim| view.selected_in(claim)).count();
            let message = format!(
                "{} selected. {} selected. {} would be evicted in {namespaces} if the effect was NoExecute. \
                 This information will not be updated again. Recreate the DeviceTaintRule to trigger an update. ",
                counted(view.published_devices(), "published device", "published devices"),
                counted(allocated, "allocated device", "allocated devices"),
                counted(pods, "pod", "pods"),
            );
            ("False", "NoEffect", message)
        }
        _ => ("False", "OtherEffect", "Eviction only happens for the NoExecute effect. ".to_owned()),
    };

    if view.evicted > 0 {
        message += &format!("{} evicted since starting the controller.", counted(view.evicted, "pod", "pods"));
    }
    (status, reason, message.trim_end().to_owned())
}

fn counted(count: usize, one: &str, several: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { several })
}

impl View<'_> {
    fn selected_in<'c>(&'c self, claim: &'c ResourceClaim) -> impl Iterator<Item = &'c DeviceRequestAllocationResult> {
        allocated_devices(claim).filter(|result| selects(self.rule, &result.driver, &result.pool, &result.device))
    }

    /// Counts the pods that do not tolerate the taint for ever, and their namespaces.
    fn affected_pods(&self, now: Timestamp) -> (usize, usize) {
        let taint = taint_of(self.rule);
        let mut pods = BTreeSet::new();
        let mut namespaces = BTreeSet::new();
        for claim in self.claims {
            if self.selected_in(claim).all(|result| tolerated_for(result, &taint, now).is_none()) {
                continue;
            }
            for (name, uid) in pods_of(claim) {
                let pod = (self.pod)(claim.namespace(), name);
                if pod.is_some_and(|pod| is_reserved_for(claim, &pod) && is_evictable(&pod)) {
                    pods.insert(uid);
                    namespaces.insert(claim.namespace());
                }
            }
        }
        (pods.len(), namespaces.len())
    }

    /// Counts the selected devices in the latest generation of each pool.
    fn published_devices(&self) -> usize {
        let mut counts: BTreeMap<(&str, &str), BTreeMap<i64, usize>> = BTreeMap::new();
        for spec in self.slices.iter().map(|slice| &slice.spec) {
            let devices = spec.devices.iter().flatten();
            let selected = devices.filter(|device| selects(self.rule, &spec.driver, &spec.pool.name, &device.name));
            let pool = counts.entry((&spec.driver, &spec.pool.name)).or_default();
            *pool.entry(spec.pool.generation).or_default() += selected.count();
        }
        counts.values().filter_map(|generations| generations.values().next_back()).sum()
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;

    fn rule(effect: &str, selector: &Value) -> Value {
        json!({"metadata": {"name": "r", "generation": 1},
            "spec": {"deviceSelector": selector, "taint": {"key": "k", "effect": effect}}})
    }

    /// Plans for a pool of the devices `a` and `b`, of which a pod has `a`.
    fn planned(rule: &Value, evicted: usize, second: i64) -> Plan {
        let slice = |generation: i64| {
            let spec = json!({"driver": "d", "devices": [{"name": "a"}, {"name": "b"}],
                "pool": {"name": "p", "generation": generation, "resourceSliceCount": 1}});
            Arc::new(ResourceSlice::from_value(&json!({"spec": spec})).expect("a slice"))
        };
        let result = json!({"driver": "d", "pool": "p", "device": "a", "request": "r"});
        let claim = json!({"status": {"allocation": {"devices": {"results": [result]}},
            "reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}});
        let pod = json!({"metadata": {"name": "p", "uid": "u"}, "spec": {"containers": [], "nodeName": "n"}});

        let view = View {
            rule: &DeviceTaintRule::from_value(rule).expect("a rule"),
            claims: &[Arc::new(ResourceClaim::from_value(&claim).expect("a claim"))],
            slices: &[slice(1), slice(2)],
            pod: &|_, _| (evicted == 0).then(|| Arc::new(Pod::from_value(&pod).expect("a pod"))),
            evicted,
        };
        plan(&view, Timestamp::from_second(second).expect("a time"))
    }

    fn written(plan: &Plan) -> &Value {
        let [Action::Update { object, .. }] = plan.actions() else { panic!("{plan}") };
        object
    }

    #[test]
    fn reports_as_upstream_does() {
        let report = |effect: &str, selector: Value, evicted: usize| {
            let plan = planned(&rule(effect, &selector), evicted, 0);
            let condition = &written(&plan)["status"]["conditions"][0];
            ["status", "reason", "message"].map(|field| condition[field].as_str().unwrap_or_default()).join("|")
        };

        let pending = "True|PodsPendingEviction|1 pod needs to be evicted in 1 namespace.";
        assert_eq!(report("NoExecute", json!({"driver": "d"}), 0), pending);
        assert_eq!(report("NoExecute", json!({"device": "b"}), 0), "False|NotStarted|");
        assert_eq!(report("NoExecute", json!(null), 0), "False|NotStarted|");
        assert_eq!(report("NoExecute", json!({}), 2), "False|Completed|2 pods evicted since starting the controller.");
        assert!(report("NoSchedule", json!({}), 0).starts_with("False|OtherEffect|"));
        let preview = "False|NoEffect|2 published devices selected. 1 allocated device selected. \
            1 pod would be evicted in 1 namespace if the effect was NoExecute. This information";
        assert!(report("None", json!({}), 0).starts_with(preview), "{}", report("None", json!({}), 0));
    }

    #[test]
    fn writes_seldom() {
        let first = planned(&rule("NoExecute", &json!({})), 0, 0);
        let mut stored = written(&first).clone();
        assert_eq!(planned(&stored, 1, 4).to_string(), "again after 6s\n");
        assert_eq!(planned(&stored, 0, 10), Plan::nothing());
        assert!(!planned(&stored, 1, 10).is_empty());
        stored["metadata"]["generation"] = 2.into();
        assert!(!planned(&stored, 0, 1).is_empty());

        let preview = planned(&rule("None", &json!({})), 0, 0);
        assert_eq!(planned(written(&preview), 1, 60), Plan::nothing());
    }
}
