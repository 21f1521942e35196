//! Metrics, registered on the first request.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use coracle_monitor::metrics::{exponential_buckets, register_global};
use coracle_monitor::text::{Histogram, Text};
use coracle_tasks::locked;
use http::StatusCode;

const SECONDS: [f64; 9] = exponential_buckets(0.001, 4.0);

struct Metrics {
    /// By status code.
    requests: BTreeMap<u16, u64>,
    duration: Histogram,
}

static METRICS: LazyLock<Mutex<Metrics>> = LazyLock::new(|| {
    register_global(write);
    Mutex::new(Metrics { requests: BTreeMap::new(), duration: Histogram::new(&SECONDS) })
});

pub(crate) fn record(status: StatusCode, duration: Duration) {
    let mut metrics = locked(&METRICS);
    *metrics.requests.entry(status.as_u16()).or_default() += 1;
    metrics.duration.took(duration);
}

fn write(out: &mut Text) {
    let metrics = locked(&METRICS);
    let name = "coracle_ingress_requests_total";
    out.family(name, "counter", "Ingress requests by status code.");
    metrics.requests.iter().for_each(|(code, count)| out.sample(name, &format!("code=\"{code}\""), count));
    let name = "coracle_ingress_request_duration_seconds";
    out.family(name, "histogram", "Time to the response head.");
    out.histogram(name, "", &metrics.duration);
}
