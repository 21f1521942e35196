//! ReplicaSets, and ReplicationControllers converted to them. Source: `pkg/controller/replicaset`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_backoff::Backoff;
use coracle_plan_core::owner::{self, Claim, claim};
use coracle_plan_core::select::{self, compile};
use coracle_plan_core::time::{from_seconds, left, seconds};
use coracle_plan_core::{Action, ObjectRef, Plan, Report, Target, pod};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{Pod, ReplicationController, ReplicationControllerStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};

use crate::burst;
use crate::template;

/// Maximum pods created or deleted per reconcile. Source: `BurstReplicas`.
const BURST_PODS: usize = 500;
/// Between replacements of pods that fail at once, as when a kubelet rejects them.
const FAILED_PODS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// How often the missing pods are replaced without a delay.
const FAILED_ROUNDS_FREE: usize = 3;
/// Failed pods count if they were created this recently.
const FAILED_PODS_WINDOW: Duration = Duration::from_secs(15 * 60);
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// The state relevant to one ReplicaSet.
#[derive(Debug, Clone)]
pub struct View<'a> {
    /// The ReplicaSet to plan for.
    pub set: &'a ReplicaSet,
    /// The subject of events: the ReplicaSet, or the ReplicationController that it was converted from.
    pub about: ObjectRef,
    /// The controller reference that its pods get.
    pub owner: OwnerReference,
    /// Pods of the namespace.
    pub pods: &'a [Arc<Pod>],
    /// All ReplicaSets of the same controller. Pods are deleted first from the nodes with most of their pods.
    pub siblings: Vec<Arc<ReplicaSet>>,
    /// The error if the last reconcile failed to create or delete pods.
    pub failure: Option<String>,
}

impl<'a> View<'a> {
    /// The view of a real ReplicaSet, without siblings.
    #[must_use]
    pub fn of(set: &'a ReplicaSet, pods: &'a [Arc<Pod>], failure: Option<String>) -> Self {
        let about = ObjectRef::of(set);
        let owner = owner::controller_ref(set);
        Self { set, about, owner, pods, siblings: Vec::new(), failure }
    }

    /// Source: `getIndirectlyRelatedPods`.
    fn related_pods(&self) -> Vec<&'a Arc<Pod>> {
        let selectors: Vec<_> = self.siblings.iter().map(|set| compile(&set.spec.selector)).collect();
        let is_related =
            |pod: &&Arc<Pod>| selectors.iter().any(|selector| select::matches(selector, pod.metadata.labels.as_ref()));
        self.pods.iter().filter(is_related).collect()
    }
}

/// Converts a ReplicationController to a ReplicaSet.
#[must_use]
pub fn from_controller(controller: &ReplicationController) -> ReplicaSet {
    let spec = controller.spec.clone().unwrap_or_default();
    let status = controller.status.clone().unwrap_or_default();
    let conditions = status.conditions.into_iter().flatten().map(|condition| ReplicaSetCondition {
        last_transition_time: condition.last_transition_time,
        message: condition.message,
        reason: condition.reason,
        status: Some(condition.status),
        type_: Some(condition.type_),
    });
    ReplicaSet {
        metadata: controller.metadata.clone(),
        spec: ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: spec.replicas,
            selector: LabelSelector { match_labels: spec.selector, match_expressions: None },
            template: spec.template,
        },
        status: Some(ReplicaSetStatus {
            available_replicas: status.available_replicas,
            conditions: Some(conditions.collect::<Vec<_>>()).filter(|conditions| !conditions.is_empty()),
            fully_labeled_replicas: status.fully_labeled_replicas,
            observed_generation: status.observed_generation,
            ready_replicas: status.ready_replicas,
            replicas: status.replicas,
            terminating_replicas: None,
        }),
    }
}

