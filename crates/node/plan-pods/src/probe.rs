//! Decides which probes run, and applies success and failure thresholds to their results.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Container, Probe};

use crate::{View, is_sidecar};

/// The wait after a first readiness probe that has failed. It is the shortest period that a probe can have.
const FIRST_RETRY: Duration = Duration::from_secs(1);

/// The pause before an early attempt is this fraction of the container's age, so a server waits at most that share longer.
const EARLY_PAUSE_DIVISOR: u32 = 15;
const EARLY_PAUSE_MIN: Duration = Duration::from_millis(50);

/// A probe that must be running.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct DueProbe<'a> {
    /// The container in the pod's spec.
    pub container: &'a Container,
    /// The ID of its current run.
    pub id: &'a str,
    /// Which of its probes this is.
    pub kind: ProbeKind,
    /// The probe in the pod's spec.
    pub probe: &'a Probe,
    /// When the run started, from which the initial delay counts.
    pub started_at: Instant,
}

/// Returns the probes that must be running. A pod that `is_ending` keeps only its readiness probes.
#[must_use]
pub fn due_probes<'a>(view: &View<'a>, is_ending: bool) -> Vec<DueProbe<'a>> {
    let sidecars = view.init_containers().iter().filter(|container| is_sidecar(container));
    let mut due = Vec::new();
    for container in sidecars.chain(view.containers()) {
        let Some(status) = view.runtime.running(&container.name) else { continue };
        let run = view.records.run(status);
        let has_started = run.has_started(container);
        let started_at = run.started.unwrap_or(view.instant);

        for (kind, probe, is_due) in [
            (ProbeKind::Startup, &container.startup_probe, !has_started && !is_ending),
            (ProbeKind::Liveness, &container.liveness_probe, has_started && !is_ending),
            (ProbeKind::Readiness, &container.readiness_probe, has_started),
        ] {
            let probe = probe.as_ref().filter(|_| is_due);
            due.extend(probe.map(|probe| DueProbe { container, id: &status.id, kind, probe, started_at }));
        }
    }
    due
}

/// The type of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProbeKind {
    /// Holds back the other probes until it succeeds. The container is killed if it fails.
    Startup,
    /// The container is killed if it fails.
    Liveness,
    /// Decides whether the container is ready.
    Readiness,
}

impl ProbeKind {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::Startup, Self::Liveness, Self::Readiness];

    /// Returns the name used in events, as in `Liveness probe failed: ...`.
    #[must_use]
    pub fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }
}

/// The effect of one probe result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeVerdict {
    /// The threshold has not been reached.
    Unchanged,
    /// The result does not count, and the next probe follows after this time instead of a period.
    Retry(Duration),
    /// The result becomes `success`. If `hold` is set, this probe stops for the container.
    Set {
        /// The probe's new result.
        success: bool,
        /// Whether the probe is finished with this container.
        hold: bool,
    },
}

/// Counts consecutive equal results.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProbeRun {
    has_probed: bool,
    last: Option<bool>,
    run: i32,
}

impl ProbeRun {
    /// Records one result. A startup probe stops at its first threshold, and a liveness probe when it fails. Source:
    /// `Probe.failureThreshold` and `successThreshold`.
    pub fn record(&mut self, kind: ProbeKind, probe: &Probe, success: bool) -> ProbeVerdict {
        // The first probe follows the container's start at once, often before its server listens.
        let is_first = !std::mem::replace(&mut self.has_probed, true);
        if is_first && kind == ProbeKind::Readiness && !success {
            return ProbeVerdict::Retry(FIRST_RETRY);
        }

        if self.last == Some(success) {
            self.run = self.run.saturating_add(1);
        } else {
            self.last = Some(success);
            self.run = 1;
        }
        let threshold =
            if success { probe.success_threshold.unwrap_or(1) } else { probe.failure_threshold.unwrap_or(3) };
        if self.run < threshold {
            return ProbeVerdict::Unchanged;
        }
        let hold = kind == ProbeKind::Startup || (kind == ProbeKind::Liveness && !success);
        ProbeVerdict::Set { success, hold }
    }
}

/// The result of one attempt at a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// The probe has passed.
    Success,
    /// The probe has failed, and the application may have seen it.
    Failure,
    /// The connection was rejected at once, so the application has seen nothing.
    Refused,
}

