//! Retry delays and rate-limited logging for informers.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::Error;

pub(crate) const DELAY_FIRST: Duration = Duration::from_millis(50);
/// Before jitter, which adds up to as much again.
const DELAY_MAX: Duration = Duration::from_secs(5);
/// Shorter outages, such as a restart of the server, are logged only at the debug level.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// An unreachable server fails all informers of the process at once, so they share one rate limit.
static UNREACHABLE_WARNED: Mutex<Option<Instant>> = Mutex::new(None);

/// Adds a random fraction, up to `factor`, to a delay, so that clients do not retry in step.
#[must_use]
pub fn jitter(delay: Duration, factor: f64) -> Duration {
    delay.mul_f64(1.0 + rand::random::<f64>() * factor)
}

/// The consecutive failures of one informer.
#[derive(Default)]
pub(crate) struct Backoff {
    delay: Duration,
    failing_since: Option<Instant>,
    warned: Option<Instant>,
}

impl Backoff {
    /// Logs a failure and returns the delay before the next attempt.
    pub(crate) fn failed(&mut self, kind: &str, error: &Error) -> Duration {
        if self.should_warn(error, Instant::now()) {
            tracing::warn!(kind, error = %error.with_causes(), "failed to list and watch; retrying");
        } else {
            tracing::debug!(kind, %error, "failed to list and watch");
        }
        self.delay = (self.delay * 2).clamp(DELAY_FIRST, DELAY_MAX);
        jitter(self.delay, 1.0)
    }

    pub(crate) fn succeeded(&mut self, kind: &str) {
        if std::mem::take(self).warned.is_some() {
            tracing::info!(kind, "list and watch recovered");
        }
    }

    fn should_warn(&mut self, error: &Error, now: Instant) -> bool {
        if error.is_expired() || now - *self.failing_since.get_or_insert(now) < QUIET_PERIOD {
            return false;
        }
        let mut shared = UNREACHABLE_WARNED.lock().unwrap_or_else(PoisonError::into_inner);
        let last = if matches!(error, Error::Transport(_)) { &mut *shared } else { &mut self.warned };
        if last.is_some_and(|last| now - last < WARNING_INTERVAL) {
            return false;
        }
        *last = Some(now);
        self.warned = Some(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_with_jitter_up_to_a_limit() {
        let (mut backoff, error) = (Backoff::default(), Error::Config("failed".into()));
        let delays: Vec<Duration> = (0..30).map(|_| backoff.failed("Pod", &error)).collect();
        assert!(delays[0] <= 2 * DELAY_FIRST);
        assert!(delays[10..].iter().all(|delay| (DELAY_MAX..=2 * DELAY_MAX).contains(delay)), "{delays:?}");
        assert!(delays[10..].iter().any(|delay| *delay != delays[10]), "{delays:?}");
        backoff.succeeded("Pod");
        assert!(backoff.failed("Pod", &error) <= 2 * DELAY_FIRST);
    }

    #[test]
    fn lasting_failures_are_logged_at_intervals() {
        let (mut backoff, error, start) = (Backoff::default(), Error::Config("failed".into()), Instant::now());
        let warned = (0..70).filter(|second| backoff.should_warn(&error, start + Duration::from_secs(*second)));
        assert_eq!(warned.collect::<Vec<_>>(), [2, 32, 62]);
    }
}
