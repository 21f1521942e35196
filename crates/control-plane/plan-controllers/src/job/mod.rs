//! Jobs. Source: `pkg/controller/job`.
//!
//! Each finished pod is counted exactly once: its UID is added to the status, then its finalizer is removed, then it is
//! added to the totals. The steps span several reconciles and each is idempotent.

pub(crate) mod backoff;
mod indexes;
mod manage;
mod policy;
mod tracking;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::owner::{self, Claim, claim, controller_of, controller_ref};
use coracle_plan_core::select::{self, compile_opt};
use coracle_plan_core::time::{from_seconds, left, seconds};
use coracle_plan_core::{Action, EventKind, Plan, pod};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

pub use backoff::Failures;
use indexes::Indexes;

/// The finalizer that keeps a pod until its Job's status has counted it.
pub const TRACKING: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const INDEX_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// The `managedBy` value of this controller, which also handles Jobs without one.
const MANAGER: &str = "kubernetes.io/job-controller";

/// The state relevant to one Job.
#[derive(Debug, Clone)]
pub struct View<'a> {
    /// The Job to plan for.
    pub job: &'a Job,
    /// Pods of the namespace.
    pub pods: &'a [Arc<Pod>],
    /// Has observed `pods`.
    pub failures: &'a Failures,
}

/// The decided outcome of a Job.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Outcome {
    success: bool,
    reason: String,
    message: String,
}

struct Reconciler<'a> {
    job: &'a Job,
    spec: &'a JobSpec,
    owner: OwnerReference,
    now: Timestamp,
    pods: Vec<&'a Arc<Pod>>,
    active: Vec<&'a Arc<Pod>>,
    succeeded_indexes: Indexes,
    failed_indexes: Indexes,
    /// With `backoffLimitPerIndex`, the last failed pod of each index that awaits a new one. It holds the failure counts.
    to_replace: BTreeMap<i32, &'a Pod>,
    failures: &'a Failures,
    status: JobStatus,
    /// Successes and failures beyond what this reconcile can record.
    deferred: (i32, i32),
}

/// Returns whether the Job has completed or failed for good.
#[must_use]
pub fn is_finished(job: &Job) -> bool {
    finished_condition(job).is_some()
}

/// Returns the `Complete` or `Failed` condition, if it is true.
#[must_use]
pub fn finished_condition(job: &Job) -> Option<&JobCondition> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    conditions
        .iter()
        .find(|existing| matches!(existing.type_.as_str(), "Complete" | "Failed") && existing.status == "True")
}

fn condition<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    status.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

fn is_true(status: &JobStatus, kind: &str) -> bool {
    condition(status, kind).is_some_and(|condition| condition.status == "True")
}

/// Returns whether pods are replaced only once they have failed, and not while terminating.
fn replaces_failed_only(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

fn is_failed(spec: &JobSpec, pod: &Pod) -> bool {
    let phase = pod::phase(pod);
    phase == "Failed" || (!replaces_failed_only(spec) && pod.is_deleting() && phase != "Succeeded")
}

/// Returns whether the pod has the finalizer [`TRACKING`].
#[must_use]
pub fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|name| name == TRACKING)
}

fn untrack(pod: &Pod) -> Action {
    let patch = json!({"metadata": {"uid": pod.uid(), "$deleteFromPrimitiveList/finalizers": [TRACKING]}});
    Action::strategic(pod, "", patch)
}

/// Removes the tracking finalizer from the pods of a deleted Job.
#[must_use]
pub fn plan_orphans(pods: &[Arc<Pod>], job_name: &str, job_exists: impl Fn(&str) -> bool) -> Plan {
    let orphaned = |pod: &&Arc<Pod>| {
        is_tracked(pod)
            && controller_of(&pod.metadata)
                .is_some_and(|owner| owner.kind == Job::KIND && owner.name == job_name && !job_exists(&owner.uid))
    };
    Plan::independent(pods.iter().filter(orphaned).map(|pod| untrack(pod)))
}

