//! Retry delays and rate-limited logging for informers.

use std::time::Duration;

use coracle_backoff::{Backoff, Delays};
use coracle_tasks::Warning;

use crate::Error;

/// Before jitter, which adds up to as much again.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// Shorter outages, such as a restart of the server, are logged only at the debug level.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// An unreachable server fails all informers of the process at once, so they share one rate limit.
static UNREACHABLE: Warning = Warning::new();

/// Adds a random fraction, up to `factor`, to a delay, so that clients do not retry in step.
#[must_use]
pub fn jitter(delay: Duration, factor: f64) -> Duration {
    delay.mul_f64(1.0 + rand::random::<f64>() * factor)
}

/// How long a resource may be missing without a warning. The watch of a deleted CRD fails until its owner has run
/// discovery again.
const NOT_SERVED_QUIET_PERIOD: Duration = Duration::from_secs(60);

/// The consecutive failures of one loop that lists and watches.
pub struct WatchFailures {
    delays: Delays,
    warning: Warning,
    not_served: Warning,
    has_warned: bool,
}

impl Default for WatchFailures {
    fn default() -> Self {
        Self {
            delays: BACKOFF.delays(),
            warning: Warning::after(QUIET_PERIOD),
            not_served: Warning::after(NOT_SERVED_QUIET_PERIOD),
            has_warned: false,
        }
    }
}

impl WatchFailures {
    /// Logs a failure and returns the delay before the next attempt.
    pub fn failed(&mut self, kind: &str, error: &Error) -> Duration {
        if self.should_warn(error) {
            self.has_warned = true;
            tracing::warn!(kind, error = %error.with_causes(), "failed to list and watch; retrying");
        } else if !error.is_expired() && !error.is_not_found() {
            tracing::debug!(repeated = true, kind, error = %error.with_causes(), "failed to list and watch; retrying");
        } else {
            tracing::debug!(kind, %error, "failed to list and watch");
        }
        jitter(self.delays.failed(), 1.0)
    }

    /// Records that the watch works, and logs that if its failure was a warning.
    pub fn succeeded(&mut self, kind: &str) {
        if std::mem::take(self).has_warned {
            tracing::info!(kind, "list and watch recovered");
        }
    }

    fn should_warn(&self, error: &Error) -> bool {
        if error.is_not_found() {
            return self.not_served.failed();
        }
        !error.is_expired() && self.warning.failed() && (!matches!(error, Error::Transport(_)) || UNREACHABLE.failed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_with_jitter_up_to_a_limit() {
        let mut failures = WatchFailures::default();
        let error = Error::Config("failed".into());
        let delays: Vec<Duration> = (0..30).map(|_| failures.failed("Pod", &error)).collect();
        assert!(delays[0] <= 2 * BACKOFF.first);
        assert!(delays[10..].iter().all(|delay| (BACKOFF.max..=2 * BACKOFF.max).contains(delay)), "{delays:?}");
        assert!(delays[10..].iter().any(|delay| *delay != delays[10]), "{delays:?}");
        failures.succeeded("Pod");
        assert!(failures.failed("Pod", &error) <= 2 * BACKOFF.first);
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_failures_are_logged_at_intervals() {
        assert_eq!(seconds_of_warnings(Error::Config("failed".into())).await, [2, 32, 62]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_crd_is_no_reason_for_a_warning_at_first() {
        assert_eq!(seconds_of_warnings(Error::Api(Box::new(coracle_api_meta::Status::no_such_path()))).await, [60]);
    }

    async fn seconds_of_warnings(error: Error) -> Vec<u32> {
        let failures = WatchFailures::default();
        let mut warned = Vec::new();
        for second in 0..70 {
            warned.extend(failures.should_warn(&error).then_some(second));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        warned
    }
}
