//! Remembers the webhooks whose calls keep failing, for `coracle status`.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use coracle_tasks::locked;

/// Calls may fail for a moment during a rollout.
const FAILING_TIME_MIN: Duration = Duration::from_secs(10);
/// Longer than a controller waits between two attempts.
const FAILURE_LIFETIME: Duration = Duration::from_secs(20 * 60);
const WEBHOOKS_MAX: usize = 256;
const ERROR_CHARS_MAX: usize = 500;

/// By the name of the webhook. A call that gets a valid response removes the entry.
#[derive(Default)]
pub(super) struct CallFailures(Mutex<HashMap<String, Failing>>);

#[derive(Clone)]
pub(super) struct Failing {
    since: Instant,
    pub last: Instant,
    pub error: String,
    /// Whether the latest call was about a pod, or about the EndpointSlice that lists it.
    pub is_about_pod: bool,
}

impl CallFailures {
    /// Records a call, with its error if it has failed.
    pub fn record(&self, webhook: &str, is_about_pod: bool, error: Option<&str>, now: Instant) {
        let mut all = locked(&self.0);
        let earlier = all.remove(webhook);
        let Some(error) = error else { return };

        all.retain(|_, failing| now.saturating_duration_since(failing.last) < FAILURE_LIFETIME);
        if all.len() < WEBHOOKS_MAX {
            let since = earlier.map_or(now, |failing| failing.since);
            let error = format!("{error:.ERROR_CHARS_MAX$}");
            all.insert(webhook.to_owned(), Failing { since, last: now, error, is_about_pod });
        }
    }

    /// Returns the latest failure of a webhook whose calls have all failed for a while.
    pub fn lasting(&self, webhook: &str) -> Option<Failing> {
        locked(&self.0).get(webhook).filter(|failing| failing.last - failing.since >= FAILING_TIME_MIN).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_count_once_they_last_and_until_a_call_succeeds() {
        let failures = CallFailures::default();
        let start = Instant::now();
        for (seconds, error, is_lasting) in
            [(0, Some("a"), false), (10, Some("b"), true), (11, None, false), (30, Some("c"), false)]
        {
            failures.record("policy", true, error, start + Duration::from_secs(seconds));
            assert_eq!(failures.lasting("policy").is_some(), is_lasting, "{seconds}");
        }
    }
}
