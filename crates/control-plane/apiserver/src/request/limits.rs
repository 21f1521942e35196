//! Request timeouts.

use std::time::Duration;

use coracle_api_meta::Status;

use super::RequestCtx;

/// Returns the request's `timeout` parameter, capped at the server's limit `max`.
/// Source: `k8s.io/apiserver/pkg/endpoints/filters/request_deadline.go`.
pub(crate) fn request_timeout(ctx: &RequestCtx, max: Duration) -> Result<Duration, Status> {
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
pub(crate) fn time_left(ctx: &RequestCtx, max: Duration) -> Duration {
    if ctx.info.is_long_running() {
        Duration::MAX
    } else {
        remaining(ctx, request_timeout(ctx, max).unwrap_or_default())
    }
}

/// Returns what remains of `timeout`, counted from the arrival of the request.
pub(crate) fn remaining(ctx: &RequestCtx, timeout: Duration) -> Duration {
    timeout.saturating_sub(ctx.started.elapsed())
}
