//! Parses a TracingConfiguration.

use http::uri::Authority;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::access::{self, AccessError};

const VERSIONS: [&str; 3] =
    ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];

pub(crate) const COLLECTOR_PORT: u16 = 4317;

pub(crate) const MILLION: u32 = 1_000_000;

/// A validated TracingConfiguration.
#[derive(Debug, Clone)]
pub struct Tracing {
    pub(crate) collector: Authority,
    pub(crate) per_million: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Configuration {
    #[serde(rename = "apiVersion")]
    _version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    endpoint: Option<String>,
    #[serde(default)]
    sampling_rate_per_million: u32,
}

impl Tracing {
    /// Parses and validates the file.
    pub fn parse(text: &str) -> Result<Self, AccessError> {
        let config: Configuration = access::read(text, "TracingConfiguration", &VERSIONS)?;
        if config.sampling_rate_per_million > MILLION {
            return Err(AccessError::new("samplingRatePerMillion must not be more than one million"));
        }

        let endpoint = config.endpoint.unwrap_or_else(|| format!("localhost:{COLLECTOR_PORT}"));
        let collector =
            endpoint.trim_start_matches("dns:///").parse::<Authority>().ok().filter(|it| it.port().is_some());
        let collector = collector.ok_or_else(|| AccessError::new(format!("endpoint {endpoint:?} is not HOST:PORT")))?;
        Ok(Self { collector, per_million: config.sampling_rate_per_million })
    }
}
