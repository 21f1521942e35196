//! The record of a run in parts: which tests of the emulated worker there are, how they ended, and which comes next.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::junit::{Report, State};
use super::outcome::Outcome;
use super::{REPEATED_TESTS_MAX, Suite};

/// Parts of the names of the `[sig-node]` tests that run, in the order in which they run. Those before the conformance
/// tests need cgroup v2, AppArmor, a negative `oom_score_adj` or a link of the type `dummy`.
const GROUPS: [&str; 5] =
    ["] Pod Level Resources ", "] AppArmor ", "] PrivilegedPod ", " guaranteed qos - 1 container ", "[Conformance]"];

/// The states of each test's attempts, by the test's name.
#[derive(Debug, Serialize, Deserialize)]
pub struct Attempts(BTreeMap<String, Vec<State>>);

/// Returns the position of a test's group, if the test is one of the run.
pub fn group_of(test: &str) -> Option<usize> {
    let group = GROUPS.iter().position(|part| test.contains(part))?;
    test.starts_with("[sig-node] ").then_some(group)
}

impl Attempts {
    /// Begins a run of the program that has these tests. Fails if upstream has renamed a group.
    pub fn new(tests: impl IntoIterator<Item = String>) -> Result<Self> {
        let tests = tests.into_iter().filter(|test| group_of(test).is_some());
        let attempts = Self(tests.map(|test| (test, Vec::new())).collect());
        for (index, part) in GROUPS.iter().enumerate() {
            ensure!(attempts.0.keys().any(|test| group_of(test) == Some(index)), "the suite has no test with {part:?}");
        }
        Ok(attempts)
    }

    /// Returns the tests that are left, in their order. Once all have run, each that has not passed is repeated once.
    pub fn left(&self) -> Vec<&str> {
        let mut left = self.named(<[State]>::is_empty);
        if left.is_empty() && self.named(|states| states[0] != State::Passed).len() <= REPEATED_TESTS_MAX {
            left = self.named(|states| states.len() == 1 && states[0] != State::Passed);
        }
        left.sort_by_key(|test| group_of(test));
        left
    }

    /// Notes how a test has ended.
    pub fn add(&mut self, test: &str, state: State) {
        self.0.entry(test.to_owned()).or_default().push(state);
    }

    /// Returns the counts of the first attempts.
    pub fn summary(&self) -> String {
        let count = |state| self.named(|states| states.first() == Some(&state)).len();
        let [passed, failed, skipped] = [State::Passed, State::Failed, State::Skipped].map(count);
        let ended = passed + failed + skipped;
        format!("{ended} of {} tests: {passed} passed, {failed} failed, {skipped} skipped", self.0.len())
    }

    /// Fails unless the run has ended.
    pub fn outcome(&self) -> Result<Outcome> {
        ensure!(self.left().is_empty(), "the run has not ended: {}", self.summary());
        let report = |attempt: usize| Report {
            title: Suite::Worker.title().to_owned(),
            tests: self.0.iter().filter_map(|(test, states)| Some((test.clone(), *states.get(attempt)?))).collect(),
        };
        let mut outcome = Outcome::of_full_run(Suite::Worker, &report(0))?;
        outcome.add_repetition(&report(1));
        Ok(outcome)
    }

    fn named(&self, is_wanted: impl Fn(&[State]) -> bool) -> Vec<&str> {
        self.0.iter().filter(|(_, states)| is_wanted(states)).map(|(test, _)| test.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> Vec<String> {
        GROUPS.iter().map(|part| format!("[sig-node] [a{part}")).collect()
    }

    #[test]
    fn selects_the_groups_of_sig_node_in_their_order() {
        let others = ["[sig-node] b".to_owned(), "[sig-apps] c [Conformance]".to_owned()];
        assert_eq!(Attempts::new(names().into_iter().chain(others)).expect("a run").left(), names());

        let error = Attempts::new(names().into_iter().skip(1)).expect_err("a group is missing");
        assert_eq!(error.to_string(), r#"the suite has no test with "] Pod Level Resources ""#);
    }

    #[test]
    fn a_run_continues_from_its_record_and_repeats_once_at_the_end() {
        let names = names();
        let mut attempts = Attempts::new(names.clone()).expect("a run");
        let mut order = Vec::new();
        let first = [State::Failed, State::Skipped].into_iter().chain(names[2..].iter().map(|_| State::Passed));
        for state in first.chain([State::Passed, State::Skipped]) {
            assert!(attempts.outcome().is_err());
            let test = attempts.left()[0].to_owned();
            attempts.add(&test, state);
            order.push(test);
            attempts = coracle_json::from_str(&coracle_json::to_string(&attempts).expect("JSON")).expect("a record");
        }

        assert_eq!(order, [&names[..], &names[..2]].concat());
        let outcome = attempts.outcome().expect("the run has ended");
        assert_eq!(outcome.passed.len(), names.len() - 2);
        assert_eq!(outcome.repeated, names[..1]);
        assert_eq!(outcome.failed, names[1..2]);
    }
}
