//! Decides when a pod must stop, when it has ended, and what of it may then be released.
//!
//! A pod has ended only when the runtime has confirmed that its processes have. Until then it keeps its volumes, devices and
//! name, and reports no terminal phase, on which a controller would start a second writer of the same data.

use std::time::{Duration, Instant};

use coracle_api_types::Object as _;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use crate::eviction::EVICTED;
use crate::{Ended, MINIMUM_GRACE_SECONDS, RuntimePod, View, is_sidecar, is_terminal, plan};

/// The delay after the first failure to stop a pod. It doubles with each further one.
const RETRY_DELAY_FIRST: Duration = Duration::from_secs(1);
/// Source: kubelet `backOffPeriod`.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// No stop is overdue earlier than this after it began. Source: kubelet `killPodNow`.
const OVERDUE_AFTER_MIN: Duration = Duration::from_secs(10);

/// What the kubelet does next about the end of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Keeps the pod running.
    Run,
    /// Stops its containers and sandboxes, and passes the outcome to [`Termination::record_stop`].
    Stop,
    /// Waits before the next attempt to stop it.
    RetryAt(Instant),
    /// Removes its containers, logs and `emptyDir` volumes, and calls [`Termination::record_disk_freed`].
    FreeDisk,
    /// Removes all that is left of it, and then its object.
    Remove,
    /// Keeps its status and logs until it is deleted.
    Keep,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Active,
    /// An attempt to stop it has failed.
    Stuck { delay: Duration, retry_at: Instant },
    /// No process is left; files may remain.
    Stopped,
    /// It failed admission and never ran.
    Rejected,
}

/// How far the termination of one pod has come.
#[derive(Debug, Clone, Default)]
pub struct Termination {
    stage: Stage,
    cause: Option<Ended>,
    is_gone: bool,
    /// It is gone because of a restore, and not because a user has forced its deletion.
    is_dropped: bool,
    is_disk_freed: bool,
}

impl Termination {
    /// Resumes the eviction, preemption or shutdown that a status reports as unfinished.
    #[must_use]
    pub fn restore(status: &PodStatus) -> Self {
        Self { cause: Ended::reported_in(status), ..Self::default() }
    }

    /// Returns the state of a pod that failed admission.
    #[must_use]
    pub fn rejected(cause: Ended) -> Self {
        Self { stage: Stage::Rejected, cause: Some(cause), ..Self::default() }
    }

    /// Returns the next step. `status` is the latest computed one, and `needs_disk` a request of the eviction manager.
    #[must_use]
    pub fn next(&self, pod: &Pod, status: &PodStatus, needs_disk: bool, now: Instant) -> Step {
        let is_evicted = status.reason.as_deref() == Some(EVICTED);
        match self.stage {
            Stage::Active if !self.is_requested(pod) && !is_terminal(status) => Step::Run,
            Stage::Stuck { retry_at, .. } if now < retry_at => Step::RetryAt(retry_at),
            Stage::Active | Stage::Stuck { .. } => Step::Stop,
            _ if needs_disk || (is_evicted && !self.is_disk_freed) => Step::FreeDisk,
            _ if self.is_gone || pod.is_deleting() => Step::Remove,
            _ => Step::Keep,
        }
    }

    /// Asks for the end of the pod, as an eviction does. Returns whether `cause` is now its cause; a later one can only
    /// shorten the grace period.
    pub fn request(&mut self, cause: &Ended) -> bool {
        if self.has_ended() {
            return false;
        }
        if let Some(first) = &mut self.cause {
            first.grace_seconds = first.grace_seconds.into_iter().chain(cause.grace_seconds).min();
            return false;
        }
        self.cause = Some(cause.clone());
        true
    }

    /// Records that the pod is no longer in the API, or that its manifest was removed.
    pub fn record_gone(&mut self) {
        self.is_gone = true;
        self.is_dropped = false;
    }

    /// Records that a restore has removed the pod from the API. It keeps its grace period, until [`Self::record_gone`].
    pub fn record_dropped(&mut self) {
        self.is_gone = true;
        self.is_dropped = true;
    }

