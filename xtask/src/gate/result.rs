//! Generates the manual's result of the gate from its record.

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
    let repeated = plan::passed_when_repeated(&record.passed, &record.failed);
    let mut lines = vec![
        format!("- Build: Coracle {version}, commit `{commit:.8}`"),
        format!("- Tests: commit `{tests_commit:.8}`"),
        format!("- Seed: {}", record.seed),
        format!("- Result: all {} tests passed, {} of them only when repeated", tests.len(), repeated.len()),
        "\n| Packages of commit | Tests that passed with them |\n| --- | --- |".to_owned(),
    ];
    for (commit, passed) in &record.passed {
        // A fix may have renamed or removed a test.
        let count = tests.iter().filter(|test| passed.contains(&test.line())).count();
        lines.push(format!("| `{commit:.8}` | {count} |"));
    }

    if !repeated.is_empty() {
        lines.push("\nPassed only when repeated:\n".to_owned());
        lines.extend(repeated.iter().map(|(commit, test)| format!("- `{test}`, on `{commit:.8}`")));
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
        record.passed.insert("1111".into(), vec!["host a".into(), "host removed".into()]);
        record.failed.insert("2222".into(), vec!["host b".into()]);
        assert!(check_passed(&tests, &record).is_err());

        record.passed.insert("2222".into(), vec!["host b".into()]);
        check_passed(&tests, &record).expect("a pass");
        assert_eq!(
            block(&tests, &record, &Subject { version: "1.2.3", commit: "2222", tests_commit: "3333" }),
            "- Build: Coracle 1.2.3, commit `2222`\n- Tests: commit `3333`\n- Seed: 7\n\
             - Result: all 2 tests passed, 1 of them only when repeated\n\n\
             | Packages of commit | Tests that passed with them |\n| --- | --- |\n| `1111` | 1 |\n| `2222` | 1 |\n\n\
             Passed only when repeated:\n\n- `host b`, on `2222`\n\n"
        );
    }
}
