//! Renders `/metrics` from the state of all layers.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use super::Ctx;
use crate::metrics::histogram::{self, Text, label};

/// Renders `/metrics`.
pub(crate) fn render(ctx: &Ctx) -> String {
    super::sweep::drop_series(&ctx.server);

    let metrics = &ctx.server.metrics;
    let mut out = Text::default();
    render_static(&mut out, ctx.server.storage.version());
    out.family("apiserver_current_inflight_requests", "gauge", "Requests that are worked on now.");
    let (reading, mutating) = ctx.server.in_flight.counts();
    for (kind, count) in [("mutating", mutating), ("readOnly", reading)] {
        out.sample("apiserver_current_inflight_requests", &format!("request_kind=\"{kind}\""), count);
    }
    ctx.server.flow_control.render(&mut out);
    for name in ["apiserver_storage_objects", "apiserver_resource_objects"] {
        out.family(name, "gauge", "Number of stored objects.");
        for resource in ctx.server.storage.resources().stored() {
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
    metrics.storage.render(&mut out, "etcd_request_duration_seconds", "operation", "type");
    let step = "apiserver_admission_step_admission_duration_seconds";
    out.family(step, "histogram", "Time of admission.");
    for (rejected, durations) in [false, true].into_iter().zip(&metrics.admission) {
        durations.render_with_labels(&mut out, step, "type", "operation", &format!("rejected=\"{rejected}\","));
    }
    let plugin = "apiserver_admission_controller_admission_duration_seconds";
    out.family(plugin, "histogram", "Time of the admission plugins that may wait for others.");
    for (step, source) in ["admit", "validate"].into_iter().zip(&metrics.plugins) {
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
        out.family(&time, "histogram", "Time of attempts to act as somebody else, or of checks of rights for that.");
        durations.render(&mut out, &time, "mode", "decision");
    }
    render_store(&mut out, ctx);
    render_auxiliary(&mut out, ctx);
    coracle_problems::write_metric(&mut out, coracle_problems::Part::ControlPlane);
    ctx.server.requests.render(&mut out);
    ctx.server.audit.render(&mut out);
    metrics.lists.render(&mut out);
    histogram::render(&mut out);
    coracle_monitor::process::write(&mut out);
    if let Some(encryption) = &ctx.server.config.encryption {
        let server = crate::config::access::hash(crate::identity::server_id().as_bytes());
        out.append(&encryption.metrics(&server));
    }
    ctx.server.config.options.metric_filter.apply(out.finish(), &metrics.replaced_labels)
}

fn render_auxiliary(out: &mut Text, ctx: &Ctx) {
    let metrics = &ctx.server.metrics;
    let attempts = "authentication_attempts";
    out.family(attempts, "counter", "Authentications by their result.");
    for (result, count) in ["failure", "success"].into_iter().zip(&metrics.authentications) {
        out.sample(attempts, &format!("result=\"{result}\""), count.load(Ordering::Relaxed));
    }
    for (name, count) in ctx.registry.authenticator.account_tokens() {
        out.family(name, "counter", "Uses of tokens of service accounts.");
        out.sample(name, "", count);
    }
    metrics.pod_security.render(out);
    metrics.csr_durations.render(out);
    metrics.list_counts.render(out);
    ctx.registry.authenticator.render_metrics(out);
    if let Some(signer) = &ctx.server.config.tokens.signer {
        signer.render_metrics(out);
    }
    let errors = "apiserver_tls_handshake_errors_total";
    out.family(errors, "counter", "Connections whose TLS handshake failed.");
    out.sample(errors, "", metrics.handshake_errors.load(Ordering::Relaxed));
    let name = "aggregator_unavailable_apiservice";
    out.family(name, "gauge", "Whether the server of an APIService is unavailable.");
    for service in ctx.server.storage.api_services().all() {
        out.sample(name, &format!("name=\"{}\"", label(&service.name)), u8::from(!service.available));
    }
    let help = "Times that servers of APIServices became unavailable.";
    metrics.unavailable.render(out, "aggregator_unavailable_apiservice_total", help);
    let name = "apiserver_crd_conversion_webhook_request_total";
    metrics.conversions.render(out, name, "Reviews that conversion webhooks were asked for.");
    let name = "apiserver_crd_conversion_webhook_duration_seconds";
    metrics.conversion_durations.render(out, name, "Time that conversion webhooks took.");
    let name = "apiserver_admission_webhook_admission_duration_seconds";
    metrics.webhook_durations.render(out, name, "Time that admission webhooks took.");
    let name = "apiserver_admission_webhook_request_total";
    metrics.webhook_requests.render(out, name, "Calls of admission webhooks by status code.");
    let name = "apiserver_admission_webhook_rejection_count";
    metrics.webhook_rejections.render(out, name, "Writes that admission webhooks refused, or their failure.");
    let name = "apiserver_admission_webhook_fail_open_count";
    metrics.webhook_fail_opens.render(out, name, "Calls of admission webhooks that failed and were passed over.");
    let name = "apiserver_requested_deprecated_apis";
    out.family(name, "gauge", "Deprecated resources that were asked for.");
    for labels in &*metrics.deprecated.lock().unwrap_or_else(PoisonError::into_inner) {
        out.sample(name, labels, 1);
    }
    let name = "apiserver_client_certificate_expiration_seconds";
    out.family(name, "histogram", "What is left of the lives of client certificates when they are shown.");
    out.histogram(name, "", &metrics.certificates.lock().unwrap_or_else(PoisonError::into_inner));
}

fn render_store(out: &mut Text, ctx: &Ctx) {
    let metrics = &ctx.server.metrics;
    let store = &ctx.server.store;
    let resources = ctx.server.storage.resources();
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
    metrics.storage.render_counts(out, "etcd_requests_total", "operation", "type");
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
