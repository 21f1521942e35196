//! Creates and deletes the pods of a running Job.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;

use coracle_plan_core::time::left;
use coracle_plan_core::{Action, ObjectRef, Plan, Report, pod};

use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod};

use super::backoff::{BACKOFF, finished_at};
use super::indexes::{all_failures_of, failures_of, ignored_failures_of, index_of};
use super::{
    INDEX, INDEX_FAILURES, INDEX_IGNORED_FAILURES, Reconciler, TRACKING, is_tracked, replaces_failed_only, untrack,
};
use crate::burst;

use crate::template;

/// Maximum pods created or deleted per reconcile. Source: `MaxPodCreateDeletePerSync`.
const BURST_PODS: usize = 500;
/// The API server cuts a longer `generateName`. Source: `MaxGeneratedNameLength`.
const NAME_PREFIX_BYTES_MAX: usize = 58;

impl<'a> Reconciler<'a> {
    pub(super) fn delete_pod(&self, pod: &Pod) -> Action {
        Action::delete(pod).reported(Report::pod_delete(ObjectRef::of(self.job)))
    }

    /// Deletes surplus pods, removing their finalizers first so that they do not count as failed.
    pub(super) fn drop_pods(&self, pods: &[&Arc<Pod>], plan: &mut Plan) {
        for pod in pods {
            let mut removal = Plan::independent(is_tracked(pod).then(|| untrack(pod)));
            removal.push(self.delete_pod(pod));
            plan.join(removal);
        }
    }

    fn desired_active(&self) -> usize {
        let parallelism = self.spec.parallelism.unwrap_or(1).max(0);
        let desired = match self.spec.completions {
            None if self.succeeded() > 0 => i32::try_from(self.active.len()).unwrap_or(i32::MAX),
            None => parallelism,
            Some(completions) => (completions - self.succeeded() - self.failed_indexes.total()).clamp(0, parallelism),
        };
        usize::try_from(desired).unwrap_or_default()
    }

    pub(super) fn manage(&mut self, plan: &mut Plan) {
        if self.is_suspended() {
            self.drop_pods(&self.active, plan);
            return;
        }
        let desired = self.desired_active();
        let surplus = self.surplus(desired);
        if !surplus.is_empty() {
            plan.because(format!("delete {} pods", surplus.len()), format!("{desired} may be active"));
            self.drop_pods(&surplus[..surplus.len().min(BURST_PODS)], plan);
            return;
        }
        let terminating = self.pods.iter().filter(|pod| pod.is_deleting() && !pod::is_finished(pod)).count();
        let taken = self.active.len() + if replaces_failed_only(self.spec) { terminating } else { 0 };
        let missing = desired.saturating_sub(taken).min(BURST_PODS);
        if missing == 0 {
            return;
        }
        if self.spec.backoff_limit_per_index.is_none()
            && let Some(wait) = self.failures.wait()
        {
            plan.requeue(wait);
            return;
        }
        plan.because(format!("create {missing} pods"), format!("{desired} desired, {} active", self.active.len()));
        let indexes: Vec<Option<i32>> =
            if self.is_indexed() { self.free_indexes(missing, plan) } else { vec![None; missing] };
        let report = Report::pod_create(ObjectRef::of(self.job));
        burst::extend(plan, indexes.into_iter().map(|index| Action::create(&self.pod(index)).reported(report.clone())));
    }

    /// Returns the pods beyond the desired count, and those with an invalid, finished or duplicate index.
    fn surplus(&self, desired: usize) -> Vec<&'a Arc<Pod>> {
        let mut active = self.active.clone();
        // Among equals, upstream deletes the lowest index first.
        active.sort_by_cached_key(|pod| Reverse((progress(pod), index_of(pod))));

