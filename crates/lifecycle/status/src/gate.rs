//! Decides which problems keep an upgrade from stopping the next node.

use coracle_problems::{Code, Problem, Severity};

use crate::Status;

/// With one of these, stopping another node may cost the quorum, or the last replica of an application.
const ALWAYS: [Code; 4] = [Code::NodeNotReady, Code::ApiServerDown, Code::StoreFailing, Code::EtcdFailing];
/// These come from what users have installed, or are expected while releases are mixed. A trial checks the webhooks.
const NEVER: [Code; 8] = [
    Code::WriteRefused,
    Code::WebhookDown,
    Code::PolicyBroken,
    Code::AdmissionFailing,
    Code::ServiceRangeFull,
    Code::ApiServiceDown,
    Code::ManifestNotApplied,
    Code::VersionsDiffer,
];

/// The findings from before an upgrade, which may be their remedy.
#[derive(Debug)]
pub struct Baseline(Vec<Problem>);

impl Baseline {
    /// Records the findings of a status.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        Self(status.findings.clone())
    }

    /// Returns the problems of `status` that forbid the next step.
    #[must_use]
    pub fn obstacles(&self, status: &Status) -> Vec<String> {
        // A drained node that is off is only a warning, but it cannot be upgraded.
        let serious = status.findings.iter().filter(|it| it.severity == Severity::Error || it.is(Code::NodeNotReady));
        serious.filter(|problem| self.forbids(problem)).map(Problem::to_string).collect()
    }

    fn forbids(&self, problem: &Problem) -> bool {
        let is_any = |codes: &[Code]| codes.iter().any(|code| problem.is(*code));
        let is_same =
            |it: &Problem| it.node == problem.node && it.code == problem.code && it.subject == problem.subject;
        is_any(&ALWAYS) || !(is_any(&NEVER) || self.0.iter().any(is_same))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_or_dangerous_problems_forbid_an_upgrade() {
        let on = |node: &str, code: Code| Problem { node: node.to_owned(), ..code.because("") };
        let before = Baseline(vec![on("a", Code::DnsFailing), on("", Code::EtcdFailing)]);
        for (problem, forbids) in [
            (on("a", Code::DnsFailing), false),
            (on("b", Code::DnsFailing), true),
            (on("a", Code::PodNetworkDown), true),
            (on("", Code::EtcdFailing), true),
            (on("", Code::WebhookDown), false),
        ] {
            assert_eq!(before.forbids(&problem), forbids, "{problem:?}");
        }
    }
}