/// Removes the tracking finalizer from a pod without a controller, such as a copy of a Job's pod.
#[must_use]
pub fn plan_unowned(pod: &Pod) -> Plan {
    if !is_tracked(pod) || controller_of(&pod.metadata).is_some() {
        return Plan::nothing();
    }
    // A Job may have adopted the pod since this version.
    let kept: Vec<&String> = pod.metadata.finalizers.iter().flatten().filter(|name| *name != TRACKING).collect();
    let patch = json!({"metadata": {"resourceVersion": pod.resource_version(), "finalizers": kept}});
    Plan::from(vec![Action::merge(pod, "", patch)])
}

/// Creates and deletes the Job's pods, counts finished ones and decides the Job's outcome. A Job that names another
/// manager in `managedBy` is left alone.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(spec) = &view.job.spec else { return plan };
    if spec.managed_by.as_deref().is_some_and(|manager| manager != MANAGER) {
        return plan;
    }
    let owner = controller_ref(view.job);
    let selector = compile_opt(spec.selector.as_ref());
    let mut pods = Vec::new();
    for pod in view.pods {
        let matches = select::matches(&selector, pod.metadata.labels.as_ref());
        match claim(&**pod, &view.job.metadata, matches) {
            Claim::Owned => pods.push(pod),
            Claim::Adopt => {
                let patch = json!({"metadata": {
                    "uid": pod.uid(), "ownerReferences": [owner], "finalizers": [TRACKING]}});
                plan.push_independent(Action::strategic(&**pod, "", patch).if_controller_exists(&owner));
            }
            Claim::Release => plan.push_independent(owner::release(&**pod, &owner.uid)),
            Claim::Ignore => {}
        }
    }
    if !plan.is_empty() {
        return plan;
    }
    if is_finished(view.job) {
        return Plan::independent(pods.iter().filter(|pod| is_tracked(pod)).map(|pod| untrack(pod)));
    }
    Reconciler::new(view, spec, owner, pods, now).run()
}

impl<'a> Reconciler<'a> {
    fn new(view: &View<'a>, spec: &'a JobSpec, owner: OwnerReference, pods: Vec<&'a Arc<Pod>>, now: Timestamp) -> Self {
        let job = view.job;
        let status = job.status.clone().unwrap_or_default();
        let active = pods.iter().copied().filter(|pod| pod::is_active(pod)).collect();
        let mut reconciler = Self {
            job,
            spec,
            owner,
            now,
            pods,
            active,
            succeeded_indexes: Indexes::default(),
            failed_indexes: Indexes::default(),
            to_replace: BTreeMap::new(),
            failures: view.failures,
            status,
            deferred: (0, 0),
        };
        if reconciler.is_indexed() {
            reconciler.succeeded_indexes = reconciler.count_succeeded_indexes();
            reconciler.failed_indexes = reconciler.count_failed_indexes();
            reconciler.to_replace = reconciler.find_pods_to_replace();
        }
        reconciler
    }

    fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    fn is_failed(&self, pod: &Pod) -> bool {
        is_failed(self.spec, pod)
    }

    fn run(mut self) -> Plan {
        // What must wait until the status says why: a pod is counted before it loses its finalizer, and a pod that the
        // Job stops would look like another failure.
        let mut after_status = Plan::independent(self.track());
        let mut pods = Plan::nothing();
        if self.status.start_time.is_none() && !self.is_suspended() {
            self.status.start_time = Some(seconds(self.now));
        }

        match self.decide_outcome(&mut pods) {
            Some(outcome) => self.terminate(&outcome, &mut after_status),
            None if self.is_complete() => {
                self.drop_pods(&self.active, &mut pods);
                let message = "Reached expected number of succeeded pods";
                self.set_condition("SuccessCriteriaMet", "True", "CompletionsReached", message);
            }
            None if self.job.is_deleting() => {}
            None => {
                self.sync_suspension(&mut after_status);
                self.manage(&mut pods);
            }
        }
        self.count_pods();
        self.finish(&mut after_status);

        let mut plan = Plan::nothing();
        if self.job.status.as_ref() != Some(&self.status) {
            plan.push(Action::update_status(&Job { status: Some(self.status), ..self.job.clone() }));
        }
        plan.then(after_status);
        plan.join(pods);
        plan
    }

