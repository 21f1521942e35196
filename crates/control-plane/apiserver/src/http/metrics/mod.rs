//! Prometheus metrics, under upstream's names.

mod csr;
mod filter;
mod list_bytes;
mod pod_security;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_monitor::metrics::{Counters, Histograms};

use super::Ctx;
use super::request_info::RequestInfo;
use histogram::{Histogram, Text, label};

pub(crate) use coracle_client::metrics as histogram;
pub use filter::MetricFilter;
pub(crate) use list_bytes::ListBytes;
pub(crate) use requests::Requests;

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

    /// Renders only the observation counts.
    fn render_counts(&self, out: &mut Text, name: &str, first: &str, second: &str) {
        for (a, by_second) in &*self.all.lock().unwrap_or_else(PoisonError::into_inner) {
            for (b, histogram) in by_second {
                out.sample(name, &format!("{first}=\"{a}\",{second}=\"{}\"", label(b)), histogram.count());
            }
        }
    }

    fn render(&self, out: &mut Text, name: &str, first: &str, second: &str) {
        self.render_with_labels(out, name, first, second, "");
    }

    /// Renders with the constant labels `more`, which must end in a comma.
    fn render_with_labels(&self, out: &mut Text, name: &str, first: &str, second: &str, more: &str) {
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
    authentications: [AtomicU64; 2],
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
    /// Label values that [`MetricFilter`] has replaced.
    replaced_labels: AtomicU64,
    pub(crate) requests: Requests,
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
    deprecated: Mutex<BTreeSet<String>>,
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
            replaced_labels: AtomicU64::new(0),
            requests: Requests::default(),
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

    fn render_auxiliary(&self, out: &mut Text, ctx: &Ctx) {
        let attempts = "authentication_attempts";
        out.family(attempts, "counter", "Authentications by their result.");
        for (result, count) in ["failure", "success"].into_iter().zip(&self.authentications) {
            out.sample(attempts, &format!("result=\"{result}\""), count.load(Ordering::Relaxed));
        }
        for (name, count) in ctx.server.authenticator.account_tokens() {
            out.family(name, "counter", "Uses of tokens of service accounts.");
            out.sample(name, "", count);
        }
        self.pod_security.render(out);
        self.csr_durations.render(out);
        ctx.server.authenticator.render_metrics(out);
        if let Some(signer) = &ctx.server.config.tokens.signer {
            signer.render_metrics(out);
        }
        let errors = "apiserver_tls_handshake_errors_total";
        out.family(errors, "counter", "Connections whose TLS handshake failed.");
        out.sample(errors, "", self.handshake_errors.load(Ordering::Relaxed));
        let name = "aggregator_unavailable_apiservice";
        out.family(name, "gauge", "Whether the server of an APIService is unavailable.");
        for service in ctx.server.aggregation.services(&*ctx.server.store).all() {
            out.sample(name, &format!("name=\"{}\"", label(&service.name)), u8::from(!service.available));
        }
        let help = "Times that servers of APIServices became unavailable.";
        self.unavailable.render(out, "aggregator_unavailable_apiservice_total", help);
        let name = "apiserver_crd_conversion_webhook_request_total";
        self.conversions.render(out, name, "Reviews that conversion webhooks were asked for.");
        let name = "apiserver_crd_conversion_webhook_duration_seconds";
        self.conversion_durations.render(out, name, "Time that conversion webhooks took.");
        let name = "apiserver_admission_webhook_admission_duration_seconds";
        self.webhook_durations.render(out, name, "Time that admission webhooks took.");
        let name = "apiserver_admission_webhook_request_total";
        self.webhook_requests.render(out, name, "Calls of admission webhooks by status code.");
        let name = "apiserver_admission_webhook_rejection_count";
        self.webhook_rejections.render(out, name, "Writes that admission webhooks refused, or their failure.");
        let name = "apiserver_admission_webhook_fail_open_count";
        self.webhook_fail_opens.render(out, name, "Calls of admission webhooks that failed and were passed over.");
        let name = "apiserver_requested_deprecated_apis";
        out.family(name, "gauge", "Deprecated resources that were asked for.");
        for labels in &*self.deprecated.lock().unwrap_or_else(PoisonError::into_inner) {
            out.sample(name, labels, 1);
        }
        let name = "apiserver_client_certificate_expiration_seconds";
        out.family(name, "histogram", "What is left of the lives of client certificates when they are shown.");
        out.histogram(name, "", &self.certificates.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn render_store(&self, out: &mut Text, ctx: &Ctx) {
        let store = &ctx.server.store;
        let resources = ctx.server.resources();
        let estimate = "apiserver_resource_size_estimate_bytes";
        out.family(estimate, "gauge", "Bytes of the stored objects.");
        let mut all = 0;
        for resource in resources.stored() {
            let bytes = store.local_size(&resource.collection).1;
            all += bytes;
            out.sample(estimate, &format!("group=\"{}\",resource=\"{}\"", resource.group, resource.plural), bytes);
        }
        out.family("apiserver_storage_size_bytes", "gauge", "Bytes of all stored objects.");
        out.sample("apiserver_storage_size_bytes", "storage_cluster_id=\"embedded\"", all);
        out.family("etcd_requests_total", "counter", "Writes to the store by operation and type.");
        self.storage.render_counts(out, "etcd_requests_total", "operation", "type");
    }

    /// Renders `/metrics`.
    pub(crate) fn render(&self, ctx: &Ctx) -> String {
        let mut out = Text::default();
        render_static(&mut out, ctx.server.version());
        out.family("apiserver_current_inflight_requests", "gauge", "Requests that are worked on now.");
        let (reading, mutating) = ctx.server.in_flight.counts();
        for (kind, count) in [("mutating", mutating), ("readOnly", reading)] {
            out.sample("apiserver_current_inflight_requests", &format!("request_kind=\"{kind}\""), count);
        }
        ctx.server.flow_control.render(&mut out);
        for name in ["apiserver_storage_objects", "apiserver_resource_objects"] {
            out.family(name, "gauge", "Number of stored objects.");
            for resource in ctx.server.resources().stored() {
                let count = ctx.server.store.local_size(&resource.collection).0;
                let labels = if name == "apiserver_storage_objects" {
                    format!("resource=\"{}\"", resource.gvr().group_resource())
                } else {
                    format!("group=\"{}\",resource=\"{}\"", resource.group, resource.plural)
                };
                out.sample(name, &labels, count);
            }
        }
        out.family("etcd_request_duration_seconds", "histogram", "Time of writes to the store.");
        self.storage.render(&mut out, "etcd_request_duration_seconds", "operation", "type");
        let step = "apiserver_admission_step_admission_duration_seconds";
        out.family(step, "histogram", "Time of admission.");
        for (rejected, durations) in [false, true].into_iter().zip(&self.admission) {
            durations.render_with_labels(&mut out, step, "type", "operation", &format!("rejected=\"{rejected}\","));
        }
        let plugin = "apiserver_admission_controller_admission_duration_seconds";
        out.family(plugin, "histogram", "Time of the admission plugins that may wait for others.");
        for (step, source) in ["admit", "validate"].into_iter().zip(&self.plugins) {
            for (rejected, durations) in [false, true].into_iter().zip(source) {
                let more = format!("rejected=\"{rejected}\",type=\"{step}\",");
                durations.render_with_labels(&mut out, plugin, "name", "operation", &more);
            }
        }
        let source = &ctx.server.impersonation;
        let whole = "apiserver_impersonation";
        for (what, durations) in [("attempts", &source.attempts), ("authorization_attempts", &source.checks)] {
            let total = format!("{whole}_{what}_total");
            let time = format!("{whole}_{what}_duration_seconds");
            out.family(&total, "counter", "Attempts to act as somebody else, or checks of rights for that.");
            durations.render_counts(&mut out, &total, "mode", "decision");
            out.family(
                &time,
                "histogram",
                "Time of attempts to act as somebody else, or of checks of rights for that.",
            );
            durations.render(&mut out, &time, "mode", "decision");
        }
        self.render_store(&mut out, ctx);
        self.render_auxiliary(&mut out, ctx);
        self.requests.render(&mut out);
        ctx.server.audit.render(&mut out);
        self.lists.render(&mut out);
        histogram::render(&mut out);
        coracle_monitor::process::write(&mut out);
        if let Some(encryption) = &ctx.server.config.encryption {
            let server = crate::access::hash(crate::bootstrap::server_id().as_bytes());
            out.append(&encryption.metrics(&server));
        }
        ctx.server.config.options.metric_filter.apply(out.finish(), &self.replaced_labels)
    }
}

fn render_static(out: &mut Text, version: coracle_api_meta::KubeVersion) {
    out.family("kubernetes_build_info", "gauge", "Version of the API and of the program that serves it.");
    let program = env!("CARGO_PKG_VERSION");
    out.sample(
        "kubernetes_build_info",
        &format!(
            "git_version=\"{}+coracle.{program}\",major=\"1\",minor=\"{}\",platform=\"linux\"",
            version.release(),
            version.minor()
        ),
        1,
    );
}
