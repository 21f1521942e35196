//! Applies success and failure thresholds to probe results.

use k8s_openapi::api::core::v1::Probe;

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

    /// Returns the result that is assumed until a container's first probe.
    #[must_use]
    pub fn initially(self) -> Option<bool> {
        match self {
            Self::Startup => None,
            Self::Liveness => Some(true),
            Self::Readiness => Some(false),
        }
    }
}

/// The effect of one probe result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeVerdict {
    /// The threshold has not been reached.
    Unchanged,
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
    last: Option<bool>,
    run: i32,
}

impl ProbeRun {
    /// Records one result. A startup probe stops at its first threshold, and a liveness probe when it fails. Source:
    /// `Probe.failureThreshold` and `successThreshold`.
    pub fn record(&mut self, kind: ProbeKind, probe: &Probe, success: bool) -> ProbeVerdict {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_count_consecutive_results() {
        let probe = Probe { failure_threshold: Some(2), success_threshold: Some(2), ..Probe::default() };
        let mut run = ProbeRun::default();
        let results = [true, true, false, true, false, false];
        let verdicts = results.map(|result| match run.record(ProbeKind::Readiness, &probe, result) {
            ProbeVerdict::Unchanged => '.',
            ProbeVerdict::Set { success: true, .. } => '+',
            ProbeVerdict::Set { success: false, .. } => '-',
        });
        assert_eq!(verdicts.iter().collect::<String>(), ".+...-");
        let once = Probe { failure_threshold: Some(1), ..Probe::default() };
        let verdict = ProbeRun::default().record(ProbeKind::Liveness, &once, false);
        assert_eq!(verdict, ProbeVerdict::Set { success: false, hold: true });
    }
}
