//! `/healthz`, `/livez` and `/readyz`. Source: `k8s.io/apiserver/pkg/server/healthz`.

use coracle_api_meta::go_quote;
use http::{HeaderValue, StatusCode};

use super::metrics::histogram::Text;
use super::{Ctx, Reply, reply};
use crate::server::Server;

/// Checks by name, with the endpoints that they are not part of. What upstream starts after it serves is done here before: those
/// checks are for who looks for them, and name only what this server does too.
const CHECKS: &[(&str, &[&str])] = &[
    ("ping", &[]),
    ("log", &[]),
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

/// Where keys are kept by plug-ins. Source: `kmsReloadHealthCheckName`.
const PLUGINS: &str = "kms-providers";

/// Why a check fails.
fn failure(server: &Server, endpoint: &str, check: &str) -> Option<String> {
    match check {
        // A full disk is no reason to start again.
        "etcd" if endpoint == "livez" => None,
        "etcd" | "etcd-readiness" => server.store.trouble().map(|error| error.to_string()),
        "shutdown" => server.is_ending().then(|| "process is shutting down".to_owned()),
        _ => None,
    }
}

/// What plug-ins of the encryption say.
async fn encryption_failure(server: &Server) -> Option<String> {
    let own = server.config.encryption.clone()?;
    let checked = tokio::task::spawn_blocking(move || own.check()).await;
    checked.unwrap_or_else(|error| Err(error.to_string())).err()
}

/// `check` are the parts of the path behind the endpoint.
pub(crate) async fn answer(ctx: &Ctx, endpoint: &str, check: &[&str]) -> Reply {
    // Nor are plug-ins that do not answer.
    let plugins = endpoint != "livez" && ctx.server.config.encryption.as_ref().is_some_and(|own| own.has_check());
    let own = CHECKS.iter().filter(|(_, not)| !not.contains(&endpoint)).map(|(name, _)| *name);
    let own: Vec<&str> = own.chain(plugins.then_some(PLUGINS)).collect();
    let wanted = check.join("/");
    if !wanted.is_empty() && !own.contains(&wanted.as_str()) {
        return plain(StatusCode::NOT_FOUND, "404 page not found\n".to_owned());
    }
    let asked = plugins && (wanted.is_empty() || wanted == PLUGINS);
    let plugins = if asked { encryption_failure(&ctx.server).await } else { None };
    let failure = |name: &str| if name == PLUGINS { plugins.clone() } else { failure(&ctx.server, endpoint, name) };
    match own.iter().find(|name| **name == wanted) {
        None => all(ctx, endpoint, &own, failure),
        Some(name) => match failure(name) {
            None => plain(StatusCode::OK, "ok".to_owned()),
            Some(why) => plain(StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {why}\n")),
        },
    }
}

fn all(ctx: &Ctx, endpoint: &str, checks: &[&str], failure: impl Fn(&str) -> Option<String>) -> Reply {
    let mut unknown: Vec<&str> = ctx.query.all("exclude").collect();
    unknown.sort_unstable();
    unknown.dedup();
    let excluded = unknown.clone();
    let (mut text, mut failed) = (String::new(), false);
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
        if let Some(why) = problem {
            tracing::warn!(check = name, %why, "{endpoint} check failed");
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

/// The text of `/metrics/slis`. Source: `k8s.io/component-base/metrics/prometheus/slis`.
pub(crate) fn slis(ctx: &Ctx) -> String {
    let mut text = Text::default();
    text.family("kubernetes_healthcheck", "gauge", "[STABLE] This metric records the result of a single healthcheck.");
    for endpoint in ["healthz", "livez", "readyz"] {
        for (name, _) in CHECKS.iter().filter(|(_, not)| !not.contains(&endpoint)) {
            let good = u8::from(failure(&ctx.server, endpoint, name).is_none());
            text.sample("kubernetes_healthcheck", &format!("name=\"{name}\",type=\"{endpoint}\""), good);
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