/// Converts a ReplicaSet's status to a ReplicationController's.
#[must_use]
pub fn controller_status(status: ReplicaSetStatus) -> ReplicationControllerStatus {
    let conditions = status.conditions.into_iter().flatten().map(|condition| {
        k8s_openapi::api::core::v1::ReplicationControllerCondition {
            last_transition_time: condition.last_transition_time,
            message: condition.message,
            reason: condition.reason,
            status: condition.status.unwrap_or_default(),
            type_: condition.type_.unwrap_or_default(),
        }
    });
    ReplicationControllerStatus {
        available_replicas: status.available_replicas,
        conditions: Some(conditions.collect::<Vec<_>>()).filter(|conditions| !conditions.is_empty()),
        fully_labeled_replicas: status.fully_labeled_replicas,
        observed_generation: status.observed_generation,
        ready_replicas: status.ready_replicas,
        replicas: status.replicas,
    }
}

/// The plan for a replica set.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if let Some(status) = decide(view, now, &mut plan) {
        let mut set = view.set.clone();
        set.status = Some(status);
        plan.push_independent(Action::update_status(&set));
    }
    plan
}

/// Plans a ReplicationController. `view` must be built with [`from_controller`].
#[must_use]
pub fn plan_controller(controller: &ReplicationController, view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if let Some(mut status) = decide(view, now, &mut plan) {
        status.terminating_replicas = None;
        let mut controller = controller.clone();
        let status = controller_status(status);
        if controller.status.as_ref() != Some(&status) {
            controller.status = Some(status);
            plan.push_independent(Action::update_status(&controller));
        }
    }
    plan
}

/// Adds pod actions to the plan, and returns the status if it changed.
fn decide(view: &View<'_>, now: Timestamp, plan: &mut Plan) -> Option<ReplicaSetStatus> {
    let spec = &view.set.spec;
    let mut owned = Vec::new();
    let selector = compile(&spec.selector);
    if selector.is_everything() {
        return None;
    }
    for pod in view.pods {
        if pod::is_finished(pod) {
            continue;
        }
        let matches = select::matches(&selector, pod.metadata.labels.as_ref());
        match claim(&**pod, &view.set.metadata, matches) {
            Claim::Owned => owned.push(pod),
            Claim::Adopt => {
                plan.push_independent(owner::adopt(&**pod, &view.owner));
                owned.push(pod);
            }
            Claim::Release if !pod.is_deleting() => plan.push_independent(owner::release(&**pod, &view.owner.uid)),
            Claim::Release | Claim::Ignore => {}
        }
    }
    let active: Vec<&Arc<Pod>> = owned.iter().copied().filter(|pod| pod::is_active(pod)).collect();
    if view.set.metadata.deletion_timestamp.is_none() {
        // The count includes the pods that are yet to be adopted.
        let mut changes = Plan::nothing();
        manage(view, spec, &active, now, &mut changes);
        plan.then(changes);
    }
    requeue_for_availability(&active, spec.min_ready_seconds.unwrap_or_default(), now, plan);
    let terminating = owned.len() - active.len();
    let status = status_of(view, spec, &active, terminating, now);

    // An API server of 1.34 drops `terminatingReplicas`, so an absent one counts as zero.
    let stored = view
        .set
        .status
        .clone()
        .map(|stored| ReplicaSetStatus { terminating_replicas: stored.terminating_replicas.or(Some(0)), ..stored });
    (stored.as_ref() != Some(&status)).then_some(status)
}

fn manage(view: &View<'_>, spec: &ReplicaSetSpec, active: &[&Arc<Pod>], now: Timestamp, plan: &mut Plan) {
    let desired = usize::try_from(spec.replicas.unwrap_or(1)).unwrap_or_default();
    if active.len() < desired {
        let Some(template) = &spec.template else { return };
        if let Some(wait) = failure_backoff(view, desired - active.len(), now) {
            plan.because("wait before creating pods", "new pods keep failing");
            return plan.requeue(wait);
        }
        let missing = (desired - active.len()).min(BURST_PODS);
        plan.because(format!("create {missing} pods"), format!("{desired} desired, {} active", active.len()));
        let pod = template::pod(template, view.set.namespace(), &view.owner);
        let create = || Action::create(&pod).reported(Report::pod_create(view.about.clone()));
        burst::extend(plan, std::iter::repeat_with(create).take(missing));
    } else if active.len() > desired {
        let excess = (active.len() - desired).min(BURST_PODS);
        plan.because(format!("delete {excess} pods"), format!("{desired} desired, {} active", active.len()));
        for pod in ranked_for_deletion(active, &view.related_pods(), now).into_iter().take(excess) {
            plan.push_independent(Action::delete(&**pod).reported(Report::pod_delete(view.about.clone())));
        }
    }
}

