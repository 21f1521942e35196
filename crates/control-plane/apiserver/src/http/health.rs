//! `/healthz`, `/livez` and `/readyz`. Source: `k8s.io/apiserver/pkg/server/healthz`.

use coracle_api_meta::go_quote;
use coracle_store::StoreError;
use http::{HeaderValue, StatusCode};

use self::Evidence::{Probed, Responding, Started};
use super::Ctx;
use super::server::Server;
use crate::metrics::histogram::Text;
use crate::request::{Reply, reply};

/// Returns why a check fails at an endpoint.
type Probe = fn(&Server, &str) -> Option<String>;

/// What the result of a check rests on.
#[derive(Clone, Copy)]
enum Evidence {
    Probed(Probe),
    /// That the server responds shows it. The log is written by the thread that logs, so no flush can fall behind.
    Responding,
    /// The work is done before the server listens. These are listed for tools that look for them, and only where this
    /// server does the same work as upstream's.
    Started,
}

/// Check names, each with the endpoints that omit it.
const CHECKS: &[(&str, &[&str], Evidence)] = &[
    ("ping", &[], Responding),
    ("log", &[], Responding),
    // Not a check of upstream. A stuck controller in this process is no reason to send requests elsewhere.
    ("loops", &["readyz"], Probed(|_, _| coracle_tasks::stuck_loops())),
    ("etcd", &[], Probed(store_failure)),
    ("etcd-readiness", &["healthz", "livez"], Probed(store_failure)),
    ("informer-sync", &["healthz", "livez"], Started),
    ("poststarthook/start-apiserver-admission-initializer", &[], Started),
    ("poststarthook/generic-apiserver-start-informers", &[], Started),
    ("poststarthook/priority-and-fairness-config-consumer", &[], Started),
    ("poststarthook/priority-and-fairness-filter", &[], Started),
    ("poststarthook/storage-object-count-tracker-hook", &[], Started),
    ("poststarthook/start-apiextensions-informers", &[], Started),
    ("poststarthook/start-apiextensions-controllers", &[], Started),
    ("poststarthook/crd-informer-synced", &[], Started),
    ("poststarthook/start-system-namespaces-controller", &[], Started),
    ("poststarthook/start-cluster-authentication-info-controller", &[], Started),
    ("poststarthook/start-kube-apiserver-identity-lease-controller", &[], Started),
    ("poststarthook/start-kube-apiserver-identity-lease-garbage-collector", &[], Started),
    ("poststarthook/storage-readiness", &[], Started),
    ("poststarthook/start-legacy-token-tracking-controller", &[], Started),
    ("poststarthook/start-service-ip-repair-controllers", &[], Started),
    ("poststarthook/rbac/bootstrap-roles", &[], Started),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", &[], Started),
    ("poststarthook/priority-and-fairness-config-producer", &[], Started),
    ("poststarthook/bootstrap-controller", &[], Started),
    ("poststarthook/start-kubernetes-service-cidr-controller", &[], Started),
    ("poststarthook/start-kube-aggregator-informers", &[], Started),
    ("poststarthook/apiservice-status-local-available-controller", &[], Started),
    ("poststarthook/apiservice-status-remote-available-controller", &[], Started),
    ("poststarthook/apiservice-registration-controller", &[], Started),
    ("poststarthook/apiservice-wait-for-first-sync", &[], Started),
    ("poststarthook/apiservice-discovery-controller", &[], Started),
    ("poststarthook/kube-apiserver-autoregistration", &[], Started),
    ("autoregister-completion", &[], Started),
    ("poststarthook/apiservice-openapi-controller", &[], Started),
    ("poststarthook/apiservice-openapiv3-controller", &[], Started),
    ("shutdown", &["healthz", "livez"], Probed(shutdown_failure)),
];

/// The check for KMS plugins. Source: `kmsReloadHealthCheckName`.
const KMS_CHECK: &str = "kms-providers";

/// Runs a check and returns its error, if any.
fn failure(server: &Server, endpoint: &str, check: &str) -> Option<String> {
    match CHECKS.iter().find(|(name, ..)| *name == check)?.2 {
        Probed(probe) => probe(server, endpoint),
        Responding | Started => None,
    }
}

fn store_failure(server: &Server, endpoint: &str) -> Option<String> {
    match server.store.write_error()? {
        // A restart does not fix a full disk, and the server is needed to delete objects.
        StoreError::DiskFull { .. } if endpoint == "livez" => None,
        error => Some(error.to_string()),
    }
}

fn shutdown_failure(server: &Server, _endpoint: &str) -> Option<String> {
    server.registry.is_shutting_down().then(|| "process is shutting down".to_owned())
}

/// Runs the KMS health check and returns its error, if any.
pub(super) async fn encryption_failure(server: &Server) -> Option<String> {
    let encryption = server.config.encryption.clone()?;
    let checked = coracle_tasks::spawn_blocking(move || encryption.check()).await;
    checked.map_or_else(|error| Some(error.to_string()), |result| Some(result.err()?.0))
}

/// Serves a health endpoint. `check` holds the path segments after it.
pub(crate) async fn handle(ctx: &Ctx, endpoint: &str, check: &[&str]) -> Reply {
    // A restart does not fix an unresponsive KMS plugin either.
    let plugins = endpoint != "livez"
        && ctx.server.config.encryption.as_ref().is_some_and(|encryption| encryption.has_health_check());
    let checks =
        CHECKS.iter().filter(|(_, excluded_from, _)| !excluded_from.contains(&endpoint)).map(|(name, ..)| *name);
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
        for (name, ..) in CHECKS.iter().filter(|(_, excluded_from, _)| !excluded_from.contains(&endpoint)) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_sees_each_probed_check_fail() {
        let tests = [
            include_str!("../../../../coracle/tests/host/laptop/outages.sh"),
            include_str!("../../../../coracle/tests/it/failures.rs"),
            include_str!("../../tests/it/serving/mod.rs"),
        ];
        for (name, ..) in CHECKS.iter().filter(|(.., evidence)| matches!(evidence, Probed(_))) {
            assert!(tests.iter().any(|test| test.contains(&format!("[-]{name} failed"))), "{name} has no outage");
        }
    }
}
