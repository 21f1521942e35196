//! Prometheus metrics, under upstream's names.

mod csr;
mod list_bytes;
mod list_counts;
mod pod_security;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_monitor::metrics::{Counters, Histograms};

use crate::request::request_info::RequestInfo;
use histogram::{Histogram, Text, label};

pub(crate) use coracle_client::metrics as histogram;
pub(crate) use list_bytes::ListBytes;

/// Buckets of storage latency, in seconds. Source: `etcd_request_duration_seconds`.
const STEPS: [f64; 14] = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 2.0, 5.0, 10.0];
/// Buckets of remaining certificate lifetime, in seconds.
/// Source: `apiserver_client_certificate_expiration_seconds`.
const CERTIFICATE_SECONDS: [f64; 15] = [
    0.0,
    1800.0,
    3600.0,
    7200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
    31_536_000.0,
];
/// Buckets of admission latency, in seconds. Source: `apiserver_admission_step_admission_duration_seconds`.
const ADMISSION_STEPS: [f64; 6] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5];
/// Limit on label pairs per metric.
const PAIRS_MAX: usize = 2048;

/// Duration histograms with two labels.
pub(crate) struct Durations {
    all: Mutex<BTreeMap<&'static str, BTreeMap<String, Histogram>>>,
    bounds: &'static [f64],
}

impl Default for Durations {
    fn default() -> Self {
        Self::new(&STEPS)
    }
}

impl Durations {
    fn new(bounds: &'static [f64]) -> Self {
        Self { all: Mutex::default(), bounds }
    }

    pub(crate) fn took(&self, first: &'static str, second: &str, time: Duration) {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        let by_second = all.entry(first).or_default();
        if let Some(histogram) = by_second.get_mut(second) {
            return histogram.took(time);
        }
        if by_second.len() < PAIRS_MAX {
            by_second.entry(second.to_owned()).or_insert_with(|| Histogram::new(self.bounds)).took(time);
        }
    }

    /// Keeps only the series whose second label is one of `values`.
    pub(crate) fn retain(&self, values: &BTreeSet<&str>) {
        for by_second in coracle_tasks::locked(&self.all).values_mut() {
            by_second.retain(|second, _| values.contains(second.as_str()));
        }
    }

    /// Renders only the observation counts.
    pub(crate) fn render_counts(&self, out: &mut Text, name: &str, first: &str, second: &str) {
        for (a, by_second) in &*self.all.lock().unwrap_or_else(PoisonError::into_inner) {
            for (b, histogram) in by_second {
                out.sample(name, &format!("{first}=\"{a}\",{second}=\"{}\"", label(b)), histogram.count());
            }
        }
    }

    pub(crate) fn render(&self, out: &mut Text, name: &str, first: &str, second: &str) {
        self.render_with_labels(out, name, first, second, "");
    }

    /// Renders with the constant labels `more`, which must end in a comma.
    pub(crate) fn render_with_labels(&self, out: &mut Text, name: &str, first: &str, second: &str, more: &str) {
        for (a, by_second) in &*self.all.lock().unwrap_or_else(PoisonError::into_inner) {
            for (b, histogram) in by_second {
                out.histogram(name, &format!("{more}{first}=\"{a}\",{second}=\"{}\"", label(b)), histogram);
            }
        }
    }
}

