//! The scheduler's metrics, under upstream's names. Source: `pkg/scheduler/metrics`.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use coracle_monitor::metrics::{Counters, Histograms, exponential_buckets};
use coracle_monitor::text::{Text, label};
use coracle_plan_scheduler::{Failure, Nomination, PendingPods};
use coracle_tasks::locked;

const ATTEMPT_SECONDS: [f64; 15] = exponential_buckets(0.001, 2.0);
const POD_SECONDS: [f64; 20] = exponential_buckets(0.01, 2.0);
const ATTEMPTS: [f64; 5] = exponential_buckets(1.0, 2.0);
const VICTIMS: [f64; 7] = exponential_buckets(1.0, 2.0);
/// Pods with this many attempts or more share a label.
const ATTEMPTS_LABEL_MAX: u32 = 15;

/// One attempt to schedule a pod.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt {
    pub started: Instant,
    /// Counts from 1.
    pub number: u32,
    /// From the start of the pod's first attempt to the start of this one.
    pub waited: Duration,
}

/// What a scheduler has done, over all its terms as the leader.
#[derive(Debug)]
pub(crate) struct Metrics {
    /// By profile and result.
    attempts: Histograms,
    algorithm: Histograms,
    /// By number of attempts.
    pod_seconds: Histograms,
    pod_attempts: Histograms,
    victims: Histograms,
    /// The ResourceClaims for extended resources, by status.
    claims: Counters,
    pending: Mutex<PendingPods>,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            attempts: Histograms::new(&ATTEMPT_SECONDS),
            algorithm: Histograms::new(&ATTEMPT_SECONDS),
            pod_seconds: Histograms::new(&POD_SECONDS),
            pod_attempts: Histograms::new(&ATTEMPTS),
            victims: Histograms::new(&VICTIMS),
            claims: Counters::new(),
            pending: Mutex::default(),
        }
    }
}

impl Metrics {
    /// Records that an attempt has chosen a node, or found none.
    pub fn decided(&self, attempt: Attempt) {
        self.algorithm.took("", attempt.started.elapsed());
    }

    pub fn bound(&self, profile: &str, attempt: Attempt) {
        let elapsed = attempt.started.elapsed();
        self.attempts.took(attempt_labels(profile, "scheduled"), elapsed);
        self.pod_seconds.took(pod_labels(attempt.number), attempt.waited + elapsed);
        self.pod_attempts.observe("", attempt.number.into());
    }

    pub fn binding_failed(&self, profile: &str, attempt: Attempt) {
        self.attempts.took(attempt_labels(profile, "error"), attempt.started.elapsed());
    }

    pub fn failed(&self, failure: &Failure, attempt: Attempt) {
        let result = if failure.reason == "Unschedulable" { "unschedulable" } else { "error" };
        self.attempts.took(attempt_labels(failure.pod.scheduler_name(), result), attempt.started.elapsed());
        if let Nomination::Preempt(preemption) = &failure.nomination {
            let victims = preemption.victims.len() + preemption.requeued.len();
            self.victims.observe("", u32::try_from(victims).unwrap_or(u32::MAX).into());
        }
    }

    pub fn claim_created(&self, is_success: bool) {
        let status = if is_success { "success" } else { "failure" };
        self.claims.add(format!(r#"admin_access="false",owner_api_group="",owner_api_kind="Pod",status="{status}""#));
    }

    pub fn set_pending(&self, pending: PendingPods) {
        *locked(&self.pending) = pending;
    }

    pub fn render(&self, out: &mut Text, profiles: &[&str]) {
        for result in ["error", "scheduled", "unschedulable"] {
            profiles.iter().for_each(|profile| self.attempts.declare(&attempt_labels(profile, result)));
        }
        self.pod_seconds.declare(&pod_labels(1));
        [&self.algorithm, &self.pod_attempts, &self.victims].iter().for_each(|family| family.declare(""));
        self.attempts.render_counts(out, "scheduler_schedule_attempts_total", "Attempts to schedule a pod, by result.");
        for (family, name, help) in [
            (&self.attempts, "scheduler_scheduling_attempt_duration_seconds", "Time of an attempt, with its binding."),
            (&self.algorithm, "scheduler_scheduling_algorithm_duration_seconds", "Time to choose a node."),
            (&self.pod_seconds, "scheduler_pod_scheduling_sli_duration_seconds", "Time from first attempt to binding."),
            (&self.pod_attempts, "scheduler_pod_scheduling_attempts", "Attempts until a pod was bound."),
            (&self.victims, "scheduler_preemption_victims", "Pods that a preemption evicts."),
        ] {
            family.render(out, name, help);
        }
        let help = "Requests to create a ResourceClaim, by status.";
        self.claims.render(out, "dynamic_resource_allocation_resourceclaim_creates_total", help);

        let PendingPods { active, backoff, unschedulable, gated } = *locked(&self.pending);
        let queues = [("active", active), ("backoff", backoff), ("gated", gated), ("unschedulable", unschedulable)];
        for (name, labels) in [("scheduler_pending_pods", ""), ("scheduler_queued_entities", ",type=\"pod\"")] {
            out.family(name, "gauge", "Pods that wait to be scheduled, by queue.");
            for (queue, count) in queues {
                out.sample(name, &format!("queue=\"{queue}\"{labels}"), count);
            }
        }
    }
}

fn attempt_labels(profile: &str, result: &str) -> String {
    format!("profile=\"{}\",result=\"{result}\"", label(profile))
}

fn pod_labels(attempts: u32) -> String {
    let more = if attempts >= ATTEMPTS_LABEL_MAX { "+" } else { "" };
    format!("attempts=\"{}{more}\"", attempts.min(ATTEMPTS_LABEL_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pods_time_includes_its_earlier_attempts() {
        let metrics = Metrics::default();
        let mut out = Text::default();
        metrics.bound("a", Attempt { started: Instant::now(), number: 20, waited: Duration::from_secs(3000) });
        metrics.claim_created(true);
        metrics.set_pending(PendingPods { gated: 2, ..PendingPods::default() });
        metrics.render(&mut out, &["a"]);
        let text = out.finish();
        for line in [
            r#"scheduler_schedule_attempts_total{profile="a",result="scheduled"} 1"#,
            r#"scheduler_schedule_attempts_total{profile="a",result="error"} 0"#,
            r#"scheduler_pod_scheduling_sli_duration_seconds_bucket{attempts="15+",le="2621.44"} 0"#,
            r#"scheduler_pod_scheduling_sli_duration_seconds_count{attempts="15+"} 1"#,
            "scheduler_pod_scheduling_attempts_sum 20",
            r#"scheduler_queued_entities{queue="gated",type="pod"} 2"#,
            r#"dynamic_resource_allocation_resourceclaim_creates_total{admin_access="false",owner_api_group="",owner_api_kind="Pod",status="success"} 1"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
        }
    }
}
