//! Deployments. Source: `pkg/controller/deployment`.

mod rollback;
mod rollout;
mod sets;
mod status;

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::owner::{self, Claim, claim};
use coracle_plan_core::select::{self, compile};
use coracle_plan_core::{Action, EventKind, Plan};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;

use crate::template::scaled;

/// The annotation that numbers the ReplicaSets of a Deployment, in the order of their rollouts.
pub const REVISION: &str = "deployment.kubernetes.io/revision";

/// The state relevant to one Deployment.
#[derive(Debug, Clone)]
pub struct View<'a> {
    /// The Deployment to plan for.
    pub deployment: &'a Deployment,
    /// Replica sets of the namespace.
    pub sets: &'a [Arc<ReplicaSet>],
    /// Pods of the namespace; only used by `Recreate`.
    pub pods: &'a [Arc<Pod>],
    /// Set if the last attempt to create a ReplicaSet failed.
    pub failure: Option<CreateFailure>,
}

/// A failed attempt to create a ReplicaSet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateFailure {
    /// The error, for the Deployment's condition and Event.
    pub message: String,
    /// The name exists already, which may be a hash collision.
    pub name_taken: bool,
}

/// A Deployment with its ReplicaSets split into new and old.
struct Rollout<'a> {
    deployment: &'a Deployment,
    spec: &'a DeploymentSpec,
    replicas: i32,
    max_surge: i32,
    max_unavailable: i32,
    now: Timestamp,
    new: Option<Arc<ReplicaSet>>,
    /// Oldest first.
    old: Vec<Arc<ReplicaSet>>,
}

/// Takes the next step of a rollout or of scaling, by creating and resizing ReplicaSets, and updates the status.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let deployment = view.deployment;
    let spec = &deployment.spec;
    let mut plan = Plan::nothing();
    let selector = compile(&spec.selector);
    if selector.is_everything() {
        let message = "This deployment is selecting all pods. A non-empty selector is required.";
        plan.push(Action::event(deployment, EventKind::Warning, "SelectingAll", message));
        if deployment.status.as_ref().and_then(|status| status.observed_generation) < deployment.metadata.generation {
            let mut observed = deployment.clone();
            observed.status.get_or_insert_default().observed_generation = deployment.metadata.generation;
            plan.push(Action::update_status(&observed));
            return plan;
        }
        return Plan::nothing();
    }
    let owned = claim_sets(view, &selector, &mut plan);
    if !plan.is_empty() {
        return plan;
    }
    let rollout = Rollout::new(deployment, spec, owned, now);
    if deployment.is_deleting() {
        if !rollout.sync_new_set(&mut plan, false, None) {
            rollout.sync_status(&mut plan);
        }
        return plan;
    }
    if rollout.sync_paused(&mut plan) || rollout.sync_new_set(&mut plan, false, None) {
        return plan;
    }
    let is_paused = spec.paused == Some(true);
    if let Some(desired) = rollout.rollback_to().filter(|_| !is_paused) {
        if rollout.new.is_none() {
            rollout.sync_new_set(&mut plan, true, view.failure.as_ref());
        } else {
            rollout.roll_back(desired, &mut plan);
        }
        return plan;
    }
    if is_paused || rollout.is_scaling() {
        rollout.sync(&mut plan);
        return plan;
    }
    match spec.strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) {
        Some("Recreate") => rollout.recreate(view, &mut plan),
        _ => rollout.roll(view, &mut plan),
    }
    plan
}

/// Returns the Deployment's ReplicaSets, adding adoptions and releases to the plan.
fn claim_sets(view: &View<'_>, selector: &select::LabelSelector, plan: &mut Plan) -> Vec<Arc<ReplicaSet>> {
    let reference = owner::controller_ref(view.deployment);
    let mut owned = Vec::new();
    for set in view.sets {
        let matches = select::matches(selector, set.metadata.labels.as_ref());
        match claim(&**set, &view.deployment.metadata, matches) {
            Claim::Owned => owned.push(set.clone()),
            Claim::Adopt => plan.push_independent(owner::adopt(&**set, &reference)),
            Claim::Release => plan.push_independent(owner::release(&**set, &reference.uid)),
            Claim::Ignore => {}
        }
    }
    owned.sort_by_key(|set| sets::age(set));
    owned
}

