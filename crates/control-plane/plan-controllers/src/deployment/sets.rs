//! A Deployment's ReplicaSets: revisions, annotations and sizes.

use coracle_api_types::Object;
use coracle_plan_core::{Action, EventKind, Plan, owner};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::rollback::ROLLBACK_TO;
use super::status::{condition_of, set_condition};
use super::{CreateFailure, REVISION, Rollout};
use crate::template;

const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Annotations that are not copied from a deployment to its sets.
const NOT_COPIED: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    ROLLBACK_TO,
];
const REVISION_HISTORY_BYTES_MAX: usize = 2000;
/// Source: `DNS1123SubdomainMaxLength`.
const NAME_BYTES_MAX: usize = 253;

/// Returns whether a Deployment's annotation is copied to its ReplicaSets.
pub fn is_copied(annotation: &str) -> bool {
    !NOT_COPIED.contains(&annotation)
}

pub fn replicas(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

pub fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or_default()
}

/// Oldest first, then by name.
pub fn age(set: &ReplicaSet) -> (Option<Timestamp>, String) {
    (set.metadata.creation_timestamp.as_ref().map(|time| time.0), set.name().to_owned())
}

pub fn has_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let actual = set.spec.template.as_ref();
    actual.is_some_and(|actual| template::equal_but_hash(actual, template))
}

/// Like [`has_template`], for a ReplicaSet stored by an earlier version.
pub fn had_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let actual = set.spec.template.as_ref();
    actual.is_some_and(|actual| template::equal_but_empty_lists(actual, template))
}

