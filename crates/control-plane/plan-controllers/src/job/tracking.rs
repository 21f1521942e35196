//! Counting each finished pod once.

use coracle_api_types::Object;
use coracle_plan_core::{Action, pod};
use k8s_openapi::api::core::v1::Pod;

use super::indexes::index_of;
use super::{Reconciler, is_tracked, is_true, untrack};

/// Maximum pods recorded per reconcile. Source: `MaxUncountedPods`.
const UNCOUNTED_MAX: usize = 500;

impl Reconciler<'_> {
    /// Updates the status, and returns the finalizer removals to run after it is written.
    pub(super) fn track(&mut self) -> Vec<Action> {
        self.flush_counted();
        let mut finalizers = Vec::new();
        let mut uncounted = self.status.uncounted_terminated_pods.take().unwrap_or_default();
        let contains = |list: &Option<Vec<String>>, uid: &str| list.iter().flatten().any(|item| item == uid);
        let mut deferred = (0, 0);
        for pod in self.pods.iter().filter(|pod| is_tracked(pod)) {
            let is_recorded = contains(&uncounted.succeeded, pod.uid()) || contains(&uncounted.failed, pod.uid());
            let has_succeeded = pod::phase(pod) == "Succeeded";
            let has_failed = (self.is_failed(pod) && !self.is_kept(pod)) || self.is_abandoned(pod);
            // A Job that is being deleted does not wait for the results of its pods.
            if !is_recorded && !has_succeeded && !has_failed && !self.job.is_deleting() {
                continue;
            }
            // Completed indexes are a set, so they cannot be counted twice.
            let counts = if has_succeeded { !self.is_indexed() } else { self.counts_as_failed(pod) } && !is_recorded;
            if finalizers.len() == UNCOUNTED_MAX {
                let total = if has_succeeded { &mut deferred.0 } else { &mut deferred.1 };
                *total += i32::from(counts);
                continue;
            }
            finalizers.push(untrack(pod));
            if counts {
                let list = if has_succeeded { &mut uncounted.succeeded } else { &mut uncounted.failed };
                list.get_or_insert_default().push(pod.uid().to_owned());
            }
        }
        self.deferred = deferred;
        self.status.uncounted_terminated_pods = Some(uncounted);
        if self.is_indexed() {
            let text = |text: String| Some(text).filter(|text| !text.is_empty());
            self.status.succeeded = Some(self.succeeded_indexes.total()).filter(|&total| total != 0);
            self.status.completed_indexes = text(self.succeeded_indexes.text());
            if self.spec.backoff_limit_per_index.is_some() {
                self.status.failed_indexes = Some(self.failed_indexes.text());
            }
        }
        finalizers
    }

    /// Returns whether the pod is terminating after the Job's outcome was decided, so that its result is not awaited.
    pub(super) fn is_abandoned(&self, pod: &Pod) -> bool {
        pod.is_deleting() && (is_true(&self.status, "FailureTarget") || is_true(&self.status, "SuccessCriteriaMet"))
    }

    fn counts_as_failed(&self, pod: &Pod) -> bool {
        // The Job stops its remaining pods itself once it has succeeded.
        if pod.is_deleting() && is_true(&self.status, "SuccessCriteriaMet") {
            return false;
        }
        // The index may be gone, because `completions` was lowered.
        if self.is_indexed() && index_of(pod).is_none_or(|index| index >= self.completions()) {
            return false;
        }
        !self.is_ignored(pod) && (self.is_failed(pod) || is_true(&self.status, "FailureTarget"))
    }

    /// Returns the failures that are not recorded until their pods are replaced. `backoffLimit` counts them at once.
    pub(super) fn kept_failures(&self) -> i32 {
        let recorded =
            self.status.uncounted_terminated_pods.as_ref().and_then(|pods| pods.failed.as_deref()).unwrap_or_default();
        let failed = self.pods.iter().filter(|pod| is_tracked(pod) && self.is_failed(pod) && !self.is_ignored(pod));
        let kept = failed.filter(|pod| self.is_kept(pod) && !recorded.iter().any(|uid| uid == pod.uid()));
        i32::try_from(kept.count()).unwrap_or(i32::MAX)
    }

    /// Moves pods whose finalizer is gone into the totals.
    fn flush_counted(&mut self) {
        let Some(uncounted) = &mut self.status.uncounted_terminated_pods else { return };
        let pods = &self.pods;
        let tracked = |uid: &String| pods.iter().any(|pod| pod.uid() == uid && is_tracked(pod));
        let drain = |list: &mut Option<Vec<String>>| {
            let Some(uids) = list else { return 0 };
            let before = uids.len();
            uids.retain(|uid| tracked(uid));
            let drained = before - uids.len();
            if uids.is_empty() {
                *list = None;
            }
            i32::try_from(drained).unwrap_or(i32::MAX)
        };
        let succeeded = drain(&mut uncounted.succeeded);
        let failed = drain(&mut uncounted.failed);
        let add = |total: &mut Option<i32>, more: i32| {
            if more > 0 {
                *total = Some(total.unwrap_or_default() + more);
            }
        };
        add(&mut self.status.succeeded, succeeded);
        add(&mut self.status.failed, failed);
    }

    /// With `backoffLimitPerIndex`, the latest failed pod of an index holds its failure count and is kept until it is
    /// replaced.
    fn is_kept(&self, pod: &Pod) -> bool {
        index_of(pod).and_then(|index| self.to_replace.get(&index)).is_some_and(|kept| kept.uid() == pod.uid())
    }
}