impl<'a> Rollout<'a> {
    fn new(deployment: &'a Deployment, spec: &'a DeploymentSpec, owned: Vec<Arc<ReplicaSet>>, now: Timestamp) -> Self {
        let replicas = spec.replicas.unwrap_or(1);
        let (max_surge, max_unavailable) = fenceposts(spec, replicas);
        let is_new = |set: &&Arc<ReplicaSet>| sets::has_template(set, &spec.template);
        let is_legacy_match = |set: &&Arc<ReplicaSet>| sets::had_template(set, &spec.template);
        let new = owned.iter().find(is_new).or_else(|| owned.iter().find(is_legacy_match)).cloned();
        let uid = new.as_ref().map(|set| set.uid().to_owned());
        let old = owned.into_iter().filter(|set| Some(set.uid()) != uid.as_deref()).collect();
        Self { deployment, spec, replicas, max_surge, max_unavailable, now, new, old }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<ReplicaSet>> {
        self.old.iter().chain(&self.new)
    }

    fn is_rolling(&self) -> bool {
        self.spec.strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) != Some("Recreate")
    }

    fn has_deadline(&self) -> bool {
        self.spec.progress_deadline_seconds.is_some_and(|seconds| seconds != i32::MAX)
    }
}

/// Resolves `maxSurge` and `maxUnavailable` to counts. If both are zero the rollout could not progress, so one pod may
/// be unavailable.
fn fenceposts(spec: &DeploymentSpec, replicas: i32) -> (i32, i32) {
    let strategy = spec.strategy.as_ref();
    if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate") {
        return (0, 0);
    }
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let quarter = k8s_openapi::apimachinery::pkg::util::intstr::IntOrString::String("25%".to_owned());
    let surge = rolling.and_then(|rolling| rolling.max_surge.as_ref()).unwrap_or(&quarter);
    let unavailable = rolling.and_then(|rolling| rolling.max_unavailable.as_ref()).unwrap_or(&quarter);
    let surge = scaled(surge, replicas, true).unwrap_or_default();
    let unavailable = scaled(unavailable, replicas, false).unwrap_or_default();
    let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
    (surge, if replicas == 0 { 0 } else { unavailable.min(replicas) })
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_refused_replica_set_is_reported_until_it_exists() {
        let deployment = json!({"metadata": {"name": "d", "uid": "d"}, "spec": {"progressDeadlineSeconds": 600,
        "selector": {"matchLabels": {"app": "x"}}, "template": {"metadata": {"labels": {"app": "x"}}}}});
        let deployment = Deployment::from_value(&deployment).expect("deployment");
        let failure = Some(CreateFailure { message: "denied".to_owned(), name_taken: false });
        let refused = plan(&View { deployment: &deployment, sets: &[], pods: &[], failure }, Timestamp::UNIX_EPOCH);
        let [Action::Update { object, .. }, Action::Event(_), Action::Create { object: set, .. }, ..] =
            refused.actions()
        else {
            panic!("{refused}")
        };
        assert!(object.to_string().contains("ReplicaSetCreateError"), "{refused}");

        let deployment = Deployment::from_value(object).expect("deployment");
        let sets = [Arc::new(ReplicaSet::from_value(set).expect("set"))];
        let created =
            plan(&View { deployment: &deployment, sets: &sets, pods: &[], failure: None }, Timestamp::UNIX_EPOCH);
        assert!(created.to_string().contains("NewReplicaSetCreated"), "{created}");
    }

    #[test]
    fn recreate_waits_while_an_old_replica_set_counts_pods() {
        let labels = json!({"app": "x"});
        let deployment = json!({"metadata": {"name": "d", "uid": "d"}, "spec": {"strategy": {"type": "Recreate"},
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}}});
        let deployment = Deployment::from_value(&deployment).expect("deployment");
        let owner = owner::controller_ref(&deployment);
        for counted in [0, 1] {
            let set = json!({"metadata": {"labels": labels, "ownerReferences": [owner]},
            "spec": {"replicas": 0, "selector": {}}, "status": {"replicas": counted}});
            let sets = [Arc::new(ReplicaSet::from_value(&set).expect("set"))];
            let plan =
                plan(&View { deployment: &deployment, sets: &sets, pods: &[], failure: None }, Timestamp::UNIX_EPOCH);
            assert_eq!(matches!(plan.actions().first(), Some(Action::Create { .. })), counted == 0, "{plan}");
        }
    }
}
