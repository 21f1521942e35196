//! How long requests may take, and how many are worked on.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_api_meta::Status;

use super::Ctx;

#[derive(Default)]
pub(crate) struct InFlight {
    reading: Arc<AtomicUsize>,
    mutating: Arc<AtomicUsize>,
}

/// Counted until dropped.
pub(crate) struct Place(Arc<AtomicUsize>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl InFlight {
    pub(crate) fn enter(&self, mutating: bool) -> Place {
        let counter = if mutating { &self.mutating } else { &self.reading };
        counter.fetch_add(1, Ordering::Relaxed);
        Place(Arc::clone(counter))
    }

    /// Reading, then mutating.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.reading.load(Ordering::Relaxed), self.mutating.load(Ordering::Relaxed))
    }
}

/// How long the request may take: what it says itself, within the server's limit.
/// Source: `k8s.io/apiserver/pkg/endpoints/filters/request_deadline.go`.
pub(crate) fn time_max(ctx: &Ctx) -> Result<Duration, Status> {
    let most = ctx.server.config.options.request_timeout;
    let text = ctx.query.get("timeout");
    if text.is_empty() {
        return Ok(most);
    }
    let time = coracle_api_meta::duration::parse_clamped(text)
        .map_err(|why| Status::bad_request(format!("invalid timeout specified in the request URL - time: {why}")))?;
    Ok(if time.is_zero() { most } else { time.min(most) })
}

/// What is left of that for what the request waits for. A `timeout` of a request through a proxy is for who answers it.
pub(crate) fn time_left(ctx: &Ctx) -> Duration {
    if ctx.info.is_long_running() { Duration::MAX } else { left_of(ctx, time_max(ctx).unwrap_or_default()) }
}

/// What is left of `time_max`, which began when the request came.
pub(crate) fn left_of(ctx: &Ctx, time_max: Duration) -> Duration {
    time_max.saturating_sub(ctx.begun.elapsed())
}
