//! The flags of a container's health check.

use anyhow::{Result, ensure};
use clap::Args;
use coracle_api_meta::duration::parse_nanos;
use coracle_engine::Healthcheck;

#[derive(Debug, Args)]
pub(super) struct HealthFlags {
    /// Shell command that checks the container's health [default: the image's HEALTHCHECK].
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// Time between checks [default: the image's, or 30s].
    #[arg(long, value_name = "DURATION", value_parser = parse_nanos)]
    health_interval: Option<i64>,
    /// Time after which a check has failed [default: the image's, or 30s].
    #[arg(long, value_name = "DURATION", value_parser = parse_nanos)]
    health_timeout: Option<i64>,
    /// Failures in a row that make the container unhealthy [default: the image's, or 3].
    #[arg(long, value_name = "NUMBER")]
    health_retries: Option<u32>,
    /// Time after the start in which failures do not count, until a check passes.
    #[arg(long, value_name = "DURATION", value_parser = parse_nanos)]
    health_start_period: Option<i64>,
    /// Time between checks in the start period [default: the image's, or 5s].
    #[arg(long, value_name = "DURATION", value_parser = parse_nanos)]
    health_start_interval: Option<i64>,
    /// Turns the image's HEALTHCHECK off.
    #[arg(long)]
    no_healthcheck: bool,
}

impl HealthFlags {
    pub fn into_check(self) -> Result<Option<Healthcheck>> {
        let command = self.health_cmd.filter(|command| !command.is_empty());
        let check = Healthcheck {
            test: command.map(|command| vec!["CMD-SHELL".to_owned(), command]).unwrap_or_default(),
            interval: self.health_interval.unwrap_or(0),
            timeout: self.health_timeout.unwrap_or(0),
            start_period: self.health_start_period.unwrap_or(0),
            start_interval: self.health_start_interval.unwrap_or(0),
            retries: self.health_retries.unwrap_or(0).into(),
        };
        let is_set = check != Healthcheck::default();
        if self.no_healthcheck {
            ensure!(!is_set, "--no-healthcheck conflicts with --health-* options");
            return Ok(Some(Healthcheck { test: vec!["NONE".to_owned()], ..check }));
        }
        Ok(is_set.then_some(check))
    }
}
