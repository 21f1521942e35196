//! Metrics, registered on the first request.

use std::sync::LazyLock;
use std::time::Duration;

use coracle_monitor::metrics::{Counter, Family, Histogram, exponential_buckets, register_global};
use http::StatusCode;

struct Metrics {
    requests: Family<[(&'static str, u16); 1], Counter>,
    duration: Histogram,
}

static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let metrics = Metrics { requests: Family::default(), duration: Histogram::new(exponential_buckets(0.001, 4.0, 9)) };
    register_global("coracle_ingress_requests", "Ingress requests by status code", metrics.requests.clone());
    register_global("coracle_ingress_request_duration_seconds", "Time to the response head", metrics.duration.clone());
    metrics
});

pub(crate) fn record(status: StatusCode, duration: Duration) {
    METRICS.requests.get_or_create(&[("code", status.as_u16())]).inc();
    METRICS.duration.observe(duration.as_secs_f64());
}