pub(crate) struct Metrics {
    pub(crate) started: jiff::Timestamp,
    /// Failed and successful authentications.
    pub(crate) authentications: [AtomicU64; 2],
    pub(crate) handshake_errors: AtomicU64,
    /// Times that aggregated servers became unavailable.
    pub(crate) unavailable: Counters,
    pub(crate) conversions: Counters,
    pub(crate) conversion_durations: Histograms,
    pub(crate) webhook_durations: Histograms,
    pub(crate) webhook_requests: Counters,
    pub(crate) webhook_rejections: Counters,
    /// Failed calls that `failurePolicy` ignored.
    pub(crate) webhook_fail_opens: Counters,
    /// Results of health checks, for `/metrics/slis`.
    pub(crate) health_checks: Counters,
    pub(crate) pod_security: pod_security::PodSecurity,
    pub(crate) csr_durations: csr::CsrDurations,
    pub(crate) list_counts: list_counts::ListCounts,
    /// Label values that the metric filter has replaced.
    pub(crate) replaced_labels: AtomicU64,
    pub(crate) lists: Arc<ListBytes>,
    /// By operation and collection.
    pub(crate) storage: Durations,
    /// By step and operation, for admitted and for rejected requests.
    pub(crate) admission: [Durations; 2],
    /// By plugin and operation, for asynchronous plugins. Indexed by mutating or validating, then by admitted or
    /// rejected.
    pub(crate) plugins: [[Durations; 2]; 2],
    /// Remaining lifetimes of client certificates.
    pub(crate) certificates: Mutex<Histogram>,
    /// Labels of the deprecated resources that were requested.
    pub(crate) deprecated: Mutex<BTreeSet<String>>,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Self {
            started: crate::time::now(),
            authentications: Default::default(),
            handshake_errors: AtomicU64::new(0),
            unavailable: Counters::default(),
            conversions: Counters::default(),
            conversion_durations: Histograms::new(&STEPS),
            webhook_durations: Histograms::new(&STEPS),
            webhook_requests: Counters::default(),
            webhook_rejections: Counters::default(),
            webhook_fail_opens: Counters::default(),
            health_checks: Counters::default(),
            pod_security: pod_security::PodSecurity::new(),
            csr_durations: csr::CsrDurations::default(),
            list_counts: list_counts::ListCounts::default(),
            replaced_labels: AtomicU64::new(0),
            lists: Arc::default(),
            storage: Durations::default(),
            admission: [(); 2].map(|()| Durations::new(&ADMISSION_STEPS)),
            plugins: [(); 2].map(|()| [(); 2].map(|()| Durations::new(&ADMISSION_STEPS))),
            certificates: Mutex::new(Histogram::new(&CERTIFICATE_SECONDS)),
            deprecated: Mutex::default(),
        }
    }

    pub(crate) fn record_authentication(&self, succeeded: bool) {
        let [failed, successful] = &self.authentications;
        (if succeeded { successful } else { failed }).fetch_add(1, Ordering::Relaxed);
    }

    /// Records the expiry of a presented client certificate.
    pub(crate) fn record_client_certificate(&self, expires: jiff::Timestamp) {
        let left = expires.duration_since(crate::time::now()).as_secs_f64();
        self.certificates.lock().unwrap_or_else(PoisonError::into_inner).observe(left);
    }

    pub(crate) fn record_deprecated_api(&self, info: &RequestInfo, removal: &str) {
        let group = &info.group;
        let version = &info.version;
        let resource = &info.resource;
        let labels = format!(
            "group=\"{group}\",removed_release=\"{removal}\",resource=\"{resource}\",subresource=\"{}\",version=\"{version}\"",
            info.subresource
        );
        let mut seen = self.deprecated.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.len() < PAIRS_MAX {
            seen.insert(labels);
        }
    }

    /// `is_served` gets a group, a version and a resource.
    pub(crate) fn retain_deprecated(&self, is_served: &dyn Fn(&str, &str, &str) -> bool) {
        coracle_tasks::locked(&self.deprecated)
            .retain(|it| is_served(value_of(it, "group"), value_of(it, "version"), value_of(it, "resource")));
    }

    pub(crate) fn retain_webhooks(&self, names: &BTreeSet<String>) {
        let exists = |labels: &str| names.contains(value_of(labels, "name"));
        self.webhook_durations.retain(&exists);
        for family in [&self.webhook_requests, &self.webhook_rejections, &self.webhook_fail_opens] {
            family.retain(&exists);
        }
    }

    pub(crate) fn retain_api_services(&self, names: &BTreeSet<String>) {
        self.unavailable.retain(&|labels| names.contains(value_of(labels, "name")));
    }
}

/// Returns the value of a label in a label set. The value must need no escaping, as a DNS name does not.
fn value_of<'a>(labels: &'a str, key: &str) -> &'a str {
    let value = labels.split(',').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
    value.unwrap_or_default().trim_matches('"')
}
