//! Exports a span for each sampled request to an OpenTelemetry collector. Source: KEP-647.

mod export;
mod span;

use coracle_grpc::otlp::Span;
use coracle_tasks::{Task, warn_limited};
use http::StatusCode;
use tokio::sync::mpsc;

use super::Ctx;
use crate::config::egress::Network;
use crate::config::serving::ServingOptions;
use crate::config::tracing::{MILLION, Tracing};

/// Further spans are dropped.
const QUEUED_SPANS_MAX: usize = 2048;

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
