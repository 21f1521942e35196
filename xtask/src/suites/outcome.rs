//! Decides what a run and the repetition of its failed tests add up to.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, ensure};

use super::Suite;
use super::further::FURTHER;
use super::junit::{Report, State};

/// The names of a run's tests. Each test is in one list.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Passed at the first attempt.
    pub passed: Vec<String>,
    /// Passed only when repeated.
    pub repeated: Vec<String>,
    /// Never passed.
    pub failed: Vec<String>,
    /// Skipped by the suite itself.
    pub skipped: Vec<String>,
    /// Failed as expected, each with the reason.
    pub expected: Vec<(String, String)>,
    /// Passed although a failure was expected.
    pub unexpected: Vec<String>,
}

impl Outcome {
    /// Fails unless the report has exactly the tests of a full run.
    pub fn of_full_run(suite: Suite, report: &Report) -> Result<Self> {
        for (name, state) in &report.tests {
            match state {
                State::NotRun => ensure!(!suite.includes(name), "the run has left out a test: {name}"),
                State::Passed | State::Failed => ensure!(suite.includes(name), "the run has an extra test: {name}"),
                State::Skipped => {}
            }
        }

        let mut outcome = Self::of_any_run(suite, report)?;
        outcome.skipped.retain(|name| suite.includes(name));
        // Conformance has no optional tests, and the worker is there for those that would skip themselves.
        if matches!(suite, Suite::Conformance | Suite::Worker) {
            outcome.failed.append(&mut outcome.skipped);
        }
        Ok(outcome)
    }

    /// Fails if the report is of another suite, or no test has run.
    pub fn of_any_run(suite: Suite, report: &Report) -> Result<Self> {
        ensure!(report.title == suite.title(), "the suite is {:?} instead of {:?}", report.title, suite.title());
        let names = |wanted: State| {
            let tests = report.tests.iter().filter(|(_, state)| *state == wanted);
            let mut names = Vec::from_iter(tests.map(|(name, _)| name.clone()));
            names.sort();
            names
        };

        let passed = names(State::Passed);
        let failed = names(State::Failed);
        ensure!(!passed.is_empty() || !failed.is_empty(), "no test has run");

        let mut outcome = Self { passed, failed, skipped: names(State::Skipped), ..Self::default() };
        if suite == Suite::Further {
            outcome.expect_failures(&FURTHER.expected_failures);
        }
        Ok(outcome)
    }

    fn expect_failures(&mut self, reasons: &BTreeMap<String, String>) {
        for (test, reason) in reasons {
            self.expected.extend(self.failed.extract_if(.., |name| name == test).map(|name| (name, reason.clone())));
            self.unexpected.extend(self.passed.extract_if(.., |name| name == test));
        }
    }

    /// Returns Ginkgo's `--focus` for the failed tests.
    pub fn focus_on_failed(&self) -> String {
        Vec::from_iter(self.failed.iter().map(|name| focus_on(name))).join("|")
    }

    /// Counts the failed tests that have passed in `report`.
    pub fn add_repetition(&mut self, report: &Report) {
        self.repeated.extend(self.failed.extract_if(.., |failed| {
            let mut tests = report.tests.iter().filter(|(name, _)| name == failed).peekable();
            tests.peek().is_some() && tests.all(|(_, state)| *state == State::Passed)
        }));
    }

    /// Fails unless exactly the expected tests have failed.
    pub fn check_passed(&self) -> Result<()> {
        ensure!(self.failed.is_empty(), "failed tests: {}", self.failed.len());
        ensure!(self.unexpected.is_empty(), "remove the tests that passed from the expected failures");
        Ok(())
    }
}

/// Writes Markdown: the counts, and every test that did not pass at once.
impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut others = vec![
            ("Passed only when repeated", &self.repeated),
            ("Failed", &self.failed),
            ("Skipped by the suite", &self.skipped),
        ];
        if !self.unexpected.is_empty() {
            others.push(("Passed although expected to fail", &self.unexpected));
        }

        writeln!(f, "| Tests | Number |\n| --- | --- |\n| Passed at the first attempt | {} |", self.passed.len())?;
        for (title, names) in &others {
            writeln!(f, "| {title} | {} |", names.len())?;
        }
        if !self.expected.is_empty() {
            writeln!(f, "| Failed as expected | {} |\n\nFailed as expected:\n", self.expected.len())?;
        }
        for (name, reason) in &self.expected {
            writeln!(f, "- `{}`: {reason}", name.replace('`', "'"))?;
        }

        for (title, names) in others.into_iter().filter(|(_, names)| !names.is_empty()) {
            writeln!(f, "\n{title}:\n")?;
            names.iter().try_for_each(|name| writeln!(f, "- `{}`", name.replace('`', "'")))?;
        }
        Ok(())
    }
}