/// Returns how long to wait before replacing `missing` pods, if their predecessors keep failing.
fn failure_backoff(view: &View<'_>, missing: usize, now: Timestamp) -> Option<Duration> {
    let is_failed =
        |pod: &&Arc<Pod>| pod::phase(pod) == "Failed" && owner::is_controlled_by(&pod.metadata, &view.owner.uid);
    let created =
        view.pods.iter().filter(is_failed).filter_map(|pod| Some(pod.metadata.creation_timestamp.as_ref()?.0));
    // A time in the future, after the clock was set back, must not hold the set up.
    let recent: Vec<Timestamp> =
        created.filter(|at| *at <= now && left(*at, FAILED_PODS_WINDOW, now).is_some()).collect();

    let rounds = (recent.len() / missing.min(BURST_PODS)).checked_sub(FAILED_ROUNDS_FREE)?;
    left(*recent.iter().max()?, FAILED_PODS.delay(u32::try_from(rounds).unwrap_or(u32::MAX)), now)
}

/// Sorts pods in deletion order, preferring those on nodes with many related pods.
/// Source: `ActivePodsWithRanks`.
#[must_use]
pub fn ranked_for_deletion<'a>(pods: &[&'a Arc<Pod>], related: &[&Arc<Pod>], now: Timestamp) -> Vec<&'a Arc<Pod>> {
    let mut on_node: BTreeMap<&str, usize> = BTreeMap::new();
    for pod in related.iter().filter(|pod| pod::is_active(pod)) {
        *on_node.entry(pod::node_name(pod)).or_default() += 1;
    }
    let phase = |pod: &Pod| match pod::phase(pod) {
        "Running" => 2,
        "Unknown" => 1,
        _ => 0,
    };
    // Compare ages on a log2 scale, so that the UID randomizes the choice among similar pods.
    let age_class = |since: Option<Timestamp>| {
        since.map_or(u32::MAX, |since| u64::BITS - coracle_plan_core::time::since(since, now).as_secs().leading_zeros())
    };
    let key = |pod: &Pod| {
        let cost = pod.annotation(DELETION_COST).and_then(|cost| cost.parse::<i32>().ok()).unwrap_or_default();
        let ready = pod::is_ready(pod);
        (
            !pod::node_name(pod).is_empty(),
            phase(pod),
            ready,
            cost,
            std::cmp::Reverse(on_node.get(pod::node_name(pod)).copied().unwrap_or_default()),
            if ready { age_class(pod::ready_since(pod)) } else { 0 },
            std::cmp::Reverse((pod::restarts(pod), sidecar_restarts(pod))),
            age_class(pod.metadata.creation_timestamp.as_ref().map(|time| time.0)),
        )
    };
    let mut ranked = pods.to_vec();
    ranked.sort_by_cached_key(|&pod| (key(pod), pod.uid()));
    ranked
}

fn sidecar_restarts(pod: &Pod) -> i32 {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let sidecars = containers.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let names = BTreeSet::from_iter(sidecars.map(|container| &container.name));
    let statuses = pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
    statuses.filter(|status| names.contains(&status.name)).map(|status| status.restart_count).max().unwrap_or_default()
}

fn requeue_for_availability(active: &[&Arc<Pod>], min_ready_seconds: i32, now: Timestamp, plan: &mut Plan) {
    if min_ready_seconds <= 0 {
        return;
    }
    let span = from_seconds(min_ready_seconds.into());
    for since in active.iter().filter_map(|pod| pod::ready_since(pod)) {
        if let Some(left) = left(since, span, now) {
            plan.requeue(left + Duration::from_millis(1));
        }
    }
}

