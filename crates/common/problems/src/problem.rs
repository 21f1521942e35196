//! A problem, and the list of problems as a process sends it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Code, Severity};

/// Enough for the whole error of a CNI plugin, with its remedies.
const TEXT_CHARS_MAX: usize = 2000;
/// A node chooses its own response.
const RECEIVED_MAX: usize = 128;

/// One thing that is wrong, or that was not checked. It displays as its node and its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The name of a [`Code`], which may be one of a later release.
    pub code: String,
    /// What it means for the verdict.
    pub severity: Severity,
    /// The node that has it. The reader sets this, so that no node can report for another.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The port or the object that it is about, if its code has several.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// What was seen.
    pub cause: String,
    /// What to do. Empty if only the cause is known.
    pub remedy: String,
}

impl Problem {
    /// Returns whether it has this code.
    #[must_use]
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }

    /// Sets the subject.
    #[must_use]
    pub fn about(self, subject: impl fmt::Display) -> Self {
        Self { subject: subject.to_string(), ..self }
    }

    /// Replaces the usual remedy of the code.
    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }

    /// Makes it a warning, unless it concerns the cluster as a whole.
    #[must_use]
    pub fn warning_unless(self, concerns_cluster: bool) -> Self {
        if concerns_cluster { self } else { Self { severity: Severity::Warning, ..self } }
    }

    /// Marks it as the result of a check that could not decide.
    #[must_use]
    pub fn undecided(self) -> Self {
        Self { severity: Severity::Unknown, ..self }
    }

    /// Nodes, plugins and webhooks choose their own messages.
    pub(crate) fn printable(mut self) -> Self {
        for text in [&mut self.code, &mut self.subject, &mut self.cause, &mut self.remedy] {
            *text = format!("{text:.TEXT_CHARS_MAX$}").replace(char::is_control, " ");
        }
        self
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.node.is_empty() {
            write!(formatter, "on node {}, ", self.node)?;
        }
        formatter.write_str(&self.cause)
    }
}

/// The response of a node or a control plane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The causes of the errors. Release 0.8.0 rejects a response without this field.
    problems: Vec<String>,
    /// The other causes, likewise.
    warnings: Vec<String>,
    all: Vec<Problem>,
}

impl Findings {
    /// Returns the response with these problems.
    #[must_use]
    pub fn new(all: Vec<Problem>) -> Self {
        let causes = |are_errors: bool| {
            let selected = all.iter().filter(|problem| (problem.severity == Severity::Error) == are_errors);
            selected.map(|problem| problem.cause.clone()).collect()
        };
        Self { problems: causes(true), warnings: causes(false), all }
    }

    /// Returns the problems of a response, errors first. `node` is its sender, or empty for a control plane.
    #[must_use]
    pub fn received_from(self, node: &str) -> Vec<Problem> {
        let mut all = self.all;
        all.sort_by_key(|problem| problem.severity);
        all.truncate(RECEIVED_MAX);
        all.into_iter().map(|problem| Problem { node: node.to_owned(), ..problem.printable() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_reports_only_for_itself_and_within_limits() {
        let warning = Code::PodNetworkDegraded.because("slow");
        let error = Problem { node: "other".into(), cause: "\x1b".repeat(9000), ..Code::DiskFailing.because("") };
        let sent = coracle_json::to_vec(&Findings::new([vec![warning; 500], vec![error]].concat())).expect("JSON");

        let received = coracle_json::from_slice::<Findings>(&sent).expect("findings").received_from("a");
        assert_eq!(received.len(), RECEIVED_MAX);
        assert_eq!(received[0].to_string(), format!("on node a, {}", " ".repeat(TEXT_CHARS_MAX)));
    }
}
