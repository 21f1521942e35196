//! Reads the JUnit file of a Ginkgo suite.
//!
//! Source: `reporters/junit_report.go` of Ginkgo 2.28.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use instant_xml::FromXml;

/// A run that has reached its end.
#[derive(Debug)]
pub struct Report {
    /// The suite's name.
    pub title: String,
    /// The name and state of every test in the program. Two tests can have the same name.
    pub tests: Vec<(String, State)>,
}

/// How a test ended.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    Passed,
    Failed,
    /// The test found that it does not apply, or its authors have turned it off.
    Skipped,
    /// A filter left the test out, or the suite stopped before it.
    NotRun,
}

impl Report {
    /// Reads a file. Fails for a run that was cut short, or whose passes prove nothing.
    pub fn read(path: &Path) -> Result<Self> {
        Self::parse(&super::read(path)?).with_context(|| path.display().to_string())
    }

    /// Reads the names of all tests in the program, from the file of any run.
    pub fn read_names(path: &Path) -> Result<Vec<String>> {
        let suite =
            instant_xml::from_str::<Document>(&super::read(path)?).with_context(|| path.display().to_string())?.suite;
        Ok(suite.cases.iter().filter_map(|case| case.name.strip_prefix("[It] ")).map(str::to_owned).collect())
    }

    /// Returns whether a test has failed.
    pub fn has_failure(&self) -> bool {
        self.tests.iter().any(|(_, state)| *state == State::Failed)
    }

    fn parse(xml: &str) -> Result<Self> {
        ensure!(xml.trim_end().ends_with("</testsuites>"), "not a complete JUnit file");
        let suite = instant_xml::from_str::<Document>(xml)?.suite;
        for Property { name, value } in &suite.properties.list {
            match name.as_str() {
                "SpecialSuiteFailureReason" => ensure!(value.is_empty(), "the suite has stopped: {value}"),
                "DryRun" => ensure!(value == "false", "the run was a dry run"),
                "FlakeAttempts" => ensure!(value == "0" || value == "1", "Ginkgo has repeated failed tests"),
                _ => {}
            }
        }

        let mut tests = Vec::new();
        for case in &suite.cases {
            match case.name.strip_prefix("[It] ") {
                Some(name) => tests.push((name.to_owned(), case.state()?)),
                None => ensure!(case.state()? == State::Passed, "{} has not passed", case.name),
            }
        }
        Ok(Self { title: suite.name, tests })
    }
}

#[derive(FromXml)]
#[xml(rename = "testsuites")]
struct Document {
    suite: TestSuite,
}

#[derive(FromXml)]
#[xml(rename = "testsuite")]
struct TestSuite {
    #[xml(attribute)]
    name: String,
    properties: Properties,
    cases: Vec<Case>,
}

#[derive(FromXml)]
#[xml(rename = "properties")]
struct Properties {
    list: Vec<Property>,
}

#[derive(FromXml)]
#[xml(rename = "property")]
struct Property {
    #[xml(attribute)]
    name: String,
    #[xml(attribute)]
    value: String,
}

#[derive(FromXml)]
#[xml(rename = "testcase")]
struct Case {
    #[xml(attribute)]
    name: String,
    #[xml(attribute)]
    status: String,
    skipped: Option<Skipped>,
}

#[derive(FromXml)]
#[xml(rename = "skipped")]
struct Skipped {
    #[xml(attribute)]
    message: String,
}

impl Case {
    fn state(&self) -> Result<State> {
        let reason = self.skipped.as_ref().and_then(|skipped| skipped.message.strip_prefix("skipped - "));
        Ok(match (self.status.as_str(), reason) {
            ("passed", _) => State::Passed,
            ("failed" | "panicked" | "timedout", _) => State::Failed,
            // Ginkgo skips the rest of an ordered group after a failure. These tests are repeated with the failed one.
            ("skipped", Some(why)) if why.starts_with("Spec skipped because") && why.ends_with("failed") => {
                State::Failed
            }
            ("skipped", Some(_)) | ("pending", _) => State::Skipped,
            ("skipped", None) => State::NotRun,
            (status, _) => bail!("{status}: {}", self.name),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
  <testsuites tests="6"><testsuite name="Suite" tests="6">
    <properties>
      <property name="SpecialSuiteFailureReason" value=""></property>
      <property name="FlakeAttempts" value="0"></property>
      <property name="DryRun" value="false"></property>
    </properties>
    <testcase name="[BeforeSuite]" status="passed"></testcase>
    <testcase name="[It] pod&#39;s cpu &amp; mem" status="passed"><system-err>&gt; Enter&#xA;</system-err></testcase>
    <testcase name="[It] b" status="timedout"><failure message="" type="timedout">text</failure></testcase>
    <testcase name="[It] c" status="skipped"><skipped message="skipped - needs AppArmor"></skipped></testcase>
    <testcase name="[It] d" status="skipped"><skipped message="skipped"></skipped></testcase>
    <testcase name="[It] e" status="skipped">
      <skipped message="skipped - Spec skipped because a BeforeAll node failed"></skipped>
    </testcase>
  </testsuite></testsuites>"#;

    #[test]
    fn reads_the_tests_but_not_the_setup() {
        let (names, states): (Vec<_>, Vec<_>) = Report::parse(XML).expect("a report").tests.into_iter().unzip();
        assert_eq!(names, ["pod's cpu & mem", "b", "c", "d", "e"]);
        assert_eq!(states, [State::Passed, State::Failed, State::Skipped, State::NotRun, State::Failed]);
    }

    #[test]
    fn rejects_a_run_that_proves_nothing() {
        for (from, to, error) in [
            (r#"value="""#, r#"value="Interrupted by User""#, "the suite has stopped: Interrupted by User"),
            (r#"value="0""#, r#"value="2""#, "Ginkgo has repeated failed tests"),
            ("false", "true", "the run was a dry run"),
            ("passed", "failed", "[BeforeSuite] has not passed"),
            ("timedout", "aborted", "aborted: [It] b"),
            ("</testsuites>", "", "not a complete JUnit file"),
        ] {
            assert_eq!(Report::parse(&XML.replacen(from, to, 1)).expect_err(error).to_string(), error);
        }
    }
}
