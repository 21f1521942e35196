//! PodDisruptionBudget status. Source: `pkg/controller/disruption`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::GroupVersion;
use coracle_api_types::Object;
use coracle_api_types::catalogue::find_kind;
use coracle_json::json;
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::select::{self, compile_opt};
use coracle_plan_core::time::{left, seconds, since};
use coracle_plan_core::{Action, EventKind, Plan, pod};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::lookup::Lookup;
use crate::template::scaled;

/// An evicted pod that still exists after this long counts as healthy again.
const DISRUPTED_MAX: Duration = Duration::from_secs(120);

/// The UID and the desired replicas of a top-level controller.
pub type Scale = (String, i32);

/// When the controller first saw each entry of a budget's `status.disruptedPods`. The entry's own time is by the clock of
/// an API server. If that is behind, a pod that was just evicted would count as healthy, and allow another eviction.
#[derive(Debug, Clone, Default)]
pub struct Evictions {
    /// By pod name: the entry's time, and the steady time at which it was first seen.
    seen: BTreeMap<String, (Timestamp, Timestamp)>,
    steady: Timestamp,
}

impl Evictions {
    /// Takes note of the budget's entries. `steady` is the time on a clock that does not jump.
    pub fn observe(&mut self, budget: &PodDisruptionBudget, steady: Timestamp) {
        let before = std::mem::take(&mut self.seen);
        for (name, time) in budget.status.iter().flat_map(|status| &status.disrupted_pods).flatten() {
            let known = before.get(name).filter(|(written, _)| *written == time.0);
            self.seen.insert(name.clone(), known.copied().unwrap_or((time.0, steady)));
        }
        self.steady = steady;
    }

    /// Returns how much longer the pod counts as evicted.
    fn left(&self, name: &str) -> Option<Duration> {
        let age = self.seen.get(name).map_or(Duration::ZERO, |(_, seen)| since(*seen, self.steady));
        DISRUPTED_MAX.checked_sub(age)
    }
}

/// The state relevant to one PodDisruptionBudget.
pub struct View<'a> {
    /// The budget to plan for.
    pub budget: &'a PodDisruptionBudget,
    /// Pods of the namespace.
    pub pods: &'a [Arc<Pod>],
    /// Returns the UID and desired replicas of an owner's top-level controller, or `None` if it has no scale.
    pub scale: &'a dyn Fn(&OwnerReference) -> Lookup<Option<Scale>>,
    /// Has observed `budget`.
    pub evictions: &'a Evictions,
}

/// Counts the budget's healthy pods and updates how many disruptions it allows.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let budget = view.budget;
    let Some(spec) = &budget.spec else { return plan };
    let selector = compile_opt(spec.selector.as_ref());
    let is_selected = |pod: &&Arc<Pod>| select::matches(&selector, pod.metadata.labels.as_ref());
    let pods: Vec<&Arc<Pod>> = view.pods.iter().filter(is_selected).collect();
    let (expected, desired) = match counts(view, &pods, &mut plan) {
        Ok(counts) => counts,
        Err(message) => {
            let note = format!("Failed to calculate the number of expected pods: {message}");
            plan.push(Action::event(budget, EventKind::Warning, "CalculateExpectedPodCountFailed", note));
            fail_safe(budget, &message, now, &mut plan);
            return plan;
        }
    };
    let mut disrupted: BTreeMap<_, _> =
        budget.status.as_ref().and_then(|status| status.disrupted_pods.clone()).unwrap_or_default();
    disrupted.retain(|name, _| {
        let exists = pods.iter().any(|pod| pod.name() == name && !pod.is_deleting());
        let left = view.evictions.left(name);
        if let Some(left) = left.filter(|_| exists) {
            plan.requeue(left + Duration::from_millis(10));
        }
        exists && left.is_some()
    });
    let healthy = pods
        .iter()
        .filter(|pod| pod::is_ready(pod) && !pod.is_deleting() && !disrupted.contains_key(pod.name()))
        .count();
    let healthy = i32::try_from(healthy).unwrap_or(i32::MAX);
    let allowed = if expected == 0 { 0 } else { (healthy - desired).max(0) };
    let mut status = PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(desired),
        disruptions_allowed: Some(allowed),
        expected_pods: Some(expected),
        observed_generation: budget.metadata.generation,
        disrupted_pods: Some(disrupted).filter(|disrupted| !disrupted.is_empty()),
        conditions: budget.status.as_ref().and_then(|status| status.conditions.clone()),
    };
    let (value, reason) = if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    set_condition(&mut status, budget.metadata.generation, (value, reason, ""), now);
    update(budget, status, &mut plan);
    report(view, &pods, &mut plan);
    plan
}

