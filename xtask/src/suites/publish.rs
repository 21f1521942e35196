//! Generates the manual's result of a suite from the files of one run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::builder::NonEmptyStringValueParser;

use super::junit::Report;
use super::outcome::Outcome;
use super::{JUNIT_FILE, RECORD_FILE, REPEATED_DIR, Record, Suite, read};
use crate::dist::workspace;
use crate::results_page;

const TEST_LIST: &str = "docs/reference/conformance.toml";

/// The arguments of `publish-result`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// The directory that the run has written.
    dir: PathBuf,
    /// Which copy of the suite ran, such as "the official binary of 1.36.2".
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    suite: String,
    /// Which images it used, such as "the official images".
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    images: String,
}

#[derive(serde::Deserialize)]
struct TestList {
    tests: BTreeSet<String>,
}

/// Rewrites the suite's block in the manual. Failed tests are published too, but a partial run is refused.
pub fn run(options: &Options) -> Result<()> {
    let record = read(&options.dir.join(RECORD_FILE))
        .context("only a full run of the default Kubernetes version that has ended can be published")?;
    let record: Record = coracle_json::from_str(&record).context(RECORD_FILE)?;
    let outcome = match &record.attempts {
        Some(attempts) => attempts.outcome()?,
        None => read_outcome(record.suite, &options.dir)?,
    };
    if record.suite == Suite::Conformance {
        check_names(&outcome, &listed_tests()?)?;
    }

    results_page::write(record.suite.name(), &block(&record, &outcome, options))
}

fn read_outcome(suite: Suite, dir: &Path) -> Result<Outcome> {
    let mut outcome = Outcome::of_full_run(suite, &Report::read(&dir.join(JUNIT_FILE))?)?;
    let repeated = dir.join(REPEATED_DIR);
    if repeated.exists() {
        outcome.add_repetition(&Report::read(&repeated.join(JUNIT_FILE))?);
    }
    Ok(outcome)
}

fn listed_tests() -> Result<BTreeSet<String>> {
    Ok(toml::from_str::<TestList>(&read(&workspace().join(TEST_LIST))?).context(TEST_LIST)?.tests)
}

/// Detects a suite of another version, and a copy that lacks tests.
fn check_names(outcome: &Outcome, listed: &BTreeSet<String>) -> Result<()> {
    let run = BTreeSet::from_iter([&outcome.passed, &outcome.repeated, &outcome.failed].into_iter().flatten().cloned());
    match run.symmetric_difference(listed).next() {
        Some(name) if listed.contains(name) => bail!("the run lacks a test of {TEST_LIST}: {name}"),
        Some(name) => bail!("{TEST_LIST} lacks a test of the run: {name}"),
        None => Ok(()),
    }
}

fn block(record: &Record, outcome: &Outcome, options: &Options) -> String {
    let Record { version, commit, parallel, .. } = record;
    let Options { suite, images, .. } = options;
    format!(
        "- Build: Coracle {version}, commit `{commit:.8}`\n- Suite: {suite}\n- Images: {images}\n\
         - Tests at a time: {parallel}\n\n{outcome}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_names_its_build_its_inputs_and_the_repeated_tests() {
        let record = r#"{"suite": "critest", "version": "1.2.3", "commit": "0123456789", "parallel": 4}"#;
        let outcome =
            Outcome { passed: vec!["a".into(), "b".into()], repeated: vec!["c".into()], ..Outcome::default() };
        let options = Options { dir: PathBuf::new(), suite: "a fork".into(), images: "rebuilt".into() };
        assert_eq!(
            block(&coracle_json::from_str(record).expect("a record"), &outcome, &options),
            "- Build: Coracle 1.2.3, commit `01234567`\n- Suite: a fork\n- Images: rebuilt\n- Tests at a time: 4\n\n\
             | Tests | Number |\n| --- | --- |\n| Passed at the first attempt | 2 |\n| Passed only when repeated | 1 |\n\
             | Failed | 0 |\n| Skipped by the suite | 0 |\n\nPassed only when repeated:\n\n- `c`\n\n"
        );
    }

    #[test]
    fn conformance_needs_exactly_the_listed_tests() {
        let listed = listed_tests().expect("the list");
        let mut outcome = Outcome { passed: listed.iter().skip(1).cloned().collect(), ..Outcome::default() };
        assert!(check_names(&outcome, &listed).is_err());

        outcome.failed.extend(listed.first().cloned());
        assert!(check_names(&outcome, &listed).is_ok());

        outcome.repeated.push("another".into());
        assert!(check_names(&outcome, &listed).is_err());
    }
}
