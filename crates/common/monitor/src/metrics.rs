//! Metric types and registries. Counters are registered without `_total`, and help texts without the final period.

use std::sync::{LazyLock, Mutex, PoisonError};

pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::family::Family;
pub use prometheus_client::metrics::gauge::Gauge;
pub use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
pub use prometheus_client::registry::{Metric, Registry};

/// A gauge of fractional values.
pub type FloatGauge = Gauge<f64, std::sync::atomic::AtomicU64>;

static GLOBAL: LazyLock<Mutex<Registry>> = LazyLock::new(Mutex::default);

/// Registers a metric that belongs to the process rather than to one component. Call it once per name.
pub fn register_global(name: &str, help: &str, metric: impl Metric) {
    GLOBAL.lock().unwrap_or_else(PoisonError::into_inner).register(name, help, metric);
}

/// Encodes a registry in the Prometheus text format.
#[must_use]
pub fn encode(registry: &Registry) -> String {
    let mut out = String::new();
    prometheus_client::encoding::prometheus_text::encode(&mut out, registry).expect("writing to a String cannot fail");
    out
}

/// Encodes the `process_*` metrics and those of [`register_global`].
#[must_use]
pub fn encode_global() -> String {
    encode(&crate::process::snapshot()) + &encode(&GLOBAL.lock().unwrap_or_else(PoisonError::into_inner))
}
