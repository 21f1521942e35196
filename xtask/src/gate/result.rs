//! Generates the manual's result of the gate from its record.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::plan::{self, Test};
use super::record::Record;

/// What a result is about.
pub(super) struct Subject<'a> {
    pub version: &'a str,
    /// The commit of the packages.
    pub commit: &'a str,
    /// Later than `commit` if a test was fixed after the packages were built.
    pub tests_commit: &'a str,
}

/// Fails unless each of `tests` has passed.
pub(super) fn check_passed(tests: &[Test], record: &Record) -> Result<()> {
    let total = tests.len();
    let left = plan::left(tests, &record.passed).len();
    ensure!(left == 0, "{left} of {total} tests have not passed; the same command repeats a failed test once");
    Ok(())
}

/// Returns Markdown for a run in which each of `tests` has passed.
pub(super) fn block(tests: &[Test], record: &Record, subject: &Subject) -> String {
    let Subject { version, commit, tests_commit } = subject;
    let mut recoveries = plan::recoveries(&record.passed, &record.failed);
    // A fix may have renamed or removed a test.
    recoveries.retain(|(_, line)| tests.iter().any(|test| test.line() == *line));
    let total = tests.len();
    let mut lines = vec![
        format!("- Build: Coracle {version}, commit `{commit:.8}`"),
        format!("- Tests: commit `{tests_commit:.8}`"),
        format!("- Seed: {}", record.seed),
        format!("- Result: all {total} tests passed, {} of them after a failure", recoveries.len()),
        "\n| Packages of commit | Tests that passed with them |\n| --- | --- |".to_owned(),
    ];

    let mut counts = BTreeMap::<&str, usize>::new();
    for (build, passed) in &record.passed {
        *counts.entry(plan::commits(build).0).or_default() +=
            tests.iter().filter(|test| passed.contains(&test.line())).count();
    }
    lines.extend(counts.iter().map(|(commit, count)| format!("| `{commit:.8}` | {count} |")));

    for group in Vec::from_iter(recoveries).chunk_by(|one, other| one.0 == other.0) {
        lines.push(format!("\n{}:\n", group[0].0));
        lines.extend(group.iter().map(|(_, test)| format!("- `{test}`")));
    }
    lines.join("\n") + "\n\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_pass_has_a_result() {
        let tests = ["a", "b"].map(|name| Test { binary: "host".into(), name: name.into(), is_slow: false });
        let mut record = Record { seed: 7, ..Record::default() };
        record.passed.insert("1111+1111".into(), vec!["host a".into(), "host removed".into()]);
        record.passed.insert("2222+2222".into(), Vec::new());
        record.failed.insert("2222+2222".into(), vec!["host b".into()]);
        assert!(check_passed(&tests, &record).is_err());

        record.passed.insert("2222+3333".into(), vec!["host b".into()]);
        check_passed(&tests, &record).expect("a pass");
        assert_eq!(
            block(&tests, &record, &Subject { version: "1.2.3", commit: "2222", tests_commit: "3333" }),
            "- Build: Coracle 1.2.3, commit `2222`\n- Tests: commit `3333`\n- Seed: 7\n\
             - Result: all 2 tests passed, 1 of them after a failure\n\n\
             | Packages of commit | Tests that passed with them |\n| --- | --- |\n| `1111` | 1 |\n| `2222` | 1 |\n\n\
             Failed, and passed after a change of the tests:\n\n- `host b`\n\n"
        );
    }
}
