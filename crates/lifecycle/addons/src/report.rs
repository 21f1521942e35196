//! What a control plane cannot write. Its API server serves the report from memory, since admission could refuse to
//! store it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_client::Client;
use coracle_plan_addons::Plan;
use coracle_tasks::locked;
use serde::{Deserialize, Serialize};

const PATH: &str = "/coracle/built-in-objects";
/// Of the reconciler's problems, and of the refusals of other components.
const PROBLEMS_MAX: usize = 20;
/// A webhook chooses its own message.
const MESSAGE_CHARS_MAX: usize = 500;
/// Longer than a component's delay between retries plus the longest timeout of a webhook.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(60);

/// The state of the built-in objects, as one control plane sees it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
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
    report: Report,
    serves_dns: bool,
    /// The time and message of each write's last refusal.
    refusals: BTreeMap<String, (Instant, String)>,
}

/// Asks one API server. The report of release 0.5.0, or of a separate API server, is empty.
pub async fn read(client: &Client) -> coracle_client::Result<Report> {
    match client.get(PATH).await {
        Err(error) if error.is_not_found() => Ok(Report::default()),
        body => Ok(coracle_json::from_slice(&body?)?),
    }
}

impl Reporter {
    /// Returns the current report.
    #[must_use]
    pub fn report(&self, now: Instant) -> Report {
        let mut state = locked(&self.0);
        state.expire(now);

        let mut report = state.report.clone();
        report.problems.extend(state.refusals.values().map(|(_, message)| message.clone()));
        report
    }

    /// Records how another component's attempt to write `what` has ended. A refusal is reported until an attempt
    /// succeeds, or the attempts stop.
    pub fn note_write(&self, what: &str, refusal: Option<&str>, now: Instant) {
        let mut state = locked(&self.0);
        state.expire(now);
        state.refusals.remove(what);

        if let Some(refusal) = refusal.filter(|_| state.refusals.len() < PROBLEMS_MAX) {
            state.refusals.insert(what.to_owned(), (now, one_line(&format!("cannot write {what}: {refusal}"))));
        }
    }

    /// Returns the warning for whoever writes this ConfigMap.
    #[must_use]
    pub fn config_map_warning(&self, namespace: &str, name: &str) -> Option<String> {
        coracle_plan_addons::coredns_warning(namespace, name).filter(|_| locked(&self.0).serves_dns)
    }

    /// Also logs the warnings that are new.
    pub(crate) fn set_plan(&self, plan: &Plan) {
        let mut state = locked(&self.0);
        state.serves_dns = plan.serves_dns;
        state.report.objects = plan.objects.iter().map(ToString::to_string).collect();
        let known = std::mem::replace(&mut state.report.warnings, plan.warnings.clone());
        drop(state);

        plan.warnings.iter().filter(|warning| !known.contains(warning)).for_each(|warning| tracing::warn!("{warning}"));
    }

    pub(crate) fn set_problems<'a>(&self, mut problems: impl Iterator<Item = &'a String>) {
        let mut lines: Vec<String> = problems.by_ref().take(PROBLEMS_MAX).map(|problem| one_line(problem)).collect();
        let more = problems.count();
        lines.extend((more > 0).then(|| format!("cannot write {more} more built-in objects")));
        locked(&self.0).report.problems = lines;
    }
}

impl State {
    fn expire(&mut self, now: Instant) {
        self.refusals.retain(|_, (at, _)| now.duration_since(*at) < REFUSAL_LIFETIME);
    }
}

fn one_line(text: &str) -> String {
    text.chars().take(MESSAGE_CHARS_MAX).map(|character| if character.is_control() { ' ' } else { character }).collect()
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

        assert_eq!(reporter.report(now).problems, ["cannot write Node a: not now"]);
        assert_eq!(reporter.report(now + REFUSAL_LIFETIME).problems, [""; 0]);
    }
}
