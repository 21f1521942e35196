//! Request timeouts and in-flight request counts.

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

/// Counts a request as in flight until dropped.
pub(crate) struct InFlightGuard(Arc<AtomicUsize>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl InFlight {
    pub(crate) fn enter(&self, mutating: bool) -> InFlightGuard {
        let counter = if mutating { &self.mutating } else { &self.reading };
        counter.fetch_add(1, Ordering::Relaxed);
        InFlightGuard(Arc::clone(counter))
    }

    /// Returns the read-only and mutating counts, in that order.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.reading.load(Ordering::Relaxed), self.mutating.load(Ordering::Relaxed))
    }
}

/// Returns the request's `timeout` parameter, capped at the server's limit.
/// Source: `k8s.io/apiserver/pkg/endpoints/filters/request_deadline.go`.
pub(crate) fn request_timeout(ctx: &Ctx) -> Result<Duration, Status> {
    let max = ctx.server.config.options.request_timeout;
    let text = ctx.query.get("timeout");
    if text.is_empty() {
        return Ok(max);
    }
    let time = coracle_api_meta::duration::parse_clamped(text).map_err(|error| {
        Status::bad_request(format!("invalid timeout specified in the request URL - time: {error}"))
    })?;
    Ok(if time.is_zero() { max } else { time.min(max) })
}

/// Returns the time left until the request's deadline. Long-running requests have none: the `timeout` of a proxied
/// request is meant for the backend.
pub(crate) fn time_left(ctx: &Ctx) -> Duration {
    if ctx.info.is_long_running() { Duration::MAX } else { remaining(ctx, request_timeout(ctx).unwrap_or_default()) }
}

/// Returns what remains of `timeout`, counted from the arrival of the request.
pub(crate) fn remaining(ctx: &Ctx, timeout: Duration) -> Duration {
    timeout.saturating_sub(ctx.started.elapsed())
}
