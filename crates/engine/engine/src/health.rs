//! The health of a container: when it is checked, and what the results mean. Source: Docker's `daemon/health.go`.

use std::time::Duration;

use coracle_image::Healthcheck;
use serde::{Deserialize, Serialize};

use crate::{Config, Error, Result};

const INTERVAL_DEFAULT: Duration = Duration::from_secs(30);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const START_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
const RETRIES_DEFAULT: i64 = 3;
const RESULTS_MAX: usize = 5;
const DURATION_NANOS_MIN: i64 = 1_000_000;

/// What the checks of a run have found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthStatus {
    /// No check has passed yet, and too few have failed.
    #[default]
    Starting,
    /// A check has passed, and too few have failed since.
    Healthy,
    /// Too many checks in a row have failed, or the container has exited.
    Unhealthy,
}

impl HealthStatus {
    /// Returns the name that `inspect` prints.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// The health of a container that has a check. It is stored, so it may only gain fields.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// The verdict.
    pub status: HealthStatus,
    /// How many checks in a row have failed.
    pub failing_streak: i64,
    /// The last few checks, the oldest first.
    pub log: Vec<HealthResult>,
}

/// One check. Times are nanoseconds since the epoch.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthResult {
    /// When it began.
    pub start: i64,
    /// When it ended.
    pub end: i64,
    /// 0 if it passed; -1 if it could not run or took too long.
    pub exit_code: i32,
    /// The start of its output.
    pub output: String,
}

/// A health check with its defaults filled in.
#[derive(Debug, Clone)]
pub(crate) struct Check {
    pub arguments: Vec<String>,
    pub timeout: Duration,
    interval: Duration,
    start_period: Duration,
    start_interval: Duration,
    retries: i64,
}

impl Check {
    /// Returns `None` if the container has no check.
    pub fn of(config: &Config) -> Option<Self> {
        let check = config.healthcheck.as_ref()?;
        let arguments = match check.test.split_first()? {
            (kind, rest) if kind == "CMD" => rest.to_vec(),
            (kind, _) if kind != "CMD-SHELL" => return None,
            (_, rest) if config.shell.is_empty() => [&["/bin/sh".to_owned(), "-c".to_owned()], rest].concat(),
            (_, rest) => [config.shell.as_slice(), rest].concat(),
        };
        let or = |nanos: i64, default| if nanos > 0 { Duration::from_nanos(nanos.unsigned_abs()) } else { default };
        Some(Self {
            arguments,
            timeout: or(check.timeout, TIMEOUT_DEFAULT),
            interval: or(check.interval, INTERVAL_DEFAULT),
            start_period: or(check.start_period, Duration::ZERO),
            start_interval: or(check.start_interval, START_INTERVAL_DEFAULT),
            retries: if check.retries > 0 { check.retries } else { RETRIES_DEFAULT },
        })
    }

    /// Returns the time until the next check of a run that has this age.
    pub fn delay(&self, health: &Health, age: Duration) -> Duration {
        if self.is_starting(health, age) { self.start_interval } else { self.interval }
    }

    /// Adds the result of a check that began when the run had this age.
    pub fn apply(&self, health: &mut Health, result: HealthResult, age: Duration) {
        if result.exit_code == 0 {
            (health.status, health.failing_streak) = (HealthStatus::Healthy, 0);
        } else if !self.is_starting(health, age) {
            health.failing_streak += 1;
            if health.failing_streak >= self.retries {
                health.status = HealthStatus::Unhealthy;
            }
        }
        health.log.push(result);
        health.log.drain(..health.log.len().saturating_sub(RESULTS_MAX));
    }

    fn is_starting(&self, health: &Health, age: Duration) -> bool {
        health.status == HealthStatus::Starting && age < self.start_period
    }
}

/// Fills in what a container's check leaves open from its image's.
pub(crate) fn merge(own: Option<Healthcheck>, of_image: Option<&Healthcheck>) -> Option<Healthcheck> {
    let (Some(own), Some(of_image)) = (&own, of_image) else { return own.or_else(|| of_image.cloned()) };
    let or = |own: i64, of_image| if own == 0 { of_image } else { own };
    Some(Healthcheck {
        test: if own.test.is_empty() { of_image.test.clone() } else { own.test.clone() },
        interval: or(own.interval, of_image.interval),
        timeout: or(own.timeout, of_image.timeout),
        start_period: or(own.start_period, of_image.start_period),
        start_interval: or(own.start_interval, of_image.start_interval),
        retries: or(own.retries, of_image.retries),
    })
}

pub(crate) fn validate(check: &Healthcheck) -> Result<()> {
    let durations = [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ];
    if let Some((name, _)) = durations.iter().find(|(_, nanos)| *nanos != 0 && *nanos < DURATION_NANOS_MIN) {
        return Err(Error::Invalid(format!("{name} in Healthcheck cannot be less than 1ms")));
    }

    let problem = match check.test.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        _ if check.retries < 0 => "Retries in Healthcheck cannot be negative",
        [] | ["NONE" | "", ..] | ["CMD" | "CMD-SHELL", _, ..] => return Ok(()),
        _ => "its test must be NONE, or CMD or CMD-SHELL and a command",
    };
    Err(Error::Invalid(format!("invalid health check: {problem}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    fn check(own: Healthcheck) -> Option<Check> {
        let test = vec!["CMD-SHELL".into(), "true".into()];
        let of_image = Healthcheck { test, start_period: 10 * SECOND, retries: 9, ..Healthcheck::default() };
        Check::of(&Config { healthcheck: merge(Some(own), Some(&of_image)), ..Config::default() })
    }

    #[test]
    fn failures_count_after_the_start_period_or_a_success() {
        let check = check(Healthcheck { retries: 2, ..Healthcheck::default() }).expect("a check");
        assert_eq!(check.arguments, ["/bin/sh", "-c", "true"]);
        let run = |results: &[(u64, i32)]| {
            let mut health = Health::default();
            let steps = results.iter().map(|(age, exit_code)| {
                let age = Duration::from_secs(*age);
                check.apply(&mut health, HealthResult { exit_code: *exit_code, ..HealthResult::default() }, age);
                assert!(health.log.len() <= RESULTS_MAX);
                format!("{} {:?}", health.status.name(), check.delay(&health, age))
            });
            steps.collect::<Vec<_>>().join(", ")
        };
        assert_eq!(
            run(&[(1, 1), (2, 1), (10, 1), (11, -1), (12, 0), (13, 1)]),
            "starting 5s, starting 5s, starting 30s, unhealthy 30s, healthy 30s, healthy 30s"
        );
        assert_eq!(run(&[(1, 0), (2, 1), (3, 1)]), "healthy 30s, healthy 30s, unhealthy 30s");
    }

    #[test]
    fn a_check_can_be_disabled_but_not_malformed() {
        let with_test = |kind: &str| Healthcheck { test: vec![kind.into()], ..Healthcheck::default() };
        assert!(check(with_test("NONE")).is_none() && validate(&with_test("NONE")).is_ok());
        assert!(validate(&with_test("CMD")).is_err() && validate(&with_test("true")).is_err());
        assert!(validate(&Healthcheck { interval: 5, ..Healthcheck::default() }).is_err());
    }
}
