//! Request metrics by verb, resource and status code. Source: `k8s.io/apiserver/pkg/endpoints/metrics`.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Mutex, PoisonError};

use coracle_api_meta::Gvr;

use super::Ctx;
use crate::metrics::histogram::{Histogram, Text, label};
use crate::request::request_info::RequestInfo;
use crate::storage::resources::Resources;

/// Buckets of request latency, in seconds. Source: `apiserver_request_duration_seconds`.
static SECONDS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0,
    45.0, 60.0,
];
/// Buckets of response size, in bytes. Source: `apiserver_response_sizes`.
const BYTES: [f64; 7] = [1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
/// Limit on label sets.
const SERIES_MAX: usize = 6144;
/// Beyond this many, custom resources get no more, which leaves room for the built-in resources.
const CUSTOM_SERIES_MAX: usize = 4096;

/// The labels of a request.
#[derive(Debug, Clone, Copy, Hash)]
struct Labels<'a> {
    verb: &'a str,
    scope: &'a str,
    group: &'a str,
    version: &'a str,
    resource: &'a str,
    subresource: &'a str,
    dry_run: &'a str,
}

struct Series {
    labels: String,
    gvr: Gvr,
    seconds: Histogram,
    /// Latency without the time spent in webhooks and queues.
    sli_seconds: Histogram,
    bytes: Histogram,
    /// By status code and client.
    codes: Vec<((u16, &'static str), u64)>,
    dropped: u64,
    timed_out: u64,
    running: u64,
}

impl Series {
    fn ended(&mut self, code: u16, client: &'static str) {
        match self.codes.iter_mut().find(|(key, _)| *key == (code, client)) {
            Some((_, count)) => *count += 1,
            None => self.codes.push(((code, client), 1)),
        }
    }
}

#[derive(Default)]
pub(crate) struct Requests(Mutex<HashMap<u64, Series>>);

/// Returns upstream's `verb` label.
fn verb(info: &RequestInfo) -> &'static str {
    if matches!(info.subresource.as_str(), "log" | "exec" | "attach" | "portforward" | "proxy") {
        return "CONNECT";
    }
    match info.verb.as_str() {
        "create" => "POST",
        "update" => "PUT",
        "patch" => "PATCH",
        "delete" | "deletecollection" => "DELETE",
        "list" => "LIST",
        "watch" => "WATCH",
        "get" | "head" => "GET",
        _ => "other",
    }
}

fn scope(info: &RequestInfo) -> &'static str {
    match (info.is_resource, info.name.is_empty() && info.verb != "create", info.namespace.is_empty()) {
        (false, ..) => "",
        (true, false, _) => "resource",
        (true, true, false) => "namespace",
        (true, true, true) => "cluster",
    }
}

/// Returns a request's labels. Those of unknown resources are left empty, because clients could create any number.
fn labels(info: &RequestInfo, is_known: bool) -> Labels<'_> {
    let text = |value| if is_known { value } else { "" };
    Labels {
        verb: verb(info),
        scope: scope(info),
        group: text(&info.group),
        version: text(&info.version),
        resource: text(&info.resource),
        subresource: if info.is_resource { text(&info.subresource) } else { known_path(&info.path) },
        dry_run: "",
    }
}

/// Source: `cleanDryRun`.
fn dry_run(ctx: &Ctx) -> &'static str {
    match ctx.dry_run() {
        Ok(false) => "",
        Ok(true) => "All",
        Err(_) => "invalid",
    }
}

/// Returns the control plane component named by the user agent, or an empty string.
fn system_client(ctx: &Ctx) -> &'static str {
    const KNOWN: [&str; 4] =
        ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "cluster-policy-controller"];
    let name = ctx.user_agent().split('/').next().unwrap_or_default();
    KNOWN.into_iter().find(|known| *known == name).unwrap_or_default()
}

/// Returns a request's labels, including those derived from its query and headers.
fn labels_of(ctx: &Ctx, is_known: bool) -> Labels<'_> {
    let labels = Labels { dry_run: dry_run(ctx), ..labels(&ctx.info, is_known) };
    let applies = |kind: &http::HeaderValue| kind == "application/apply-patch+yaml";
    if labels.verb == "PATCH" && ctx.headers.get(http::header::CONTENT_TYPE).is_some_and(applies) {
        return Labels { verb: "APPLY", ..labels };
    }
    labels
}

/// Returns the path if upstream reports it as a label, or else an empty string.
fn known_path(path: &str) -> &str {
    const KNOWN: [&str; 6] = ["/healthz", "/livez", "/readyz", "/metrics", "/version", "/openapi/v2"];
    KNOWN.into_iter().find(|known| *known == path).unwrap_or_default()
}

impl Labels<'_> {
    fn key(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }

    fn text(&self) -> String {
        format!(
            "component=\"apiserver\",dry_run=\"{}\",group=\"{}\",resource=\"{}\",scope=\"{}\",subresource=\"{}\",verb=\"{}\",version=\"{}\"",
            self.dry_run,
            label(self.group),
            label(self.resource),
            self.scope,
            label(self.subresource),
            self.verb,
            label(self.version)
        )
    }
}

