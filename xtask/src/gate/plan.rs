//! Decides which tests belong to the gate, which of them are left, and whether a run continues an earlier one.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use coracle_json::Value;

/// Crates whose ordinary tests generate cases from a seed.
const SEEDED: [&str; 5] =
    ["coracle-growth", "coracle-hostile", "coracle-plan-restore", "coracle-simulator", "coracle-sites"];
/// Parts of the names of tests that the gate leaves out.
const LEFT_OUT: [&str; 4] = [
    // Entry points of helper processes.
    "subprocess_",
    // Only a debug build injects faults.
    "failures::",
    // These have a script of their own, for releases that change the store.
    "guest::power_cuts::",
    // There are hundreds of thousands. The gate takes a fresh sample.
    "all_pairs_",
];

/// A test that has failed may be repeated once on the same build.
const FAILURES_MAX: usize = 2;

/// A line `BINARY TEST` for each pass or each failure, by the commit of the packages that the test ran on.
pub(super) type Results = BTreeMap<String, Vec<String>>;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Test {
    pub binary: String,
    pub name: String,
    pub is_slow: bool,
}

impl Test {
    /// Returns its line in the record, which `scripts/test-runner` writes.
    pub fn line(&self) -> String {
        format!("{} {}", self.binary, self.name)
    }
}

/// What the user has said about an unfinished run.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
#[group(multiple = false)]
pub(super) struct Resume {
    /// Continues the run of an earlier commit: what has passed there is not repeated.
    #[arg(long)]
    pub after_fix: bool,
    /// Forgets what has passed, and draws new seeds. A build's failures still count.
    #[arg(long)]
    pub restart: bool,
}

impl Resume {
    /// Returns whether the unfinished run, in which `passed` have passed, goes on with `commit`.
    pub fn continues(self, passed: &Results, commit: &str) -> Result<bool> {
        if !self.restart && !self.after_fix && !passed.contains_key(commit) && !passed.is_empty() {
            bail!("a run of another commit is unfinished: continue it with --after-fix, or pass --restart");
        }
        Ok(!self.restart)
    }
}

/// Returns the gate's tests from the output of `cargo nextest list --message-format json`.
pub(super) fn tests(list: &Value) -> Vec<Test> {
    let mut tests = Vec::new();
    for (binary, suite) in list["rust-suites"].as_object().into_iter().flatten() {
        let is_wanted = suite["binary-name"] == "host" || SEEDED.iter().any(|name| suite["package-name"] == *name);
        for (name, case) in suite["testcases"].as_object().into_iter().flatten() {
            let is_slow = case["ignored"] == true;
            if (is_wanted || is_slow) && !LEFT_OUT.iter().any(|part| name.contains(part)) {
                tests.push(Test { binary: binary.clone(), name: name.clone(), is_slow });
            }
        }
    }
    tests
}

/// Returns those of `tests` that have not passed yet.
pub(super) fn left<'a>(tests: &'a [Test], passed: &Results) -> Vec<&'a Test> {
    tests.iter().filter(|test| !passed.values().any(|lines| lines.contains(&test.line()))).collect()
}

/// Returns whether `test` has used up its one repetition on `commit`.
pub(super) fn needs_fix(test: &Test, failed: &Results, commit: &str) -> bool {
    failed.get(commit).into_iter().flatten().filter(|line| **line == test.line()).count() >= FAILURES_MAX
}

/// Returns the commit and the line of each test that has both failed and passed on one build.
pub(super) fn passed_when_repeated<'a>(passed: &'a Results, failed: &Results) -> Vec<(&'a str, &'a str)> {
    let passes =
        passed.iter().flat_map(|(commit, lines)| lines.iter().map(move |line| (commit.as_str(), line.as_str())));
    passes.filter(|(commit, line)| failed.get(*commit).into_iter().flatten().any(|it| it == line)).collect()
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn takes_host_slow_and_seeded_tests_until_they_pass() {
        let quick = json!({"ignored": false});
        let slow = json!({"ignored": true});
        let suite = |package: &str, binary: &str, cases: Value| json!({"package-name": package, "binary-name": binary, "testcases": cases});
        let list = json!({"rust-suites": {
            "coracle::host": suite("coracle", "host",
                json!({"pods::a": &quick, "pods::b": &slow, "pods::subprocess_c": &slow, "failures::d": &slow})),
            "coracle-store::it": suite("coracle-store", "it", json!({"e": &quick, "f": &slow})),
            "coracle-hostile::it": suite("coracle-hostile", "it", json!({"g": &quick})),
        }});
        let tests = tests(&list);
        let names = |passed: &Results| Vec::from_iter(left(&tests, passed).into_iter().map(|test| test.name.as_str()));
        assert_eq!(names(&Results::new()), ["pods::a", "pods::b", "f", "g"]);

        let on = |commit: &str, line: &str| (commit.to_owned(), vec![line.to_owned()]);
        let passed = Results::from([on("old", "coracle::host pods::b"), on("new", "coracle-hostile::it g")]);
        assert_eq!(names(&passed), ["pods::a", "f"]);
    }

    #[test]
    fn a_failed_test_is_repeated_once_for_each_build_and_listed() {
        let test = Test { binary: "host".to_owned(), name: "a".to_owned(), is_slow: false };
        let on = |commit: &str, times| Results::from([(commit.to_owned(), vec![test.line(); times])]);
        assert!(!needs_fix(&test, &on("old", 1), "old"));
        assert!(needs_fix(&test, &on("old", 2), "old"));
        assert!(!needs_fix(&test, &on("old", 2), "new"));

        assert_eq!(passed_when_repeated(&on("old", 1), &on("old", 1)), [("old", "host a")]);
        assert_eq!(passed_when_repeated(&on("new", 1), &on("old", 2)), []);
    }

    #[test]
    fn results_of_another_commit_are_neither_kept_nor_dropped_unasked() {
        let passed = Results::from([("old".to_owned(), Vec::new())]);
        let continues = |after_fix, restart, commit| Resume { after_fix, restart }.continues(&passed, commit).ok();
        assert_eq!(continues(false, false, "old"), Some(true));
        assert_eq!(continues(false, false, "new"), None);
        assert_eq!(continues(true, false, "new"), Some(true));
        assert_eq!(continues(false, true, "old"), Some(false));
    }
}