/// Adds the Events about the selected pods.
fn report(view: &View<'_>, pods: &[&Arc<Pod>], plan: &mut Plan) {
    let budget = view.budget;
    if pods.is_empty() {
        plan.push_independent(Action::event(budget, EventKind::Normal, "NoPods", "No matching pods found"));
    }

    if needs_scale(budget) && pods.iter().any(|pod| controller_of(&pod.metadata).is_none()) {
        let selector = compile_opt(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
        let message = format!(
            "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a result, \
             the status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account \
             for these pods please set \".spec.minAvailable\" field of the PDB to an integer value."
        );
        plan.push_independent(Action::event(budget, EventKind::Warning, "UnmanagedPods", message));
    }

    for pod in pods.iter().filter(|pod| !pod.is_deleting() && view.evictions.left(pod.name()).is_none()) {
        let message =
            format!("Pod was expected by PDB {}/{} to be deleted but it wasn't", budget.namespace(), budget.name());
        plan.push_independent(Action::event(&***pod, EventKind::Warning, "NotDeleted", message));
    }
}

fn needs_scale(budget: &PodDisruptionBudget) -> bool {
    let Some(spec) = &budget.spec else { return false };
    spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
}

/// Returns the controllers whose scale the budget needs: none if `minAvailable` is an absolute number.
#[must_use]
pub fn controllers(budget: &PodDisruptionBudget, pods: &[Arc<Pod>]) -> Vec<OwnerReference> {
    let Some(spec) = budget.spec.as_ref().filter(|_| needs_scale(budget)) else { return Vec::new() };
    let selector = compile_opt(spec.selector.as_ref());
    let selected = pods.iter().filter(|pod| select::matches(&selector, pod.metadata.labels.as_ref()));
    let mut owners = BTreeMap::new();
    for owner in selected.filter_map(|pod| controller_of(&pod.metadata)) {
        owners.entry(&owner.uid).or_insert(owner);
    }
    owners.into_values().cloned().collect()
}

/// Returns whether the pod is marked for this reason already. A refused deletion is retried without marking it again.
pub(crate) fn is_target(pod: &Pod, reason: &str) -> bool {
    let target = pod::condition(pod, "DisruptionTarget");
    target.is_some_and(|target| target.status == "True" && target.reason.as_deref() == Some(reason))
}

/// Clears a stale `DisruptionTarget` condition from a pod that was never deleted.
#[must_use]
pub fn plan_stale(pod: &Pod, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let target = pod::condition(pod, "DisruptionTarget").filter(|existing| existing.status == "True");
    let Some(target) = target.filter(|existing| existing.reason.as_deref() != Some("TerminationByKubelet")) else {
        return plan;
    };
    if pod.is_deleting() || pod::is_finished(pod) {
        return plan;
    }
    let since = target.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    if let Some(left) = left(since, DISRUPTED_MAX, now) {
        plan.requeue(left + Duration::from_millis(10));
        return plan;
    }
    let condition = json!({"type": "DisruptionTarget", "status": "False", "reason": null, "message": null,
        "observedGeneration": pod.metadata.generation, "lastTransitionTime": seconds(now)});
    let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"conditions": [condition]}});
    plan.push(Action::strategic(pod, "status", patch));
    plan
}

