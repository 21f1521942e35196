//! Metrics of configuration reloads. Source: `encryptionconfig/metrics/metrics.go`.

use std::sync::{Mutex, PoisonError};

use crate::kms::{Family, MetricFamilies, hash, now_seconds};

const RELOADS: Family =
    ["apiserver_encryption_config_controller_automatic_reloads_total", "counter", "Reloads by result."];
const LAST_RELOAD: Family = [
    "apiserver_encryption_config_controller_automatic_reload_last_timestamp_seconds",
    "gauge",
    "When the last reload with a result was.",
];
const ACTIVE: Family =
    ["apiserver_encryption_config_controller_last_config_info", "gauge", "The configuration in use."];

#[derive(Default)]
struct Inner {
    /// The count and the time of the latest one.
    success: (u64, f64),
    failure: (u64, f64),
    /// Hash of the active configuration.
    hash: Option<String>,
}

pub(crate) struct ReloadMetrics(Mutex<Inner>);

impl ReloadMetrics {
    pub(crate) fn new(configuration: Option<&str>) -> Self {
        Self(Mutex::new(Inner { hash: configuration.map(hash), ..Inner::default() }))
    }

    pub(crate) fn record(&self, configuration: &str, success: bool) {
        let mut inner = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if success {
            inner.hash = Some(hash(configuration));
        }
        let entry = if success { &mut inner.success } else { &mut inner.failure };
        *entry = (entry.0 + 1, now_seconds());
    }

    pub(crate) fn render(&self, out: &mut MetricFamilies, server: &str) {
        let inner = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let server = format!("apiserver_id_hash=\"{server}\"");
        for (status, (count, at)) in [("success", inner.success), ("failure", inner.failure)] {
            if count > 0 {
                let labels = format!("{server},status=\"{status}\"");
                out.add(RELOADS, &labels, count);
                out.add(LAST_RELOAD, &labels, at);
            }
        }
        if let Some(hash) = &inner.hash {
            out.add(ACTIVE, &format!("{server},hash=\"{hash}\""), 1);
        }
    }
}