    /// Records an attempt to stop the pod: whether the runtime stopped every sandbox, and what it has reported since.
    pub fn record_stop(&mut self, has_succeeded: bool, runtime: &RuntimePod, now: Instant) {
        let delay = match self.stage {
            Stage::Stuck { delay, .. } => (delay * 2).min(RETRY_DELAY_MAX),
            _ => RETRY_DELAY_FIRST,
        };
        let has_ended = has_succeeded && !runtime.has_running();
        self.stage = if has_ended { Stage::Stopped } else { Stage::Stuck { delay, retry_at: now + delay } };
    }

    /// Records the end of [`Step::FreeDisk`].
    pub fn record_disk_freed(&mut self) {
        self.is_disk_freed = true;
    }

    /// Returns whether the pod must stop even though its containers would go on.
    #[must_use]
    pub fn is_requested(&self, pod: &Pod) -> bool {
        self.is_gone || pod.is_deleting() || self.cause.is_some()
    }

    /// Returns whether the pod has no process and will get none.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self.stage, Stage::Stopped | Stage::Rejected)
    }

    /// Returns whether the pod failed admission.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.stage == Stage::Rejected
    }

    /// See [`Self::record_gone`].
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.is_gone
    }

    /// Returns why the kubelet ends the pod, if it does so on its own.
    #[must_use]
    pub fn cause(&self) -> Option<&Ended> {
        self.cause.as_ref()
    }

    /// Returns the grace period in seconds of a stop that begins now. A stop that has begun has at most that left.
    /// As upstream, the preStop hooks get at least a second.
    #[must_use]
    pub fn grace_seconds(&self, pod: &Pod) -> i64 {
        if self.is_forced(pod) { MINIMUM_GRACE_SECONDS } else { grace_of(pod, self.cause_grace_seconds()).max(1) }
    }

    /// Returns how long after its beginning a stop is overdue, if the kubelet ends the pod on its own.
    #[must_use]
    pub fn overdue_after(&self, pod: &Pod) -> Option<Duration> {
        let seconds = u32::try_from(self.grace_seconds(pod).max(0)).unwrap_or(u32::MAX);
        self.cause.as_ref().map(|_| (Duration::from_secs(seconds.into()) * 3 / 2).max(OVERDUE_AFTER_MIN))
    }

    fn cause_grace_seconds(&self) -> Option<i64> {
        self.cause.as_ref().and_then(|cause| cause.grace_seconds)
    }

    /// A pod that leaves the API before its containers have stopped was force-deleted.
    fn is_forced(&self, pod: &Pod) -> bool {
        let is_deleted = self.is_gone && !self.is_dropped;
        (is_deleted || pod.metadata.deletion_grace_period_seconds == Some(0)) && !crate::admission::is_static(pod)
    }

    /// Returns what the API may learn of a computed status. A terminal phase waits until the pod has ended. If that takes
    /// more than one attempt, the rest of the status goes ahead. Source: kubelet `mergePodStatus`.
    #[must_use]
    pub fn reportable(&self, pod: &Pod, status: &PodStatus) -> Option<PodStatus> {
        match self.stage {
            Stage::Active if is_terminal(status) => None,
            Stage::Stuck { .. } if is_terminal(status) => {
                let PodStatus { phase, reason, message, .. } = pod.status.clone().unwrap_or_default();
                Some(PodStatus { phase, reason, message, ..status.clone() })
            }
            _ => Some(status.clone()),
        }
    }
}

/// Returns a pod's grace period in seconds. `evicted` is the eviction's grace period, which also shortens that of a pod
/// being deleted. Source: kubelet `calculateEffectiveGracePeriod`.
#[must_use]
pub fn grace_of(pod: &Pod, evicted: Option<i64>) -> i64 {
    let spec = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    let given = pod.metadata.deletion_grace_period_seconds.into_iter().chain(evicted).min();
    given.or(spec).unwrap_or(30)
}