fn update(budget: &PodDisruptionBudget, status: PodDisruptionBudgetStatus, plan: &mut Plan) {
    if budget.status.as_ref() != Some(&status) {
        let mut budget = budget.clone();
        budget.status = Some(status);
        plan.push(Action::update_status(&budget));
    }
}

fn fail_safe(budget: &PodDisruptionBudget, message: &str, now: Timestamp, plan: &mut Plan) {
    let mut status = budget.status.clone().unwrap_or_default();
    status.disruptions_allowed = Some(0);
    let observed = status.observed_generation;
    set_condition(&mut status, observed, ("False", "SyncFailed", message), now);
    update(budget, status, plan);
}

fn set_condition(
    status: &mut PodDisruptionBudgetStatus,
    generation: Option<i64>,
    (value, reason, message): (&str, &str, &str),
    now: Timestamp,
) {
    let conditions = status.conditions.get_or_insert_default();
    let before = conditions.iter_mut().find(|existing| existing.type_ == "DisruptionAllowed");
    let since = before
        .as_ref()
        .filter(|existing| existing.status == value)
        .map(|existing| existing.last_transition_time.clone());
    let condition = Condition {
        type_: "DisruptionAllowed".to_owned(),
        status: value.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: generation,
        last_transition_time: since.unwrap_or_else(|| seconds(now)),
    };
    match before {
        Some(before) => *before = condition,
        None => conditions.push(condition),
    }
}

/// Returns the expected pod count and the desired healthy count.
fn counts(view: &View<'_>, pods: &[&Arc<Pod>], plan: &mut Plan) -> Result<(i32, i32), String> {
    let pod_count = i32::try_from(pods.len()).unwrap_or(i32::MAX);
    let Some(spec) = &view.budget.spec else { return Ok((pod_count, 0)) };
    if let Some(max) = &spec.max_unavailable {
        let expected = expected_by_scale(view, pods, plan)?;
        let max = scaled(max, expected, true).ok_or("maxUnavailable cannot be read")?;
        return Ok((expected, (expected - max).max(0)));
    }
    match &spec.min_available {
        Some(IntOrString::Int(min)) => Ok((pod_count, *min)),
        Some(share) => {
            let expected = expected_by_scale(view, pods, plan)?;
            Ok((expected, scaled(share, expected, true).ok_or("minAvailable cannot be read")?))
        }
        None => Ok((0, 0)),
    }
}

fn expected_by_scale(view: &View<'_>, pods: &[&Arc<Pod>], plan: &mut Plan) -> Result<i32, String> {
    let mut scales: BTreeMap<String, i32> = BTreeMap::new();
    for pod in pods {
        let Some(owner) = controller_of(&pod.metadata) else { continue };
        let Some(scale) = (view.scale)(owner).or_retry(plan) else {
            return Err(format!("the scale of the controller of pod {:?} is not known yet", pod.name()));
        };
        let Some((uid, replicas)) = scale else {
            return Err(why_no_scale(pod, owner));
        };
        scales.insert(uid, replicas);
    }
    Ok(scales.values().sum())
}