        let mut surplus: Vec<&Arc<Pod>> = Vec::new();
        let mut kept: Vec<&Arc<Pod>> = Vec::new();
        if self.is_indexed() {
            let mut seen = std::collections::BTreeSet::new();
            for pod in active {
                let index =
                    index_of(pod).filter(|&index| index < self.completions() && !self.succeeded_indexes.has(index));
                let is_valid = index.is_some_and(|index| !self.failed_indexes.has(index) && seen.insert(index));
                if is_valid { kept.push(pod) } else { surplus.push(pod) }
            }
        } else {
            kept = active;
        }
        surplus.extend(kept.into_iter().skip(desired).rev());
        surplus
    }

    /// Returns the lowest `count` indexes that have no pod, but for those in backoff, whose places stay empty.
    fn free_indexes(&self, count: usize, plan: &mut Plan) -> Vec<Option<i32>> {
        let busy: std::collections::BTreeSet<i32> = self
            .pods
            .iter()
            .filter(|pod| {
                pod::is_active(pod) || (pod.is_deleting() && replaces_failed_only(self.spec) && !pod::is_finished(pod))
            })
            .filter_map(|pod| index_of(pod))
            .collect();
        let mut free = Vec::new();
        let mut waiting = 0;
        let mut next = 0;
        while next < self.completions() && free.len() + waiting < count {
            let index = next;
            let decided = self.succeeded_indexes.end_of_run(index).or_else(|| self.failed_indexes.end_of_run(index));
            next = decided.unwrap_or(index) + 1;
            if decided.is_some() || busy.contains(&index) {
                continue;
            }
            match self.index_backoff(index) {
                Some(wait) => {
                    waiting += 1;
                    plan.requeue(wait);
                }
                None => free.push(Some(index)),
            }
        }
        free
    }

    fn index_backoff(&self, index: i32) -> Option<Duration> {
        let last = self.to_replace.get(&index)?;
        left(finished_at(last)?, BACKOFF.delay(all_failures_of(last) + 1), self.now)
    }

    fn pod(&self, index: Option<i32>) -> Pod {
        let mut pod = template::pod(&self.spec.template, self.job.namespace(), &self.owner);
        if !is_tracked(&pod) {
            pod.metadata.finalizers.get_or_insert_default().push(TRACKING.to_owned());
        }
        let Some(index) = index else { return pod };
        let name = self.job.name();
        let suffix = format!("-{index}-");
        let room = NAME_PREFIX_BYTES_MAX - suffix.len();
        pod.metadata.generate_name = Some(format!("{name:.room$}{suffix}"));
        let annotations = pod.metadata.annotations.get_or_insert_default();
        annotations.insert(INDEX.to_owned(), index.to_string());
        if self.spec.backoff_limit_per_index.is_some() {
            let (failures, ignored) = match self.to_replace.get(&index) {
                Some(last) if self.is_ignored(last) => (failures_of(last), ignored_failures_of(last).saturating_add(1)),
                Some(last) => (failures_of(last).saturating_add(1), ignored_failures_of(last)),
                None => (0, 0),
            };
            annotations.insert(INDEX_FAILURES.to_owned(), failures.to_string());
            if ignored > 0 {
                annotations.insert(INDEX_IGNORED_FAILURES.to_owned(), ignored.to_string());
            }
        }
        pod.metadata.labels.get_or_insert_default().insert(INDEX.to_owned(), index.to_string());
        if let Some(spec) = &mut pod.spec {
            spec.hostname = Some(format!("{name}-{index}"));
            let inits = spec.init_containers.iter_mut().flatten();
            for container in spec.containers.iter_mut().chain(inits) {
                let env = container.env.get_or_insert_default();
                if !env.iter().any(|item| item.name == "JOB_COMPLETION_INDEX") {
                    env.push(index_variable());
                }
            }
        }
        pod
    }
}

fn index_variable() -> EnvVar {
    let field = ObjectFieldSelector { api_version: None, field_path: format!("metadata.labels['{INDEX}']") };
    EnvVar {
        name: "JOB_COMPLETION_INDEX".to_owned(),
        value_from: Some(EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() }),
        value: None,
    }
}

/// Ranks a pod by how much work its deletion would waste. Source: `ActivePods` of `pkg/controller`.
fn progress(pod: &Pod) -> impl Ord + use<> {
    let phase = ["Unknown", "Running"].iter().position(|phase| *phase == pod::phase(pod));
    let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    (
        !pod::node_name(pod).is_empty(),
        phase,
        pod::is_ready(pod),
        pod::ready_since(pod).map(Reverse),
        Reverse(pod::restarts(pod)),
        created.map(Reverse),
    )
}
