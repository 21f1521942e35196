//! `/healthz`, `/livez` and `/readyz`. Source: `k8s.io/apiserver/pkg/server/healthz`.

use coracle_api_meta::go_quote;
use http::{HeaderValue, StatusCode};

use super::Ctx;
use super::server::Server;
use crate::metrics::histogram::Text;
use crate::request::{Reply, reply};

/// Check names, each with the endpoints that omit it. Upstream's post-start hooks run before serving here, so their
/// checks always pass. They are listed for tools that look for them, and only where this server does the same work.
const CHECKS: &[(&str, &[&str])] = &[
    ("ping", &[]),
    ("log", &[]),
    // Not a check of upstream. A stuck controller in this process is no reason to send requests elsewhere.
    ("loops", &["readyz"]),
    ("etcd", &[]),
    ("etcd-readiness", &["healthz", "livez"]),
    ("informer-sync", &["healthz", "livez"]),
    ("poststarthook/start-apiserver-admission-initializer", &[]),
    ("poststarthook/generic-apiserver-start-informers", &[]),
    ("poststarthook/priority-and-fairness-config-consumer", &[]),
    ("poststarthook/priority-and-fairness-filter", &[]),
    ("poststarthook/storage-object-count-tracker-hook", &[]),
    ("poststarthook/start-apiextensions-informers", &[]),
    ("poststarthook/start-apiextensions-controllers", &[]),
    ("poststarthook/crd-informer-synced", &[]),
    ("poststarthook/start-system-namespaces-controller", &[]),
    ("poststarthook/start-cluster-authentication-info-controller", &[]),
    ("poststarthook/start-kube-apiserver-identity-lease-controller", &[]),
    ("poststarthook/start-kube-apiserver-identity-lease-garbage-collector", &[]),
    ("poststarthook/storage-readiness", &[]),
    ("poststarthook/start-legacy-token-tracking-controller", &[]),
    ("poststarthook/start-service-ip-repair-controllers", &[]),
    ("poststarthook/rbac/bootstrap-roles", &[]),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", &[]),
    ("poststarthook/priority-and-fairness-config-producer", &[]),
    ("poststarthook/bootstrap-controller", &[]),
    ("poststarthook/start-kubernetes-service-cidr-controller", &[]),
    ("poststarthook/start-kube-aggregator-informers", &[]),
    ("poststarthook/apiservice-status-local-available-controller", &[]),
    ("poststarthook/apiservice-status-remote-available-controller", &[]),
    ("poststarthook/apiservice-registration-controller", &[]),
    ("poststarthook/apiservice-wait-for-first-sync", &[]),
    ("poststarthook/apiservice-discovery-controller", &[]),
    ("poststarthook/kube-apiserver-autoregistration", &[]),
    ("autoregister-completion", &[]),
    ("poststarthook/apiservice-openapi-controller", &[]),
    ("poststarthook/apiservice-openapiv3-controller", &[]),
    ("shutdown", &["healthz", "livez"]),
];

/// The check for KMS plugins. Source: `kmsReloadHealthCheckName`.
const KMS_CHECK: &str = "kms-providers";

/// Runs a check and returns its error, if any.
fn failure(server: &Server, endpoint: &str, check: &str) -> Option<String> {
    match check {
        // A restart does not fix a full disk.
        "etcd" if endpoint == "livez" => None,
        "etcd" | "etcd-readiness" => server.store.write_error().map(|error| error.to_string()),
        "loops" => coracle_tasks::stuck_loops(),
        "shutdown" => server.registry.is_shutting_down().then(|| "process is shutting down".to_owned()),
        _ => None,
    }
}

/// Runs the KMS health check and returns its error, if any.
async fn encryption_failure(server: &Server) -> Option<String> {
    let encryption = server.config.encryption.clone()?;
    let checked = coracle_tasks::spawn_blocking(move || encryption.check()).await;
    checked.map_or_else(|error| Some(error.to_string()), |result| Some(result.err()?.0))
}