    fn set_condition(&mut self, kind: &str, status: &str, reason: &str, message: &str) -> bool {
        let conditions = self.status.conditions.get_or_insert_default();
        let condition = JobCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_probe_time: Some(seconds(self.now)),
            last_transition_time: Some(seconds(self.now)),
        };
        match conditions.iter_mut().find(|existing| existing.type_ == kind) {
            Some(existing) if existing.status == status && existing.reason.as_deref() == Some(reason) => false,
            Some(existing) => {
                *existing = condition;
                true
            }
            None => {
                conditions.push(condition);
                true
            }
        }
    }

    fn sync_suspension(&mut self, plan: &mut Plan) {
        if self.is_suspended() {
            if self.set_condition("Suspended", "True", "JobSuspended", "Job suspended") {
                plan.push_independent(Action::event(self.job, EventKind::Normal, "Suspended", "Job suspended"));
            }
            self.status.start_time = None;
        } else if is_true(&self.status, "Suspended") {
            self.set_condition("Suspended", "False", "JobResumed", "Job resumed");
            plan.push_independent(Action::event(self.job, EventKind::Normal, "Resumed", "Job resumed"));
            self.status.start_time = Some(seconds(self.now));
        }
    }

    fn succeeded(&self) -> i32 {
        if self.is_indexed() {
            return self.succeeded_indexes.total();
        }
        let uncounted = self.status.uncounted_terminated_pods.as_ref();
        let waiting = uncounted.and_then(|pods| pods.succeeded.as_ref()).map_or(0, Vec::len);
        self.status.succeeded.unwrap_or_default() + i32::try_from(waiting).unwrap_or(i32::MAX) + self.deferred.0
    }

    fn failed(&self) -> i32 {
        let uncounted = self.status.uncounted_terminated_pods.as_ref();
        let waiting = uncounted.and_then(|pods| pods.failed.as_ref()).map_or(0, Vec::len);
        self.status.failed.unwrap_or_default() + i32::try_from(waiting).unwrap_or(i32::MAX) + self.deferred.1
    }

    fn is_complete(&self) -> bool {
        match self.spec.completions {
            // Without `completions`, the Job is complete once one pod has succeeded and none is active, or none may be.
            None => self.succeeded() > 0 && (self.active.is_empty() || self.is_suspended() && !self.job.is_deleting()),
            Some(desired) => self.succeeded() >= desired,
        }
    }

    /// Returns the outcome if the Job ends for a reason other than reaching its completions.
    fn decide_outcome(&self, plan: &mut Plan) -> Option<Outcome> {
        if let Some(met) = condition(&self.status, "SuccessCriteriaMet").filter(|existing| existing.status == "True") {
            return Some(outcome_of(met, true));
        }
        if let Some(target) = condition(&self.status, "FailureTarget").filter(|existing| existing.status == "True") {
            return Some(outcome_of(target, false));
        }
        if let Some(message) = self.fail_job_message() {
            return Some(failure("PodFailurePolicy", &message));
        }
        if self.failed().saturating_add(self.kept_failures()) > self.backoff_limit() || self.restarts_exceed_limit() {
            return Some(failure("BackoffLimitExceeded", "Job has reached the specified backoff limit"));
        }
        if self.is_past_deadline(plan) {
            return Some(failure("DeadlineExceeded", "Job was active longer than specified deadline"));
        }
        if self.is_indexed() && self.spec.backoff_limit_per_index.is_some() {
            let failed = self.failed_indexes.total();
            if self.spec.max_failed_indexes.is_some_and(|max| failed > max) {
                let message = "Job has exceeded the specified maximal number of failed indexes";
                return Some(failure("MaxFailedIndexesExceeded", message));
            }
            let all = self.spec.completions.unwrap_or_default();
            if failed > 0 && failed + self.succeeded_indexes.total() >= all {
                return Some(failure("FailedIndexes", "Job has failed indexes"));
            }
        }
        let message = self.success_policy_message()?;
        Some(Outcome { success: true, reason: "SuccessPolicy".to_owned(), message })
    }

    fn backoff_limit(&self) -> i32 {
        let default = if self.spec.backoff_limit_per_index.is_some() { i32::MAX } else { 6 };
        self.spec.backoff_limit.unwrap_or(default)
    }

    fn restarts_exceed_limit(&self) -> bool {
        let policy = self.spec.template.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
        if policy != Some("OnFailure") {
            return false;
        }
        let restarts = |pod: &Pod| -> i32 {
            let Some(status) = &pod.status else { return 0 };
            let all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
            all.map(|container| container.restart_count).sum()
        };
        let running = self.pods.iter().filter(|pod| matches!(pod::phase(pod), "Running" | "Pending"));
        let total: i32 = running.map(|pod| restarts(pod)).sum();
        let limit = self.backoff_limit();
        if limit == 0 { total > 0 } else { total >= limit }
    }

    fn is_past_deadline(&self, plan: &mut Plan) -> bool {
        let Some(deadline) = self.spec.active_deadline_seconds.filter(|_| !self.is_suspended()) else { return false };
        let Some(start) = &self.status.start_time else { return false };
        match left(start.0, from_seconds(deadline), self.now) {
            Some(left) => {
                plan.requeue(left + Duration::from_millis(10));
                false
            }
            None => true,
        }
    }

    /// Records the outcome and deletes the active pods.
    fn terminate(&mut self, outcome: &Outcome, plan: &mut Plan) {
        let kind = if outcome.success { "SuccessCriteriaMet" } else { "FailureTarget" };
        self.set_condition(kind, "True", &outcome.reason, &outcome.message);
        plan.join(Plan::independent(self.active.iter().map(|pod| self.delete_pod(pod))));
    }

    /// Sets the pod counts in the status. A deletion counts once it is seen, because it may be refused.
    fn count_pods(&mut self) {
        let count = |pods: usize| i32::try_from(pods).unwrap_or(i32::MAX);
        let ready = self.active.iter().filter(|pod| pod::is_ready(pod)).count();
        let terminating = self.pods.iter().filter(|pod| pod.is_deleting() && !pod::is_finished(pod)).count();
        self.status.active = Some(count(self.active.len())).filter(|&active| active != 0);
        self.status.ready = Some(count(ready));
        self.status.terminating = Some(count(terminating));
    }

    /// Sets the terminal condition once no pod is running and all are counted.
    fn finish(&mut self, plan: &mut Plan) {
        let uncounted = self.status.uncounted_terminated_pods.as_ref();
        let all_counted = uncounted.is_none_or(|pods| {
            pods.succeeded.as_ref().is_none_or(Vec::is_empty) && pods.failed.as_ref().is_none_or(Vec::is_empty)
        });
        let idle = self.active.is_empty() && self.status.terminating == Some(0);
        if !all_counted || !idle || self.deferred != (0, 0) || self.kept_failures() > 0 {
            return;
        }
        if let Some(met) = condition(&self.status, "SuccessCriteriaMet").filter(|pods| pods.status == "True").cloned() {
            let outcome = outcome_of(&met, true);
            self.set_condition("Complete", "True", &outcome.reason, &outcome.message);
            self.status.completion_time = Some(seconds(self.now));
            if self.spec.completions.is_some_and(|completions| self.succeeded() > completions) {
                let message = "Too many succeeded pods running after completion count reached";
                plan.push_independent(Action::event(self.job, EventKind::Warning, "TooManySucceededPods", message));
            }
            plan.push_independent(Action::event(self.job, EventKind::Normal, "Completed", "Job completed"));
        } else if let Some(target) =
            condition(&self.status, "FailureTarget").filter(|pods| pods.status == "True").cloned()
        {
            let outcome = outcome_of(&target, false);
            self.set_condition("Failed", "True", &outcome.reason, &outcome.message);
            plan.push_independent(Action::event(
                self.job,
                EventKind::Warning,
                &outcome.reason,
                outcome.message.clone(),
            ));
        }
    }
}

fn outcome_of(condition: &JobCondition, success: bool) -> Outcome {
    Outcome {
        success,
        reason: condition.reason.clone().unwrap_or_default(),
        message: condition.message.clone().unwrap_or_default(),
    }
}

fn failure(reason: &str, message: &str) -> Outcome {
    Outcome { success: false, reason: reason.to_owned(), message: message.to_owned() }
}
