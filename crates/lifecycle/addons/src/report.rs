//! Publishes what a control plane cannot write, and keeps the list of the built-in objects.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_plan_addons::Plan;
use coracle_problems::{Code, Part, Source};
use coracle_tasks::locked;
use serde::Serialize;

/// Of the reconciler's problems, and of the refusals of other components.
const PROBLEMS_MAX: usize = 20;
/// Longer than a component's delay between retries plus the longest timeout of a webhook.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(60);

/// The state of the built-in objects, as one control plane sees it.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The objects that should exist, as `KIND NAME` or `KIND NAMESPACE/NAME`.
    pub objects: Vec<String>,
    /// The writes that fail, one sentence each.
    pub problems: Vec<String>,
    /// Configuration that has no effect, one sentence each.
    pub warnings: Vec<String>,
}

/// Collects the [`Report`] of this process. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Reporter(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    objects: Vec<String>,
    serves_dns: bool,
    logged_warnings: Vec<String>,
    warnings: Source,
    own_writes: Source,
    /// The last refusal of each write of another component, with its time.
    refusals: BTreeMap<String, (Instant, Source)>,
}

impl Reporter {
    /// Returns the current report.
    #[must_use]
    pub fn report(&self) -> Report {
        let all = coracle_problems::current(Part::ControlPlane);
        let causes =
            |code| all.iter().filter(|problem| problem.is(code)).map(|problem| problem.cause.clone()).collect();
        let problems = causes(Code::WriteRefused);
        let warnings = causes(Code::ConfigIgnored);
        Report { objects: locked(&self.0).objects.clone(), problems, warnings }
    }

    /// Records how another component's attempt to write `what` has ended. A refusal is reported until an attempt
    /// succeeds, or the attempts stop.
    pub fn note_write(&self, what: &str, refusal: Option<&str>, now: Instant) {
        let mut state = locked(&self.0);
        state.refusals.retain(|other, (at, _)| other != what && now.duration_since(*at) < REFUSAL_LIFETIME);

        if let Some(refusal) = refusal
            && state.refusals.len() < PROBLEMS_MAX
        {
            let source = Source::expiring(REFUSAL_LIFETIME);
            source.set([Code::WriteRefused.because(format!("cannot write {what}: {refusal}"))]);
            state.refusals.insert(what.to_owned(), (now, source));
        }
    }

    /// Returns the warning for whoever writes this ConfigMap.
    #[must_use]
    pub fn config_map_warning(&self, namespace: &str, name: &str) -> Option<String> {
        let coredns = coracle_plan_addons::coredns_warning(namespace, name).filter(|_| locked(&self.0).serves_dns);
        coredns.or_else(|| coracle_plan_addons::kubeadm_warning(namespace, name))
    }

    /// Also logs the warnings that are new.
    pub(crate) fn set_plan(&self, plan: &Plan) {
        let mut state = locked(&self.0);
        state.serves_dns = plan.serves_dns;
        state.objects = plan.objects.iter().map(ToString::to_string).collect();
        state.warnings.set(plan.warnings.iter().map(|warning| Code::ConfigIgnored.because(warning)));
        let known = std::mem::replace(&mut state.logged_warnings, plan.warnings.clone());
        drop(state);

        plan.warnings.iter().filter(|warning| !known.contains(warning)).for_each(|warning| tracing::warn!("{warning}"));
    }

    pub(crate) fn set_problems<'a>(&self, mut problems: impl Iterator<Item = &'a String>) {
        let mut causes: Vec<String> = problems.by_ref().take(PROBLEMS_MAX).cloned().collect();
        let more = problems.count();
        causes.extend((more > 0).then(|| format!("cannot write {more} more built-in objects")));
        locked(&self.0).own_writes.set(causes.into_iter().map(|cause| Code::WriteRefused.because(cause)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_lasts_until_a_success_or_the_end_of_the_attempts() {
        let reporter = Reporter::default();
        let now = Instant::now();
        reporter.note_write("Node a", Some("not\nnow"), now);
        reporter.note_write("Node b", Some("no"), now);
        reporter.note_write("Node b", None, now);
        assert_eq!(reporter.report().problems, ["cannot write Node a: not now"]);

        reporter.note_write("Node b", None, now + REFUSAL_LIFETIME);
        assert_eq!(reporter.report().problems, [""; 0]);
    }
}
