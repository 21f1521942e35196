//! Serving flags of the API server, with kube-apiserver's names.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use coracle_apiserver::{AllowedOrigins, GOAWAY_CHANCE_MAX, MetricFilter, ServingOptions};

use crate::flags::api::duration;
use crate::settings::{Change, Declare as _, InBackup, Scope, Value};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Serving")]
pub struct ServingFlags {
    /// Timeout for requests, except long-running ones such as watches [default: 1m].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    request_timeout: Option<Duration>,
    /// Minimum watch timeout; each watch over the network gets a random timeout of up to twice this value [default: 1800].
    #[arg(long, value_name = "SECONDS")]
    min_request_timeout: Option<u32>,
    /// Added to --max-mutating-requests-inflight to give the total seats of API Priority and Fairness [default: 400].
    #[arg(long, value_name = "COUNT")]
    max_requests_inflight: Option<u32>,
    /// Added to --max-requests-inflight to give the total seats of API Priority and Fairness [default: 200].
    #[arg(long, value_name = "COUNT")]
    max_mutating_requests_inflight: Option<u32>,
    /// Maximum number of concurrent streams per HTTP/2 connection [default: 100].
    #[arg(long, value_name = "COUNT")]
    http2_max_streams_per_connection: Option<u32>,
    /// Fraction of requests that get a GOAWAY, which makes the client reconnect; at most 0.02 [default: 0].
    #[arg(long, value_name = "PART")]
    goaway_chance: Option<f64>,
    /// How long to keep serving after the shutdown signal; `/readyz` fails during this time [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    shutdown_delay_duration: Option<Duration>,
    /// Directives of the Strict-Transport-Security header, such as max-age=31536000 [default: no such header].
    #[arg(long, value_name = "DIRECTIVES", value_delimiter = ',')]
    #[arg(in_backup = InBackup::Restored)]
    strict_transport_security_directives: Vec<String>,
    /// Regular expressions of allowed CORS origins, such as ^https://example\.com$ [default: none].
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',')]
    cors_allowed_origins: Vec<String>,
    /// Whether to serve /debug/pprof [default: true].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(weakened_by(Change::Becomes(Value::Bool(true)), "the API server serves /debug/pprof"))]
    profiling: Option<bool>,
    /// With `none`, the endpoints of the Service `kubernetes` are left to you. `master-count` is taken for `lease` [default: lease].
    #[arg(long, value_name = "TYPE", value_parser = ["lease", "master-count", "none"])]
    endpoint_reconciler_type: Option<String>,
    /// Metric families that the API server leaves out.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', scope = Scope::Cluster)]
    disabled_metrics: Vec<String>,
    /// Values that a label of the API server's metrics may have; others become `unexpected`. May be repeated.
    #[arg(long, value_name = "METRIC,LABEL=VALUES")]
    allow_metric_labels: Vec<String>,
    /// How long to retain events [default: 1h].
    #[arg(long, value_name = "DURATION", value_parser = duration, scope = Scope::Cluster)]
    event_ttl: Option<Duration>,
    /// How long changes stay in `coracle history`; 0s keeps none and deletes what is there [default: 168h].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    history_max_age: Option<Duration>,
    /// Disk space for the history, in MiB [default: 64].
    #[arg(long, value_name = "MIB")]
    history_max_size: Option<u32>,
    /// Port range for NodePort Services [default: 30000-32767].
    #[arg(long, value_name = "FIRST-LAST", value_parser = ports, scope = Scope::Cluster)]
    service_node_port_range: Option<RangeInclusive<u16>>,
}

/// Parses a port range: `30000-32767` or `30000+2767`.
fn ports(text: &str) -> Result<RangeInclusive<u16>, String> {
    let wrong = || "not a range of ports such as 30000-32767".to_owned();
    let number = |text: &str| text.trim().parse::<u16>().map_err(|_| wrong());
    let (first, last) = match (text.split_once('-'), text.split_once('+')) {
        (Some((first, last)), _) => (number(first)?, number(last)?),
        (None, Some((first, more))) => {
            let first = number(first)?;
            (first, first.checked_add(number(more)?).ok_or_else(wrong)?)
        }
        (None, None) => return Err(wrong()),
    };
    if first == 0 || last < first { Err(wrong()) } else { Ok(first..=last) }
}