/// Returns why a pod must end if it was still active at its `deadline`, which has passed. `status` is the latest
/// computed one. Source: `PodSpec.activeDeadlineSeconds`.
#[must_use]
pub fn deadline_cause(view: &View<'_>, status: &PodStatus, deadline: Instant) -> Option<Ended> {
    // The kubelet may have been stopped when the last container exited, or may still wait for the sidecars.
    let mut workers = view.init_containers().iter().filter(|it| !is_sidecar(it)).chain(view.containers());
    let is_in_time = workers.all(|container| {
        let latest = view.runtime.latest(&container.name);
        latest.is_none_or(|run| view.records.run(run).exited.is_some_and(|exit| exit < deadline))
    });
    if view.is_deleting() || is_terminal(status) || (is_in_time && plan(view).finishes_pod()) {
        return None;
    }

    let message = "Pod was active on the node longer than the specified deadline".to_owned();
    Some(Ended { reason: "DeadlineExceeded".to_owned(), message, ..Ended::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_phase(phase: &str) -> PodStatus {
        PodStatus { phase: Some(phase.to_owned()), ..PodStatus::default() }
    }

    #[test]
    fn nothing_is_released_until_a_stop_succeeds() {
        let pod = Pod::default();
        let status = in_phase("Running");
        let mut now = Instant::now();
        let mut termination = Termination::default();
        assert_eq!(termination.next(&pod, &status, true, now), Step::Run);

        termination.record_gone();
        for seconds in [1, 2, 4, 8, 10, 10] {
            assert_eq!(termination.next(&pod, &status, true, now), Step::Stop);
            termination.record_stop(false, &RuntimePod::default(), now);
            let retry_at = now + Duration::from_secs(seconds);
            assert_eq!(termination.next(&pod, &status, true, now), Step::RetryAt(retry_at));
            now = retry_at;
        }

        termination.record_stop(true, &RuntimePod::default(), now);
        assert_eq!(
            [true, false].map(|disk| termination.next(&pod, &status, disk, now)),
            [Step::FreeDisk, Step::Remove]
        );
    }

    #[test]
    fn a_terminal_phase_waits_for_the_end_of_the_pod() {
        let pod = Pod { status: Some(in_phase("Running")), ..Pod::default() };
        let mut termination = Termination::default();
        assert_eq!(termination.reportable(&pod, &in_phase("Failed")), None);

        for (has_succeeded, phase) in [(false, "Running"), (true, "Failed")] {
            termination.record_stop(has_succeeded, &RuntimePod::default(), Instant::now());
            assert_eq!(termination.reportable(&pod, &in_phase("Failed")), Some(in_phase(phase)));
        }
    }

    #[test]
    fn a_forced_deletion_ends_the_grace_period_and_a_restore_does_not() {
        let mut pod = Pod::default();
        let mut termination = Termination::default();
        pod.metadata.deletion_grace_period_seconds = Some(0);
        assert_eq!(termination.grace_seconds(&pod), 2);

        pod.metadata.deletion_grace_period_seconds = Some(9000);
        termination.record_dropped();
        assert_eq!(termination.grace_seconds(&pod), 9000);

        termination.record_gone();
        assert_eq!(termination.grace_seconds(&pod), 2);
    }

    #[test]
    fn evictions_only_shorten_the_grace_period() {
        let mut pod = Pod::default();
        let mut termination = Termination::default();
        assert_eq!(termination.grace_seconds(&pod), 30);
        pod.metadata.deletion_grace_period_seconds = Some(9000);
        assert_eq!(termination.grace_seconds(&pod), 9000);

        for (seconds, is_first, expected) in [(60, true, 60), (90, false, 60), (1, false, 1), (0, false, 1)] {
            assert_eq!(termination.request(&Ended { grace_seconds: Some(seconds), ..Ended::default() }), is_first);
            assert_eq!(termination.grace_seconds(&pod), expected);
            assert_eq!(
                termination.overdue_after(&pod).map(|time| time.as_secs()),
                Some(if expected == 1 { 10 } else { 90 })
            );
        }
    }
}
