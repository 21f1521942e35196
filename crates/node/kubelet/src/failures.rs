//! Rate limit for logging an operation that is retried until it succeeds.

use std::time::{Duration, Instant};

/// Fewer consecutive failures than this are taken to be transient.
const FAILURES_BEFORE_WARNING: u32 = 3;
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// Counts consecutive failures of one operation.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    count: u32,
    warned_at: Option<Instant>,
}

impl Failures {
    /// Records a failure and returns whether to log it as a warning.
    pub(crate) fn record(&mut self, now: Instant) -> bool {
        self.count = self.count.saturating_add(1);
        let is_due = self.warned_at.is_none_or(|at| now.duration_since(at) >= WARNING_INTERVAL);
        let warn = self.count >= FAILURES_BEFORE_WARNING && is_due;
        if warn {
            self.warned_at = Some(now);
        }
        warn
    }

    /// Records a success.
    pub(crate) fn reset(&mut self) {
        self.count = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_persistent_failures_once_per_interval() {
        let (mut failures, start) = (Failures::default(), Instant::now());
        assert_eq!([(); 5].map(|()| failures.record(start)), [false, false, true, false, false]);
        assert!(failures.record(start + WARNING_INTERVAL));
        failures.reset();
        assert!(!failures.record(start + WARNING_INTERVAL * 3));
    }
}