/// Returns whether `text` is a valid Strict-Transport-Security directive. Source: `validateHSTSDirectives`.
fn is_directive(text: &str) -> bool {
    let is_age = || text.strip_prefix("max-age=").is_some_and(|age| !age.contains('='));
    matches!(text, "includeSubDomains" | "preload") || is_age()
}

impl ServingFlags {
    /// Validates the flags and builds the options. `given` holds the command-line flags, for `/flagz`.
    pub fn options(&self, given: Vec<(String, String)>) -> Result<ServingOptions> {
        let usual = ServingOptions::default();
        let goaway_chance = self.goaway_chance.unwrap_or(0.0);
        if !(0.0..=GOAWAY_CHANCE_MAX).contains(&goaway_chance) {
            bail!("--goaway-chance can not be less than 0 or greater than {GOAWAY_CHANCE_MAX}");
        }
        if self.http2_max_streams_per_connection == Some(0) {
            bail!("--http2-max-streams-per-connection can not be 0");
        }
        let request_timeout = self.request_timeout.unwrap_or(usual.request_timeout);
        if request_timeout.is_zero() {
            bail!("--request-timeout can not be 0");
        }
        if !self.strict_transport_security_directives.iter().all(|own| is_directive(own)) {
            bail!(
                "--strict-transport-security-directives invalid, allowed values: max-age=expireTime, includeSubDomains, preload"
            );
        }
        let reading = self.max_requests_inflight.unwrap_or(usual.max_requests_inflight);
        let writing = self.max_mutating_requests_inflight.unwrap_or(usual.max_mutating_requests_inflight);
        if reading == 0 && writing == 0 {
            bail!("--max-requests-inflight and --max-mutating-requests-inflight can not both be 0");
        }
        if self.endpoint_reconciler_type.as_deref() == Some("master-count") {
            complain!(
                "coracle: warning: --endpoint-reconciler-type=master-count is taken for lease: the servers find each other"
            );
        }
        Ok(ServingOptions {
            writes_endpoints: self.endpoint_reconciler_type.as_deref() != Some("none"),
            http2_max_streams_per_connection: self
                .http2_max_streams_per_connection
                .unwrap_or(usual.http2_max_streams_per_connection),
            max_requests_inflight: reading,
            max_mutating_requests_inflight: writing,
            request_timeout,
            min_request_timeout: self
                .min_request_timeout
                .map_or(usual.min_request_timeout, |seconds| Duration::from_secs(seconds.into())),
            shutdown_delay_duration: self.shutdown_delay_duration.unwrap_or_default(),
            goaway_chance,
            strict_transport_security_directives: self.strict_transport_security_directives.clone(),
            profiling: self.profiling.unwrap_or(true),
            metric_filter: MetricFilter::new(&self.disabled_metrics, &self.allow_metric_labels)?,
            flags: given,
            allowed_origins: AllowedOrigins::new(&self.cors_allowed_origins).map_err(anyhow::Error::msg)?,
            ..usual
        })
    }

    pub fn history(&self) -> coracle_supervisor::HistoryOptions {
        coracle_supervisor::HistoryOptions { age_max: self.history_max_age, mebibytes_max: self.history_max_size }
    }

    pub fn event_ttl(&self) -> Option<Duration> {
        self.event_ttl
    }

    pub fn node_ports(&self) -> Option<RangeInclusive<u16>> {
        self.service_node_port_range.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_are_known() {
        assert!(["max-age=31536000", "includeSubDomains", "preload"].into_iter().all(is_directive));
        assert!(!["", "foo", "max-age", "max-age=1=2"].into_iter().any(is_directive));
    }

    #[test]
    fn ranges_of_ports() {
        assert_eq!(ports("30000-32767"), Ok(30000..=32767));
        assert_eq!(ports("30000+10"), Ok(30000..=30010));
        for wrong in ["", "30000", "2-1", "0-1", "1-70000", "65535+1"] {
            assert!(ports(wrong).is_err(), "{wrong}");
        }
    }
}