impl Requests {
    /// Updates the request's series. Only the first request for a resource has to check that it is served.
    fn count(&self, ctx: &Ctx, change: impl FnOnce(&mut Series)) {
        let named = labels_of(ctx, ctx.info.is_resource).key();
        if let Some(series) = self.0.lock().unwrap_or_else(PoisonError::into_inner).get_mut(&named) {
            return change(series);
        }
        self.with(labels_of(ctx, ctx.is_known()), change);
    }

    fn with(&self, labels: Labels<'_>, change: impl FnOnce(&mut Series)) {
        let key = labels.key();
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(series) = all.get_mut(&key) {
            return change(series);
        }
        let is_built_in = coracle_api_types::catalogue::CATALOGUE.iter().any(|row| row.group == labels.group);
        let series_max = if is_built_in { SERIES_MAX } else { CUSTOM_SERIES_MAX };
        if all.len() < series_max {
            let new = Series {
                labels: labels.text(),
                gvr: Gvr::new(labels.group, labels.version, labels.resource),
                seconds: Histogram::new(&SECONDS),
                sli_seconds: Histogram::new(&SECONDS[2..]),
                bytes: Histogram::new(&BYTES),
                codes: Vec::new(),
                dropped: 0,
                timed_out: 0,
                running: 0,
            };
            change(all.entry(key).or_insert(new));
        }
    }

    /// Records a completed request. Response sizes are recorded for reads only.
    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn observe(&self, ctx: &Ctx, code: u16, bytes: u64) {
        let took = ctx.started.elapsed();
        let sli = took.saturating_sub(ctx.wait_time());
        let client = system_client(ctx);
        self.count(ctx, |series| {
            series.seconds.took(took);
            series.sli_seconds.took(sli);
            series.ended(code, client);
            if matches!(ctx.info.verb.as_str(), "get" | "list") {
                series.bytes.observe(bytes as f64);
            }
        });
    }

    /// Records a request that flow control rejected.
    pub(crate) fn record_dropped(&self, ctx: &Ctx) {
        self.count(ctx, |series| {
            series.dropped += 1;
            series.ended(429, "");
        });
    }

    /// Records a request that was ended by its timeout, or by its client.
    pub(crate) fn record_timed_out(&self, ctx: &Ctx) {
        self.count(ctx, |series| series.timed_out += 1);
    }

    /// Drops the series of deleted CRDs.
    pub(crate) fn forget_unserved(&self, resources: &Resources) {
        let mut all = coracle_tasks::locked(&self.0);
        all.retain(|_, Series { gvr, running, .. }| {
            *running > 0 || gvr.resource.is_empty() || resources.find(&gvr.group, &gvr.version, &gvr.resource).is_some()
        });
        all.shrink_to_fit();
    }

    /// Records the start or end of a long-running request. `is_known` must be its value at the start.
    pub(crate) fn record_long_running(&self, info: &RequestInfo, is_known: bool, begins: bool) {
        self.with(labels(info, is_known), |series| {
            series.running = if begins { series.running + 1 } else { series.running.saturating_sub(1) };
        });
    }

    pub(crate) fn render(&self, out: &mut Text) {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut all: Vec<&Series> = all.values().collect();
        all.sort_by(|a, b| a.labels.cmp(&b.labels));
        out.family("apiserver_request_total", "counter", "Requests by verb, resource and HTTP status code.");
        for series in &all {
            for ((code, client), count) in &series.codes {
                let client = if client.is_empty() { String::new() } else { format!(",system_client=\"{client}\"") };
                out.sample("apiserver_request_total", &format!("code=\"{code}\",{}{client}", series.labels), count);
            }
        }
        let name = "apiserver_request_duration_seconds";
        out.family(name, "histogram", "Time to answer by verb and resource.");
        let timed = || all.iter().filter(|series| series.seconds.count() > 0);
        timed().for_each(|series| out.histogram(name, &series.labels, &series.seconds));
        let name = "apiserver_request_sli_duration_seconds";
        let help =
            "Time to answer by verb and resource, without dry runs and what was waited for webhooks or in queues.";
        out.family(name, "histogram", help);
        for series in timed() {
            // The SLI excludes dry runs and has no `dry_run` label.
            if let Some((before, after)) = series.labels.split_once("dry_run=\"\",") {
                out.histogram(name, &format!("{before}{after}"), &series.sli_seconds);
            }
        }
        out.family("apiserver_response_sizes", "histogram", "Bytes of answers by verb and resource.");
        let sized = all.iter().filter(|series| series.bytes.count() > 0);
        sized.for_each(|series| out.histogram("apiserver_response_sizes", &series.labels, &series.bytes));
        out.family(
            "apiserver_longrunning_requests",
            "gauge",
            "Watches and other requests without an end that run now.",
        );
        for series in all.iter().filter(|series| series.running > 0) {
            out.sample("apiserver_longrunning_requests", &series.labels, series.running);
        }
        out.family("apiserver_dropped_requests_total", "counter", "Requests turned away because there were too many.");
        for series in all.iter().filter(|series| series.dropped > 0) {
            out.sample("apiserver_dropped_requests_total", &series.labels, series.dropped);
        }

        let name = "apiserver_request_terminations_total";
        out.family(name, "counter", "Requests that were rejected by flow control or have timed out.");
        for series in &all {
            for (code, count) in [(429, series.dropped), (504, series.timed_out)] {
                if count > 0 {
                    out.sample(name, &format!("code=\"{code}\",{}", series.labels), count);
                }
            }
        }
    }
}
