//! Graceful termination of the pod when the shim receives SIGTERM, which happens when the host shuts down.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::events::Shim;

/// Keeps deadlines representable for any `terminationGracePeriodSeconds`.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A termination in progress: when each container that has not been killed yet will be.
pub(super) struct Termination(BTreeMap<String, Instant>);

impl Shim {
    /// Sends every container its stop signal. A repeated SIGTERM changes nothing.
    pub(super) fn begin_termination(&mut self) {
        if self.termination.is_some() {
            return;
        }
        let mut deadlines = BTreeMap::new();
        for (id, container) in &self.containers {
            self.kill(id, container.stop.signal, false).ok();
            let grace_period = Duration::from_secs(container.stop.grace_seconds).min(GRACE_PERIOD_MAX);
            deadlines.insert(id.clone(), Instant::now() + grace_period);
        }
        self.termination = Some(Termination(deadlines));
    }

    /// Returns the time until the next grace period ends.
    pub(super) fn next_termination_deadline(&self) -> Option<Duration> {
        let deadline = self.termination.as_ref()?.0.values().min()?;
        Some(deadline.saturating_duration_since(Instant::now()))
    }

    /// Kills containers whose grace period is over, and ends the shim once none is running.
    pub(super) fn advance_termination(&mut self) {
        let Some(Termination(deadlines)) = &mut self.termination else { return };
        let now = Instant::now();
        let overdue = deadlines.extract_if(.., |_, deadline| *deadline <= now).collect::<Vec<_>>();
        for (id, _) in overdue {
            self.kill(&id, libc::SIGKILL, true).ok();
        }
        if !self.containers.keys().any(|id| self.is_running(id)) {
            self.exiting = true;
        }
    }
}
