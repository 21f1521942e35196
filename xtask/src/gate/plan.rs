//! Decides which tests belong to the gate, which of them are left, and whether a run continues an earlier one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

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

/// A line `BINARY TEST` for each pass or each failure, by the [`build`] that the test ran on.
pub(super) type Results = BTreeMap<String, Vec<String>>;

/// Names a build by the commit of its packages, and the commit of the tests that run on them.
pub(super) fn build(packages: &str, tests: &str) -> String {
    format!("{packages}+{tests}")
}

/// Returns the two commits of a [`build`].
pub(super) fn commits(build: &str) -> (&str, &str) {
    build.split_once('+').unwrap_or((build, build))
}

/// What has changed between a test's failure and its pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Recovery {
    Nothing,
    Tests,
    Packages,
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "Failed, and passed when repeated without any change",
            Self::Tests => "Failed, and passed after a change of the tests",
            Self::Packages => "Failed, and passed after a change of Coracle, which may include a change of the tests",
        })
    }
}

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
    /// Returns whether the unfinished run, in which `passed` have passed, goes on with `build`.
    pub fn continues(self, passed: &Results, build: &str) -> Result<bool> {
        if !self.restart && !self.after_fix && !passed.contains_key(build) && !passed.is_empty() {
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

/// Returns whether `test` has used up its one repetition on `build`.
pub(super) fn needs_fix(test: &Test, failed: &Results, build: &str) -> bool {
    failed.get(build).into_iter().flatten().filter(|line| **line == test.line()).count() >= FAILURES_MAX
}

/// Returns the line of each test that has failed in this run and then passed, with the least change after any of its failures.
pub(super) fn recoveries<'a>(passed: &'a Results, failed: &Results) -> BTreeSet<(Recovery, &'a str)> {
    let recovery = |passed_on: &str, line: &String| {
        // The record also has the failures of earlier runs.
        let failures = failed.iter().filter(|(build, lines)| passed.contains_key(*build) && lines.contains(line));
        let changes = failures.map(|(failed_on, _)| match commits(failed_on).0 == commits(passed_on).0 {
            true if failed_on == passed_on => Recovery::Nothing,
            true => Recovery::Tests,
            false => Recovery::Packages,
        });
        changes.min()
    };
    let passes = passed.iter().flat_map(|(build, lines)| lines.iter().map(move |line| (build, line)));
    passes.filter_map(|(build, line)| Some((recovery(build, line)?, line.as_str()))).collect()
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
    fn a_failed_test_is_repeated_once_for_each_build() {
        let test = Test { binary: "host".to_owned(), name: "a".to_owned(), is_slow: false };
        let on = |commit: &str, times| Results::from([(commit.to_owned(), vec![test.line(); times])]);
        assert!(!needs_fix(&test, &on("old", 1), "old"));
        assert!(needs_fix(&test, &on("old", 2), "old"));
        assert!(!needs_fix(&test, &on("old", 2), "new"));
    }

    #[test]
    fn only_a_test_that_nobody_has_changed_has_passed_when_repeated() {
        let on = |build: &str| (build.to_owned(), vec!["host a".to_owned()]);
        let passed = Results::from([("p1+t1".to_owned(), Vec::new()), ("p2+t2".to_owned(), Vec::new()), on("p2+t3")]);
        for (failed_on, expected) in [
            (&["p2+t3"][..], Some(Recovery::Nothing)),
            (&["p2+t2"], Some(Recovery::Tests)),
            (&["p1+t1"], Some(Recovery::Packages)),
            (&["p1+t1", "p2+t3"], Some(Recovery::Nothing)),
            (&["earlier+run"], None),
        ] {
            let failed = Results::from_iter(failed_on.iter().map(|build| on(build)));
            assert_eq!(recoveries(&passed, &failed).first().map(|(it, _)| *it), expected, "{failed_on:?}");
        }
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
