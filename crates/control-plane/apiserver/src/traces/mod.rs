//! Exports a span for each sampled request to an OpenTelemetry collector. Source: KEP-647.

mod export;
mod span;

use coracle_grpc::otlp::Span;
use coracle_tasks::{Task, warn_limited};
use http::StatusCode;
use http::uri::Authority;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::sync::mpsc;

use crate::ServingOptions;
use crate::access::{self, AccessError};
use crate::egress::Network;
use crate::http::Ctx;

const VERSIONS: [&str; 3] =
    ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];
const COLLECTOR_PORT: u16 = 4317;
const MILLION: u32 = 1_000_000;
/// Further spans are dropped.
const QUEUED_SPANS_MAX: usize = 2048;

/// A validated TracingConfiguration.
#[derive(Debug, Clone)]
pub struct Tracing {
    collector: Authority,
    per_million: u32,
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

pub(crate) struct Tracer {
    per_million: u32,
    spans: mpsc::Sender<Span>,
}

impl Tracer {
    /// Starts the exporter if tracing is configured. It ends when the tracer is dropped.
    pub(crate) fn start(options: &ServingOptions) -> Option<Self> {
        let Tracing { collector, per_million } = options.tracing.clone()?;
        let proxy = options.egress.proxy(Network::ControlPlane).cloned();
        let (spans, queued) = mpsc::channel(QUEUED_SPANS_MAX);
        Task::finite("trace exporter", export::run(collector, proxy, queued)).spawn();
        Some(Self { per_million, spans })
    }

    /// Records a request whose response is ready, if it is sampled.
    pub(crate) fn record(&self, ctx: &Ctx, code: StatusCode) {
        let parent = span::Parent::of(ctx);
        let is_sampled =
            parent.as_ref().map_or_else(|| rand::random_ratio(self.per_million, MILLION), |parent| parent.is_sampled);
        if is_sampled && self.spans.try_send(span::of(ctx, code, parent)).is_err() {
            warn_limited!("dropped a span, because the collector of traces is too slow");
        }
    }
}
