//! The delay before a Job replaces failed pods. Source: `pkg/controller/job/backoff_utils.go`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_backoff::Backoff;
use coracle_plan_core::owner::is_controlled_by;
use coracle_plan_core::pod;
use coracle_plan_core::time::{from_seconds, left, since};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use super::{is_failed, is_tracked};

/// Source: `DefaultJobPodFailureBackOff`, `MaxJobPodFailureBackOff`.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));

/// The failures of a Job's pods since the last success. They are remembered, because an evicted pod is soon gone.
#[derive(Debug, Clone, Default)]
pub struct Failures {
    job_uid: String,
    /// The UIDs of the pods that have been taken into account, for as long as they have the finalizer.
    seen: BTreeSet<String>,
    count: u32,
    /// When the last pod failed, in steady time.
    last: Timestamp,
    steady: Timestamp,
}

impl Failures {
    /// Takes note of the pods that have ended. `steady` is the time on a clock that does not jump.
    pub fn observe(&mut self, job: &Job, pods: &[Arc<Pod>], now: Timestamp, steady: Timestamp) {
        let Some(spec) = &job.spec else { return };
        let is_first = self.job_uid != job.uid();
        if is_first {
            *self = Self { job_uid: job.uid().to_owned(), ..Self::default() };
        }
        self.steady = steady;

        let seen = std::mem::take(&mut self.seen);
        let mut ends = Vec::new();
        for pod in pods.iter().filter(|pod| is_controlled_by(&pod.metadata, job.uid())) {
            let has_succeeded = pod::phase(pod) == "Succeeded";
            if !has_succeeded && !is_failed(spec, pod) {
                continue;
            }
            // After a restart, the pods that were counted before stand for the lost record.
            let is_news = if is_tracked(pod) { !seen.contains(pod.uid()) } else { is_first && !pod.is_deleting() };
            if is_news {
                let ended = if pod::is_finished(pod) { finished_at(pod) } else { None };
                ends.push((ended.unwrap_or(now), has_succeeded));
            }
            if is_tracked(pod) {
                self.seen.insert(pod.uid().to_owned());
            }
        }

        ends.sort();
        for (ended, has_succeeded) in ends {
            self.count = if has_succeeded { 0 } else { self.count.saturating_add(1) };
            self.last = steady.checked_sub(since(ended, now)).unwrap_or(Timestamp::MIN);
        }
    }

    /// Returns how long the next pod must wait.
    pub(super) fn wait(&self) -> Option<Duration> {
        if self.count == 0 {
            return None;
        }
        left(self.last, BACKOFF.delay(self.count), self.steady)
    }
}

/// Returns when the pod ended, as far as that is recorded. Source: `getFinishedTime`.
pub(crate) fn finished_at(pod: &Pod) -> Option<Timestamp> {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let ends: Option<Vec<Timestamp>> =
        containers.map(|item| Some(item.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref()?.0)).collect();
    let unready =
        || Some(pod::condition(pod, "Ready").filter(|ready| ready.status == "False")?.last_transition_time.as_ref()?.0);
    let deleted = || {
        let grace = from_seconds(pod.metadata.deletion_grace_period_seconds.unwrap_or_default());
        pod.metadata.deletion_timestamp.as_ref()?.0.checked_sub(grace).ok()
    };
    let created = || Some(pod.metadata.creation_timestamp.as_ref()?.0);
    ends.into_iter().flatten().max().or_else(unready).or_else(deleted).or_else(created)
}