/// Decides when to try a probe between its regular runs, so that a container is ready as soon as its server listens.
///
/// An early attempt that fails is ignored, and the regular runs keep their times. So no probe fails sooner than upstream's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EarlyAttempts {
    has_passed: bool,
    is_refused: bool,
}

impl EarlyAttempts {
    /// Records the result of a regular or an early attempt. `None` says that the probe could not be run.
    pub fn record(&mut self, result: Option<ProbeResult>) {
        self.has_passed |= result == Some(ProbeResult::Success);
        self.is_refused = result == Some(ProbeResult::Refused);
    }

    /// Returns the pause before the next early attempt, if there is to be one. The container has run for `age`.
    #[must_use]
    pub fn pause(self, kind: ProbeKind, age: Duration) -> Option<Duration> {
        let is_waiting = self.is_refused && !self.has_passed && kind != ProbeKind::Liveness;
        is_waiting.then(|| (age / EARLY_PAUSE_DIVISOR).max(EARLY_PAUSE_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_that_has_never_passed_and_refuses_is_tried_early() {
        use ProbeResult::{Failure, Refused, Success};
        let tries = |kind, results: &[ProbeResult]| {
            let mut early = EarlyAttempts::default();
            results.iter().for_each(|result| early.record(Some(*result)));
            early.pause(kind, Duration::ZERO).is_some()
        };
        assert_eq!(ProbeKind::ALL.map(|kind| tries(kind, &[Refused])), [true, false, true]);
        assert!(tries(ProbeKind::Readiness, &[Failure, Refused]));
        for results in [&[][..], &[Refused, Failure], &[Refused, Success], &[Success, Refused]] {
            assert!(!tries(ProbeKind::Readiness, results), "{results:?}");
        }
    }

    #[test]
    fn a_server_that_never_listens_costs_about_a_hundred_attempts() {
        let mut early = EarlyAttempts::default();
        early.record(Some(ProbeResult::Refused));

        // From a pause of one period on, the regular run always comes first.
        let pause = |age: &Duration| early.pause(ProbeKind::Readiness, *age).filter(|pause| pause.as_secs() < 10);
        let ages = Vec::from_iter(std::iter::successors(Some(Duration::ZERO), |age| Some(*age + pause(age)?)));
        assert_eq!((ages.len(), ages.last().map(Duration::as_secs)), (99, Some(159)));
        assert!(ages.windows(2).all(|pair| pair[1] - pair[0] <= (pair[0] / 10).max(Duration::from_millis(100))));
    }

    #[test]
    fn thresholds_count_consecutive_results() {
        let probe = Probe { failure_threshold: Some(2), success_threshold: Some(2), ..Probe::default() };
        let mut run = ProbeRun::default();
        let results = [true, true, false, true, false, false];
        let verdicts = results.map(|result| match run.record(ProbeKind::Readiness, &probe, result) {
            ProbeVerdict::Unchanged => '.',
            ProbeVerdict::Retry(_) => 'r',
            ProbeVerdict::Set { success: true, .. } => '+',
            ProbeVerdict::Set { success: false, .. } => '-',
        });
        assert_eq!(verdicts.iter().collect::<String>(), ".+...-");
        let once = Probe { failure_threshold: Some(1), ..Probe::default() };
        let verdict = ProbeRun::default().record(ProbeKind::Liveness, &once, false);
        assert_eq!(verdict, ProbeVerdict::Set { success: false, hold: true });
    }

    #[test]
    fn only_a_first_readiness_failure_is_retried_early_and_it_does_not_count() {
        let probe = Probe { failure_threshold: Some(2), ..Probe::default() };
        let mut run = ProbeRun::default();
        let verdicts = [false; 3].map(|result| run.record(ProbeKind::Readiness, &probe, result));
        let unready = ProbeVerdict::Set { success: false, hold: false };
        assert_eq!(verdicts, [ProbeVerdict::Retry(FIRST_RETRY), ProbeVerdict::Unchanged, unready]);

        for kind in [ProbeKind::Startup, ProbeKind::Liveness] {
            assert_eq!(ProbeRun::default().record(kind, &probe, false), ProbeVerdict::Unchanged);
        }
    }
}