/// Serves a health endpoint. `check` holds the path segments after it.
pub(crate) async fn handle(ctx: &Ctx, endpoint: &str, check: &[&str]) -> Reply {
    // A restart does not fix an unresponsive KMS plugin either.
    let plugins = endpoint != "livez"
        && ctx.server.config.encryption.as_ref().is_some_and(|encryption| encryption.has_health_check());
    let checks = CHECKS.iter().filter(|(_, excluded_from)| !excluded_from.contains(&endpoint)).map(|(name, _)| *name);
    let checks: Vec<&str> = checks.chain(plugins.then_some(KMS_CHECK)).collect();
    let requested = check.join("/");
    if !requested.is_empty() && !checks.contains(&requested.as_str()) {
        return plain(StatusCode::NOT_FOUND, "404 page not found\n".to_owned());
    }
    let checks_kms = plugins && (requested.is_empty() || requested == KMS_CHECK);
    let plugins = if checks_kms { encryption_failure(&ctx.server).await } else { None };
    let failure = |name: &str| if name == KMS_CHECK { plugins.clone() } else { failure(&ctx.server, endpoint, name) };
    match checks.iter().find(|name| **name == requested) {
        None => check_all(ctx, endpoint, &checks, failure),
        Some(name) => match failure(name) {
            None => plain(StatusCode::OK, "ok".to_owned()),
            Some(error) => plain(StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {error}\n")),
        },
    }
}

fn check_all(ctx: &Ctx, endpoint: &str, checks: &[&str], failure: impl Fn(&str) -> Option<String>) -> Reply {
    let mut unknown: Vec<&str> = ctx.query.all("exclude").collect();
    unknown.sort();
    unknown.dedup();
    let excluded = unknown.clone();
    let mut text = String::new();
    let mut failed = false;
    for &name in checks {
        if excluded.contains(&name) {
            unknown.retain(|other| *other != name);
            text.push_str(&format!("[+]{name} excluded: ok\n"));
            continue;
        }
        let problem = failure(name);
        let status = if problem.is_some() { "error" } else { "success" };
        let labels = format!("name=\"{name}\",status=\"{status}\",type=\"{endpoint}\"");
        ctx.server.metrics.health_checks.add(labels);
        if let Some(error) = problem {
            tracing::warn!(check = name, %error, "{endpoint} check failed");
            failed = true;
            text.push_str(&format!("[-]{name} failed: reason withheld\n"));
        } else {
            text.push_str(&format!("[+]{name} ok\n"));
        }
    }
    if !unknown.is_empty() {
        let names: Vec<String> = unknown.iter().map(|name| go_quote(name)).collect();
        let names = names.join(",");
        text.push_str(&format!("warn: some health checks cannot be excluded: no matches for {names}\n"));
    }
    if failed {
        return plain(StatusCode::INTERNAL_SERVER_ERROR, format!("{text}{endpoint} check failed\n"));
    }
    if !ctx.query.has("verbose") {
        return plain(StatusCode::OK, "ok".to_owned());
    }
    plain(StatusCode::OK, format!("{text}{endpoint} check passed\n"))
}

/// Renders `/metrics/slis`. Source: `k8s.io/component-base/metrics/prometheus/slis`.
pub(crate) fn slis(ctx: &Ctx) -> String {
    let mut text = Text::default();
    text.family("kubernetes_healthcheck", "gauge", "[STABLE] This metric records the result of a single healthcheck.");
    for endpoint in ["healthz", "livez", "readyz"] {
        for (name, _) in CHECKS.iter().filter(|(_, excluded_from)| !excluded_from.contains(&endpoint)) {
            let valid = u8::from(failure(&ctx.server, endpoint, name).is_none());
            text.sample("kubernetes_healthcheck", &format!("name=\"{name}\",type=\"{endpoint}\""), valid);
        }
    }
    let help = "[STABLE] This metric records the results of all healthcheck.";
    ctx.server.metrics.health_checks.render(&mut text, "kubernetes_healthchecks_total", help);
    text.finish()
}

fn plain(code: StatusCode, text: String) -> Reply {
    let mut reply = reply::text(code, text);
    reply.headers_mut().insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    reply
}