fn why_no_scale(pod: &Pod, owner: &OwnerReference) -> String {
    let GroupVersion { group, version } = GroupVersion::parse(&owner.api_version).unwrap_or_default();
    let has_scale =
        matches!(owner.kind.as_str(), "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet");
    match find_kind(&group, &version, &owner.kind) {
        Some(kind) if !has_scale => format!("{} does not implement the scale subresource", kind.gvr().group_resource()),
        _ => format!("found no controllers for pod {:?}", pod.name()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_without_limits_allows_no_disruption() {
        let pod = |name: &str| -> Arc<Pod> {
            let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            Arc::new(coracle_json::from_value(json!({"metadata": {"name": name}, "status": status})).expect("pod"))
        };
        let allowed = |spec: coracle_json::Value| {
            let budget: PodDisruptionBudget =
                coracle_json::from_value(json!({"metadata": {"name": "b"}, "spec": spec})).expect("budget");
            let view = View {
                budget: &budget,
                pods: &[pod("a"), pod("b")],
                scale: &|_| Lookup::known(None),
                evictions: &Evictions::default(),
            };
            let plan = plan(&view, "2026-01-01T00:00:00Z".parse().expect("time"));
            let Some(Action::Update { object, .. }) = plan.actions().first() else { panic!("{plan}") };
            object.pointer("/status/disruptionsAllowed").and_then(coracle_json::Value::as_i64)
        };
        assert_eq!(allowed(json!({"selector": {}})), Some(0));
        assert_eq!(allowed(json!({"selector": {}, "minAvailable": 1})), Some(1));
    }

    #[test]
    fn clears_stale_disruption_target() {
        let pod = json!({"metadata": {"name": "a"}, "status": {"phase": "Running", "conditions": [
            {"type": "DisruptionTarget", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
        let pod: Pod = coracle_json::from_value(pod).expect("pod");
        let plan = |now: &str| plan_stale(&pod, now.parse().expect("time"));
        assert!(plan("2026-01-01T00:01:00Z").is_empty() && !plan("2026-01-01T00:02:01Z").is_empty());
    }

    #[test]
    fn an_eviction_counts_from_when_it_was_seen() {
        let budget = json!({"metadata": {"name": "b"}, "spec": {"selector": {}, "minAvailable": 0},
            "status": {"disruptedPods": {"a": "2020-01-01T00:00:00Z"}}});
        let budget = PodDisruptionBudget::from_value(&budget).expect("budget");
        let pod = json!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let pods = [Arc::new(Pod::from_value(&pod).expect("pod"))];

        let mut evictions = Evictions::default();
        for (second, is_healthy) in [(0, false), (119, false), (121, true)] {
            evictions.observe(&budget, Timestamp::from_second(second).expect("time"));
            let view = View { budget: &budget, pods: &pods, scale: &|_| Lookup::known(None), evictions: &evictions };
            let text = plan(&view, "2026-01-01T00:00:00Z".parse().expect("time")).to_string();
            assert_eq!(text.contains(r#""currentHealthy":1"#), is_healthy, "{second}: {text}");
            assert_eq!(text.contains("event a Warning NotDeleted"), is_healthy, "{second}: {text}");
        }
    }

    #[test]
    fn says_which_controller_has_no_scale() {
        let owner = OwnerReference { api_version: "apps/v1".into(), kind: "DaemonSet".into(), ..Default::default() };
        assert_eq!(why_no_scale(&Pod::default(), &owner), "daemonsets.apps does not implement the scale subresource");
    }

    fn planned(spec: &coracle_json::Value, pods: &[Arc<Pod>]) -> String {
        let budget =
            json!({"metadata": {"name": "b", "generation": 2}, "spec": spec, "status": {"observedGeneration": 1}});
        let budget = &PodDisruptionBudget::from_value(&budget).expect("budget");
        let view = View { budget, pods, scale: &|_| Lookup::known(None), evictions: &Evictions::default() };
        plan(&view, Timestamp::UNIX_EPOCH).to_string()
    }

    #[test]
    fn reports_that_no_pod_matches_or_that_one_has_no_controller() {
        let bare = [Arc::new(Pod::default())];
        let relative = json!({"selector": {}, "maxUnavailable": 1});
        assert!(planned(&relative, &[]).contains("Normal NoPods"));
        assert!(planned(&relative, &bare).contains("Warning UnmanagedPods"));
        assert!(!planned(&json!({"selector": {}, "minAvailable": 1}), &bare).contains("event"));
    }

    #[test]
    fn a_failed_sync_observes_no_new_generation() {
        let mut pod = Pod::default();
        pod.metadata.owner_references = Some(vec![OwnerReference { controller: Some(true), ..Default::default() }]);
        let text = planned(&json!({"selector": {}, "maxUnavailable": 1}), &[Arc::new(pod)]);
        assert!(text.contains("SyncFailed") && !text.contains(r#""observedGeneration":2"#), "{text}");
    }
}
