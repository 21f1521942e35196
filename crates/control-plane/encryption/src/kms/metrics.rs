//! KMS plugin metrics, under upstream's names. Source: `.../encrypt/envelope/metrics/metrics.go`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;

const SUBSYSTEM: &str = "apiserver_envelope_encryption";
/// Maximum number of key IDs with their own series.
const KEYS_MAX: usize = 100;
const FIRST_BOUND_SECONDS: f64 = 0.0001;
const BOUNDS: usize = 20;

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

/// Samples grouped by metric family, so that those of all providers are rendered together.
#[derive(Default)]
pub(crate) struct MetricFamilies(BTreeMap<(&'static str, &'static str), Vec<String>>);

impl MetricFamilies {
    pub(crate) fn add(&mut self, kind: &'static str, name: &'static str, line: String) {
        self.0.entry((name, kind)).or_default().push(line);
    }

    /// Renders the text exposition format, prefixing each name with `subsystem`.
    pub(crate) fn text(&self, subsystem: &str) -> String {
        let mut out = String::new();
        for ((name, kind), lines) in &self.0 {
            let _ = writeln!(out, "# TYPE {subsystem}_{name} {kind}");
            lines.iter().for_each(|line| {
                let _ = writeln!(out, "{subsystem}_{name}{line}");
            });
        }
        out
    }

    pub(crate) fn envelope(&self) -> String {
        self.text(SUBSYSTEM)
    }
}

#[derive(Default)]
struct Calls {
    buckets: [u64; BOUNDS + 1],
    seconds: f64,
}

#[derive(Default)]
struct Inner {
    used: BTreeMap<(Direction, String), (u64, f64)>,
    reported: BTreeMap<String, f64>,
    calls: BTreeMap<(&'static str, &'static str), Calls>,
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
        let mut inner = self.inner();
        let entry = inner.calls.entry((method, code)).or_default();
        let bound = (0..BOUNDS).find(|at| elapsed.as_secs_f64() <= bound(*at)).unwrap_or(BOUNDS);
        if let Some(count) = entry.buckets.get_mut(bound) {
            *count += 1;
        }
        entry.seconds += elapsed.as_secs_f64();
    }

    pub(super) fn invalid(&self, code: &'static str) {
        *self.inner().invalid.entry(code).or_default() += 1;
    }

    pub(super) fn render(&self, out: &mut MetricFamilies, server: &str, provider: &str, deks: usize) {
        let inner = self.inner();
        let provider = format!("provider_name=\"{}\"", provider.replace('\\', "\\\\").replace('"', "\\\""));
        let server = format!("apiserver_id_hash=\"{server}\"");
        for ((direction, key), (count, at)) in &inner.used {
            let direction = direction.name();
            let labels = format!("{{{server},transformation_type=\"{direction}\",{provider},key_id_hash=\"{key}\"}}");
            out.add("counter", "key_id_hash_total", format!("{labels} {count}"));
            out.add("gauge", "key_id_hash_last_timestamp_seconds", format!("{labels} {at}"));
        }
        for (key, at) in &inner.reported {
            let line = format!("{{{server},{provider},key_id_hash=\"{key}\"}} {at}");
            out.add("gauge", "key_id_hash_status_last_timestamp_seconds", line);
        }
        for (code, count) in &inner.invalid {
            out.add("counter", "invalid_key_id_from_status_total", format!("{{{provider},error=\"{code}\"}} {count}"));
        }
        out.add("gauge", "dek_source_cache_size", format!("{{{provider}}} {deks}"));
        for ((method, code), calls) in &inner.calls {
            let labels =
                format!("{provider},method_name=\"/v2.KeyManagementService/{method}\",grpc_status_code=\"{code}\"");
            let mut cumulative = 0;
            let name = "kms_operations_latency_seconds";
            for (at, count) in calls.buckets.iter().enumerate() {
                cumulative += count;
                let bound = if at == BOUNDS { "+Inf".to_owned() } else { bound(at).to_string() };
                out.add("histogram", name, format!("_bucket{{{labels},le=\"{bound}\"}} {cumulative}"));
            }
            out.add("histogram", name, format!("_sum{{{labels}}} {}", calls.seconds));
            out.add("histogram", name, format!("_count{{{labels}}} {cumulative}"));
        }
    }
}

fn bound(at: usize) -> f64 {
    (0..at).fold(FIRST_BOUND_SECONDS, |bound, _| bound * 2.0)
}
