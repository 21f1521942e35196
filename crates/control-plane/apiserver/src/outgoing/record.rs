//! Turns the lasting failures of outgoing calls into problems, for `coracle status`.
//!
//! Whatever holds the configuration of a webhook or an issuer holds its [`CallRecord`] too. So a problem ends with the
//! next call that succeeds, or with that configuration.

use std::sync::Mutex;
use std::time::Duration;

use coracle_problems::{Code, Problem, Source};
use coracle_tasks::locked;
use tokio::time::Instant;

/// So many failures in a row are a warning.
const FAILURES_MIN: u32 = 3;
/// Calls may fail for a moment during a rollout. Only failures that go on for longer can be an error.
const FAILING_TIME_MIN: Duration = Duration::from_secs(10);
/// A server that gets no more calls may have been repaired.
const PROBLEM_LIFETIME: Duration = Duration::from_secs(120);
/// After a longer pause, a failure is the first again. Controllers retry sooner.
const PAUSE_MAX: Duration = Duration::from_secs(20 * 60);

/// The outcomes of the calls to one server.
pub(crate) struct CallRecord {
    /// Without the error.
    problem: Problem,
    failures: Mutex<Option<Failures>>,
    source: Source,
}

struct Failures {
    count: u32,
    first: Instant,
    last: Instant,
    /// Whether one of them has stopped a pod.
    stop_pods: bool,
}

impl CallRecord {
    /// `callee` continues "the calls to", as in "the audit webhook".
    pub(crate) fn new(callee: &str) -> Self {
        let problem = Code::WebhookDown.because(format!("the calls to {callee} fail"));
        let problem = problem.about(callee).with_remedy("repair its server, or correct its configuration");
        Self { problem, failures: Mutex::default(), source: Source::expiring(PROBLEM_LIFETIME) }
    }

    /// Names the object that configures the callee, and whose deletion is a remedy.
    pub(crate) fn configured_by(mut self, object: &str) -> Self {
        let remedy = format!("repair the webhook's server, or run `kubectl delete {object}`");
        self.problem = self.problem.about(object).with_remedy(remedy);
        self
    }

    /// Records a call, with its error if it has failed. `stops_pods` says that no new pod works without such calls.
    pub(crate) fn record(&self, error: Option<&str>, stops_pods: bool) {
        let mut failures = locked(&self.failures);
        let earlier = failures.take();
        let Some(error) = error else {
            if earlier.is_some() {
                self.source.clear();
            }
            return;
        };

        let now = Instant::now();
        let earlier = earlier.filter(|earlier| now - earlier.last < PAUSE_MAX);
        let failures =
            failures.insert(earlier.unwrap_or(Failures { count: 0, first: now, last: now, stop_pods: false }));
        failures.count = failures.count.saturating_add(1);
        failures.last = now;
        failures.stop_pods |= stops_pods;

        let has_lasted = now - failures.first >= FAILING_TIME_MIN;
        let has_repeated = failures.count >= FAILURES_MIN;
        if has_lasted || has_repeated {
            let Problem { cause, subject, remedy, .. } = &self.problem;
            let problem = Code::WebhookDown.because(format!("{cause}: {error}")).about(subject).with_remedy(remedy);
            self.source.set([problem.warning_unless(failures.stop_pods && has_lasted && has_repeated)]);
        }
    }

    /// Records a call that new pods do not depend on, and passes its result on.
    pub(crate) fn observe<T>(&self, result: Result<T, String>) -> Result<T, String> {
        self.record(result.as_ref().err().map(String::as_str), false);
        result
    }
}

#[cfg(test)]
pub(super) mod tests {
    use coracle_problems::{Part, Severity};

    use super::*;

    /// The list is that of the process, which other tests share.
    pub(in crate::outgoing) fn published(subject: &str) -> Option<Severity> {
        let mut all = coracle_problems::current(Part::ControlPlane).into_iter();
        all.find(|problem| problem.subject == subject).map(|problem| problem.severity)
    }

    #[tokio::test(start_paused = true)]
    async fn failures_show_once_they_repeat_and_until_a_call_succeeds() {
        let record = CallRecord::new("a tested server");
        for (pause, error, stops_pods, expected) in [
            (0, Some("a"), true, None),
            (1, Some("a"), true, None),
            (1, Some("a"), true, Some(Severity::Warning)),
            (10, Some("a"), false, Some(Severity::Error)),
            (1, None, true, None),
            (1, Some("a"), true, None),
            (PAUSE_MAX.as_secs(), Some("a"), true, None),
            (60, Some("a"), true, Some(Severity::Warning)),
        ] {
            tokio::time::advance(Duration::from_secs(pause)).await;
            record.record(error, stops_pods);
            assert_eq!(published("a tested server"), expected, "{pause} {error:?}");
        }

        tokio::time::advance(PROBLEM_LIFETIME).await;
        assert_eq!(published("a tested server"), None);
    }
}