/// Returns Ginkgo's `--focus` for one test.
pub fn focus_on(name: &str) -> String {
    // A JUnit file may append a test's labels to its name, and `--focus` does not see labels.
    match name.rfind(" [") {
        Some(labels) if name.ends_with(']') => format!("{}({})?$", escape(&name[..labels]), escape(&name[labels..])),
        _ => format!("{}$", escape(name)),
    }
}

/// Returns a regular expression of Go that matches `text`.
pub fn escape(text: &str) -> String {
    text.chars().flat_map(|c| c.is_ascii_punctuation().then_some('\\').into_iter().chain([c])).collect()
}

#[cfg(test)]
mod tests {
    use super::State::{Failed, NotRun, Passed, Skipped};
    use super::Suite::{Conformance, Critest};
    use super::*;

    fn report(suite: Suite, tests: &[(&str, State)]) -> Report {
        Report { title: suite.title().into(), tests: tests.iter().map(|&(name, state)| (name.into(), state)).collect() }
    }

    #[test]
    fn a_partial_or_empty_run_is_not_full() {
        for (report, error) in [
            (report(Critest, &[]), "no test has run"),
            (report(Critest, &[("a", Skipped)]), "no test has run"),
            (report(Critest, &[("a", Passed), ("b", NotRun)]), "the run has left out a test: b"),
            (report(Critest, &[("benchmark", Passed)]), "the run has an extra test: benchmark"),
            (
                report(Conformance, &[("a", Passed)]),
                r#"the suite is "Kubernetes e2e suite" instead of "CRI validation""#,
            ),
        ] {
            assert_eq!(Outcome::of_full_run(Critest, &report).expect_err(error).to_string(), error);
        }
    }

    #[test]
    fn only_critest_may_skip_a_test() {
        let tests = [("a [Conformance]", Passed), ("b [Conformance]", Skipped), ("benchmark", NotRun)];
        let outcome = |suite| Outcome::of_full_run(suite, &report(suite, &tests)).expect("a full run");
        assert!(outcome(Critest).check_passed().is_ok());
        assert!(outcome(Conformance).check_passed().is_err());
    }

    #[test]
    fn a_repeated_test_counts_only_if_all_of_its_name_pass() {
        let first = [("a", Failed), ("absent", Failed), ("skips", Failed), ("twin", Failed), ("twin", Passed)];
        let mut outcome = Outcome::of_full_run(Critest, &report(Critest, &first)).expect("a full run");
        outcome
            .add_repetition(&report(Critest, &[("a", Passed), ("skips", Skipped), ("twin", Failed), ("twin", Passed)]));
        assert_eq!(outcome.passed, ["twin"]);
        assert_eq!(outcome.repeated, ["a"]);
        assert_eq!(outcome.failed, ["absent", "skips", "twin"]);
    }

    #[test]
    fn exactly_the_expected_tests_may_fail() {
        let outcome = |listed, other| {
            let report = report(Conformance, &[("listed", listed), ("listed too", other)]);
            let mut outcome = Outcome::of_any_run(Conformance, &report).expect("a run");
            outcome.expect_failures(&BTreeMap::from([("listed".into(), "It needs SSH".into())]));
            outcome
        };
        assert!(outcome(Failed, Passed).check_passed().is_ok());
        assert!(
            outcome(Failed, Passed).to_string().ends_with("| 1 |\n\nFailed as expected:\n\n- `listed`: It needs SSH\n")
        );
        assert!(outcome(Failed, Failed).check_passed().is_err());
        assert!(outcome(Passed, Passed).check_passed().is_err());
    }

    #[test]
    fn the_focus_escapes_names_and_needs_no_labels() {
        let outcome = Outcome { failed: vec!["a [b] *c*".into(), "d [Serial]".into()], ..Outcome::default() };
        assert_eq!(outcome.focus_on_failed(), r"a \[b\] \*c\*$|d( \[Serial\])?$");
    }
}