fn count(pods: usize) -> i32 {
    i32::try_from(pods).unwrap_or(i32::MAX)
}

fn nonzero(pods: usize) -> Option<i32> {
    Some(count(pods)).filter(|&pods| pods != 0)
}

fn status_of(
    view: &View<'_>,
    spec: &ReplicaSetSpec,
    active: &[&Arc<Pod>],
    terminating: usize,
    now: Timestamp,
) -> ReplicaSetStatus {
    let before = view.set.status.clone().unwrap_or_default();
    let min_ready_seconds = spec.min_ready_seconds.unwrap_or_default();
    let labels = spec.template.as_ref().and_then(template::labels).cloned().unwrap_or_default();
    let template_labels = select::from_map(&labels);
    let labelled = active.iter().filter(|pod| select::matches(&template_labels, pod.metadata.labels.as_ref())).count();
    let ready = active.iter().filter(|pod| pod::is_ready(pod)).count();
    let available = active.iter().filter(|pod| pod::is_available(pod, min_ready_seconds, now)).count();
    let desired = usize::try_from(spec.replicas.unwrap_or(1)).unwrap_or_default();
    let mut conditions = before.conditions.unwrap_or_default();
    let existing = conditions.iter().any(|condition| condition.type_.as_deref() == Some("ReplicaFailure"));
    match &view.failure {
        _ if active.len() == desired || view.set.is_deleting() => {
            conditions.retain(|condition| condition.type_.as_deref() != Some("ReplicaFailure"));
        }
        Some(message) if !existing => conditions.push(ReplicaSetCondition {
            last_transition_time: Some(seconds(now)),
            message: Some(message.clone()),
            reason: Some(if active.len() < desired { "FailedCreate" } else { "FailedDelete" }.to_owned()),
            status: Some("True".to_owned()),
            type_: Some("ReplicaFailure".to_owned()),
        }),

        _ => {}
    }
    ReplicaSetStatus {
        replicas: count(active.len()),
        fully_labeled_replicas: nonzero(labelled),
        ready_replicas: nonzero(ready),
        available_replicas: nonzero(available),
        terminating_replicas: Some(count(terminating)),
        observed_generation: view.set.metadata.generation,
        conditions: Some(conditions).filter(|conditions| !conditions.is_empty()),
    }
}

/// Returns the API target for a ReplicaSet.
#[must_use]
pub fn target(namespace: &str, name: &str) -> Target {
    Target::named::<ReplicaSet>(namespace, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_whose_sidecar_restarts_is_deleted_first() {
        let pod = |uid: &str, policy: Option<&str>, restarts: i32| {
            let pod = coracle_json::json!({"metadata": {"uid": uid},
            "spec": {"containers": [], "initContainers": [{"name": "c", "restartPolicy": policy}]},
            "status": {"initContainerStatuses": [{"name": "c", "restartCount": restarts}]}});
            Arc::new(Pod::from_value(&pod).expect("pod"))
        };
        let pods = [pod("a", None, 9), pod("b", Some("Always"), 1)];
        assert_eq!(ranked_for_deletion(&[&pods[0], &pods[1]], &[], Timestamp::UNIX_EPOCH)[0].uid(), "b");
    }

    #[test]
    fn a_terminating_pod_is_not_released() {
        let set = coracle_json::json!({"metadata": {"name": "s", "uid": "s"},
        "spec": {"replicas": 0, "selector": {"matchLabels": {"app": "x"}}}});
        let set = ReplicaSet::from_value(&set).expect("set");
        for deleted in [None, Some(seconds(Timestamp::UNIX_EPOCH))] {
            let mut pod = Pod::default();
            pod.metadata.owner_references = Some(vec![owner::controller_ref(&set)]);
            pod.metadata.deletion_timestamp.clone_from(&deleted);
            let plan = plan(&View::of(&set, &[Arc::new(pod)], None), Timestamp::UNIX_EPOCH);
            assert_eq!(plan.to_string().contains("patch pods"), deleted.is_none(), "{plan}");
        }
    }
}
