//! KMS plugin metrics, under upstream's names. Source: `.../encrypt/envelope/metrics/metrics.go`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use coracle_monitor::metrics::exponential_buckets;
use coracle_monitor::text::{Histogram, Text, label};
use data_encoding::HEXLOWER;

/// Maximum number of key IDs with their own series.
const KEYS_MAX: usize = 100;
const CALL_SECONDS: [f64; 20] = exponential_buckets(0.0001, 2.0);

const USES: Family =
    ["apiserver_envelope_encryption_key_id_hash_total", "counter", "Values read or written with a key."];
const LAST_USE: Family =
    ["apiserver_envelope_encryption_key_id_hash_last_timestamp_seconds", "gauge", "When a key was last used."];
const LAST_STATUS: Family = [
    "apiserver_envelope_encryption_key_id_hash_status_last_timestamp_seconds",
    "gauge",
    "When a plugin last reported a key.",
];
const INVALID: Family =
    ["apiserver_envelope_encryption_invalid_key_id_from_status_total", "counter", "Invalid key IDs from a plugin."];
const DEKS: Family = ["apiserver_envelope_encryption_dek_source_cache_size", "gauge", "Cached data encryption keys."];
const CALLS: Family =
    ["apiserver_envelope_encryption_kms_operations_latency_seconds", "histogram", "Duration of calls to a plugin."];

/// Returns `sha256:<digest>`, the form in which key IDs are exposed.
pub(crate) fn hash(text: &str) -> String {
    format!("sha256:{}", HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    FromStorage,
    ToStorage,
}

impl Direction {
    fn name(self) -> &'static str {
        match self {
            Self::FromStorage => "from_storage",
            Self::ToStorage => "to_storage",
        }
    }
}

/// The name, kind and help of a metric family.
pub(crate) type Family = [&'static str; 3];

/// Samples grouped by metric family, so that those of all providers are rendered together.
#[derive(Default)]
pub(crate) struct MetricFamilies(BTreeMap<Family, Text>);

impl MetricFamilies {
    pub(crate) fn add(&mut self, family: Family, labels: &str, value: impl Display) {
        self.text(family).sample(family[0], labels, value);
    }

    pub(crate) fn finish(self) -> String {
        self.0.into_values().map(Text::finish).collect()
    }

    fn text(&mut self, family: Family) -> &mut Text {
        self.0.entry(family).or_insert_with_key(|[name, kind, help]| {
            let mut text = Text::default();
            text.family(name, kind, help);
            text
        })
    }
}

#[derive(Default)]
struct Inner {
    used: BTreeMap<(Direction, String), (u64, f64)>,
    reported: BTreeMap<String, f64>,
    calls: BTreeMap<(&'static str, &'static str), Histogram>,
    invalid: BTreeMap<&'static str, u64>,
}

#[derive(Default)]
pub(super) struct Metrics(Mutex<Inner>);

pub(crate) fn now_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map(|since| since.as_secs_f64()).unwrap_or_default()
}

impl Metrics {
    fn inner(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a value was read or written with this key.
    pub(super) fn used(&self, direction: Direction, key_id: &str) {
        let mut inner = self.inner();
        let key = (direction, hash(key_id));
        if inner.used.len() >= KEYS_MAX && !inner.used.contains_key(&key) {
            return;
        }
        let entry = inner.used.entry(key).or_default();
        *entry = (entry.0 + 1, now_seconds());
    }

    /// Records that the plugin reported this key in its status.
    pub(super) fn reported(&self, key_id: &str) {
        let mut inner = self.inner();
        if inner.reported.len() < KEYS_MAX {
            inner.reported.insert(hash(key_id), now_seconds());
        }
    }

    pub(super) fn called(&self, method: &'static str, code: &'static str, elapsed: Duration) {
        self.inner().calls.entry((method, code)).or_insert_with(|| Histogram::new(&CALL_SECONDS)).took(elapsed);
    }

    pub(super) fn invalid(&self, code: &'static str) {
        *self.inner().invalid.entry(code).or_default() += 1;
    }

    pub(super) fn render(&self, out: &mut MetricFamilies, server: &str, provider: &str, deks: usize) {
        let inner = self.inner();
        let provider = format!("provider_name=\"{}\"", label(provider));
        let server = format!("apiserver_id_hash=\"{server}\"");
        for ((direction, key), (count, at)) in &inner.used {
            let direction = direction.name();
            let labels = format!("{server},transformation_type=\"{direction}\",{provider},key_id_hash=\"{key}\"");
            out.add(USES, &labels, count);
            out.add(LAST_USE, &labels, at);
        }
        for (key, at) in &inner.reported {
            out.add(LAST_STATUS, &format!("{server},{provider},key_id_hash=\"{key}\""), at);
        }
        for (code, count) in &inner.invalid {
            out.add(INVALID, &format!("{provider},error=\"{code}\""), count);
        }
        out.add(DEKS, &provider, deks);
        for ((method, code), calls) in &inner.calls {
            let labels =
                format!("{provider},method_name=\"/v2.KeyManagementService/{method}\",grpc_status_code=\"{code}\"");
            out.text(CALLS).histogram(CALLS[0], &labels, calls);
        }
    }
}
