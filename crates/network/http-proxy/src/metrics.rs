//! Counts requests.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use coracle_monitor::metrics::exponential_buckets;
use coracle_monitor::text::{Histogram, Text};
use coracle_tasks::locked;
use http::StatusCode;

const SECONDS: [f64; 9] = exponential_buckets(0.001, 4.0);

/// Requests by status code, and their durations.
pub(crate) struct Metrics(Mutex<(BTreeMap<u16, u64>, Histogram)>);

impl Default for Metrics {
    fn default() -> Self {
        Self(Mutex::new((BTreeMap::new(), Histogram::new(&SECONDS))))
    }
}

impl Metrics {
    pub fn record(&self, status: StatusCode, duration: Duration) {
        let (requests, durations) = &mut *locked(&self.0);
        *requests.entry(status.as_u16()).or_default() += 1;
        durations.took(duration);
    }

    pub fn encode(&self) -> String {
        let (requests, durations) = locked(&self.0).clone();
        let mut out = Text::default();
        let name = "coracle_ingress_requests_total";
        out.family(name, "counter", "Ingress requests by status code.");
        requests.iter().for_each(|(code, count)| out.sample(name, &format!("code=\"{code}\""), count));
        let name = "coracle_ingress_request_duration_seconds";
        out.family(name, "histogram", "Time to the response head.");
        out.histogram(name, "", &durations);
        out.finish()
    }
}