pub fn revision(set: &ReplicaSet) -> i64 {
    set.annotation(REVISION).and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn annotate(meta: &mut ObjectMeta, key: &str, value: String) -> bool {
    let before = meta.annotations.get_or_insert_default().insert(key.to_owned(), value.clone());
    before != Some(value)
}

impl Rollout<'_> {
    fn new_revision(&self) -> i64 {
        self.old.iter().map(|set| revision(set)).max().unwrap_or_default().saturating_add(1)
    }

    /// Syncs the new ReplicaSet's annotations with the Deployment. Returns whether any changed.
    fn annotate_new(&self, set: &mut ReplicaSet, exists: bool) -> bool {
        let mut changed = false;
        for (key, value) in self.deployment.metadata.annotations.iter().flatten() {
            if is_copied(key) {
                changed |= annotate(&mut set.metadata, key, value.clone());
            }
        }
        let before = set.annotation(REVISION).map(str::to_owned);
        let old: Option<i64> = before.as_deref().map_or(Some(0), |text| text.parse().ok());
        let new = self.new_revision();
        if old.is_some_and(|old| old < new) {
            annotate(&mut set.metadata, REVISION, new.to_string());
            if let Some(before) = before {
                append_revision_history(&mut set.metadata, &before);
            }
            changed = true;
        }
        if !exists {
            changed |= self.annotate_sizes(&mut set.metadata);
        }
        changed
    }

    fn annotate_sizes(&self, meta: &mut ObjectMeta) -> bool {
        let desired = annotate(meta, DESIRED_REPLICAS, self.replicas.to_string());
        let max = annotate(meta, MAX_REPLICAS, (self.replicas + self.max_surge).to_string());
        desired || max
    }

    /// Returns whether the Deployment was scaled since its ReplicaSets were last sized.
    pub(super) fn is_scaling(&self) -> bool {
        self.all().filter(|set| replicas(set) > 0).any(|set| {
            let desired = set.annotation(DESIRED_REPLICAS).and_then(|text| text.parse::<i32>().ok());
            desired.is_some_and(|desired| desired != self.replicas)
        })
    }

    /// Finds, updates or creates the ReplicaSet for the current template. Returns whether the plan must be executed
    /// before continuing.
    pub(super) fn sync_new_set(&self, plan: &mut Plan, create: bool, failure: Option<&CreateFailure>) -> bool {
        let Some(set) = &self.new else {
            if create {
                self.create_new(plan, failure);
            }
            return create;
        };
        let mut updated = ReplicaSet::clone(set);
        let annotated = self.annotate_new(&mut updated, true);
        let min_ready = self.spec.min_ready_seconds.filter(|&seconds| seconds != 0);
        let spec = &mut updated.spec;
        if annotated || spec.min_ready_seconds.filter(|&seconds| seconds != 0) != min_ready {
            spec.min_ready_seconds = min_ready;
            plan.push(Action::update(&updated));
            return true;
        }
        let mut deployment = self.deployment.clone();
        let mut changed = set_revision(&mut deployment, updated.annotation(REVISION).unwrap_or_default());
        if self.has_deadline() && condition_of(self.deployment, "Progressing").is_none() {
            let message = format!("Found new replica set {:?}", set.name());
            set_condition(&mut deployment, "Progressing", "True", "FoundNewReplicaSet", &message, self.now);
            changed = true;
        }
        let reported = condition_of(self.deployment, "Progressing").and_then(|condition| condition.message.as_deref());
        if reported.is_some_and(|message| message.starts_with(&creation_failed(set.name()))) {
            mark_created(&mut deployment, set.name(), self.now);
            changed = true;
        }
        if changed {
            plan.push(Action::update_status(&deployment));
        }
        changed
    }

    fn create_new(&self, plan: &mut Plan, failure: Option<&CreateFailure>) {
        let mut deployment = self.deployment.clone();
        if let Some(failure) = failure {
            if failure.name_taken {
                *deployment.status.get_or_insert_default().collision_count.get_or_insert_default() += 1;
                plan.because("count a collision", "the name of the new replica set already exists");
                plan.push(Action::update_status(&deployment));
                return;
            }
            self.report_failure(&mut deployment, failure, plan);
        }
        let set = self.new_set(&deployment);
        let size = replicas(&set);
        let mut revised = deployment.clone();
        let mut changed = set_revision(&mut revised, &self.new_revision().to_string());
        plan.because(format!("create replica set {}", set.name()), "no replica set has the current template");
        let mut creation = Plan::from(vec![Action::create(&set)]);
        if size > 0 {
            let message = format!("Scaled up replica set {} from 0 to {size}", set.name());
            creation.push(Action::event(self.deployment, EventKind::Normal, "ScalingReplicaSet", message));
        }
        if self.has_deadline() {
            mark_created(&mut revised, set.name(), self.now);
            changed = true;
        }
        // After the report of a failure this write would conflict, so the next reconcile makes it.
        if changed && failure.is_none() {
            creation.push(Action::update_status(&revised));
        }
        plan.join(creation);
    }

    fn report_failure(&self, deployment: &mut Deployment, failure: &CreateFailure, plan: &mut Plan) {
        let name = self.new_set(deployment).name().to_owned();
        let message = creation_failed(&name) + &failure.message;
        if self.has_deadline() {
            set_condition(deployment, "Progressing", "False", "ReplicaSetCreateError", &message, self.now);
            if deployment.status != self.deployment.status {
                plan.push(Action::update_status(deployment));
            }
        }
        plan.push_independent(Action::event(self.deployment, EventKind::Warning, "ReplicaSetCreateError", message));
    }

    fn new_set(&self, deployment: &Deployment) -> ReplicaSet {
        let collisions = deployment.status.as_ref().and_then(|status| status.collision_count);
        let hash = template::hash(&self.spec.template, collisions);
        let template = template::with_label(&self.spec.template, template::POD_TEMPLATE_HASH, &hash);
        let selector = template::selector_with_label(&self.spec.selector, template::POD_TEMPLATE_HASH, &hash);
        let prefix: String = deployment.name().chars().take(NAME_BYTES_MAX - 1 - hash.len()).collect();
        let name = format!("{prefix}-{hash}");
        let mut set = ReplicaSet {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: Some(deployment.namespace().to_owned()),
                labels: template.metadata.as_ref().and_then(|meta| meta.labels.clone()),
                owner_references: Some(vec![owner::controller_ref(deployment)]),
                ..ObjectMeta::default()
            },
            spec: ReplicaSetSpec {
                min_ready_seconds: self.spec.min_ready_seconds.filter(|&seconds| seconds != 0),
                replicas: Some(self.new_size(0)),
                selector,
                template: Some(template),
            },
            status: None,
        };
        self.annotate_new(&mut set, false);
        set
    }

    /// Returns the size that the new ReplicaSet may grow to. Source: `NewRSNewReplicas`.
    pub(super) fn new_size(&self, current: i32) -> i32 {
        if !self.is_rolling() {
            return self.replicas;
        }
        let total: i32 = self.all().map(|set| replicas(set)).sum();
        let headroom = self.replicas + self.max_surge - total;
        if headroom <= 0 { current } else { current + headroom.min(self.replicas - current) }
    }

    /// Scales a ReplicaSet. Returns whether its size changed.
    pub(super) fn scale_set(&self, set: &ReplicaSet, size: i32, plan: &mut Plan) -> bool {
        let before = replicas(set);
        let mut updated = set.clone();
        let annotated = self.annotate_sizes(&mut updated.metadata);
        if before == size && !annotated {
            return false;
        }
        updated.spec.replicas = Some(size);
        plan.push(Action::update(&updated));
        if before == size {
            return false;
        }
        let direction = if before < size { "up" } else { "down" };
        let message = format!("Scaled {direction} replica set {} from {before} to {size}", set.name());
        plan.push(Action::event(self.deployment, EventKind::Normal, "ScalingReplicaSet", message));
        true
    }

    /// Deletes old sets beyond the history limit.
    pub(super) fn clean_up(&self, plan: &mut Plan) {
        let Some(limit) = self.spec.revision_history_limit.filter(|&limit| limit != i32::MAX) else { return };
        let mut cleanable: Vec<_> = self.old.iter().filter(|set| !set.is_deleting()).collect();
        let limit = usize::try_from(limit).unwrap_or_default();
        let excess = cleanable.len().saturating_sub(limit);
        cleanable.sort_by_key(|set| (revision(set), age(set)));
        for set in cleanable.into_iter().take(excess) {
            let status = set.status.clone().unwrap_or_default();
            let up_to_date = set.metadata.generation <= status.observed_generation;
            if status.replicas == 0 && replicas(set) == 0 && up_to_date {
                plan.because(format!("delete replica set {}", set.name()), format!("{limit} old revisions are kept"));
                plan.push_independent(Action::delete(&**set));
            }
        }
    }
}

/// Returns how the message about a refused ReplicaSet begins.
fn creation_failed(name: &str) -> String {
    format!("Failed to create new replica set {name:?}: ")
}

fn mark_created(deployment: &mut Deployment, name: &str, now: Timestamp) {
    let message = format!("Created new replica set {name:?}");
    set_condition(deployment, "Progressing", "True", "NewReplicaSetCreated", &message, now);
}

fn set_revision(deployment: &mut Deployment, revision: &str) -> bool {
    annotate(&mut deployment.metadata, REVISION, revision.to_owned())
}

fn append_revision_history(meta: &mut ObjectMeta, revision: &str) {
    let annotations = meta.annotations.get_or_insert_default();
    let history = annotations.get(REVISION_HISTORY).cloned().unwrap_or_default();
    let mut revisions: Vec<&str> = history.split(',').filter(|text| !text.is_empty()).collect();
    revisions.push(revision);
    while revisions.len() > 1 && revisions.join(",").len() > REVISION_HISTORY_BYTES_MAX {
        revisions.remove(0);
    }
    let joined = revisions.join(",");
    annotations.insert(REVISION_HISTORY.to_owned(), joined);
}
