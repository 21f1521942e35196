//! Everything that is about no resource: discovery, versions, health, metrics, keys, OpenAPI.

mod documents;
pub(crate) use documents::Documents;
mod groups;

use std::sync::Arc;

use coracle_api_meta::Status;
use coracle_client::Body;
use coracle_json::json;
use http::{HeaderValue, Method, Request, StatusCode, header};

use crate::http::{Ctx, Reply, debug, health, reply};

/// What `/version` says beside our own version.
const MAJOR: &str = "1";
const MINOR: &str = "36";
const UPSTREAM: &str = "v1.36.2";
const METRICS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(crate) async fn handle(ctx: &Arc<Ctx>, request: Request<Body>) -> Result<Reply, Status> {
    drop(request);
    let path = ctx.info.path.trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    // Health is told whatever the method is: some load balancers ask with others.
    let is_health = matches!(parts.first(), Some(&("healthz" | "livez" | "readyz")));
    if !is_health && !matches!(ctx.method, Method::GET | Method::HEAD) {
        return Err(Status::no_such_method());
    }
    match parts.as_slice() {
        [] | [""] => Ok(reply::json(&json!({"paths": groups::paths(ctx)}))),
        // These are known by their exact paths. Source: `PathRecorderMux`.
        ["healthz" | "livez" | "readyz" | "metrics" | "statusz" | "flagz", ..] if ctx.info.path.ends_with('/') => {
            Ok(reply::no_page())
        }
        ["apis", group, ..] if !groups::is_known(ctx, group) => Ok(reply::no_page()),
        ["api"] => groups::core(ctx),
        ["apis"] => groups::all(ctx),
        ["api", version] => groups::resources(ctx, "", version),
        ["apis", group] => groups::one(ctx, group),
        ["apis", group, version] => groups::resources(ctx, group, version),
        ["version"] => Ok(reply::json(&version())),
        ["healthz" | "livez" | "readyz", check @ ..] => Ok(health::answer(ctx, parts[0], check).await),
        ["metrics"] => Ok(reply::bytes(StatusCode::OK, METRICS_TEXT, ctx.server.metrics.render(ctx))),
        ["metrics", "slis"] => Ok(reply::bytes(StatusCode::OK, METRICS_TEXT, health::slis(ctx))),
        ["statusz"] => Ok(debug::statusz(ctx, UPSTREAM.trim_start_matches('v'))),
        ["flagz"] => Ok(debug::flagz(ctx)),
        ["debug", "pprof", profile @ ..] => Ok(debug::pprof(ctx, profile)),
        ["debug", "api_priority_and_fairness", what] => ctx.server.gate.dump(what),
        ["openapi", ..] => documents::openapi(ctx, &parts[1..]).await,
        [".well-known", "openid-configuration"] => Ok(for_everybody(issuer(ctx))),
        ["openid", "v1", "jwks"] => Ok(for_everybody(reply::bytes(
            StatusCode::OK,
            "application/jwk-set+json",
            ctx.server.config.token_keys.jwks().to_string(),
        ))),
        ["api" | "apis", ..] => Err(Status::no_such_path()),
        _ => Ok(reply::no_page()),
    }
}

fn version() -> coracle_json::Value {
    json!({
        "major": MAJOR, "minor": MINOR, "emulationMajor": MAJOR, "emulationMinor": MINOR,
        "minCompatibilityMajor": MAJOR, "minCompatibilityMinor": "35",
        "gitVersion": format!("{UPSTREAM}+coracle.{}", env!("CARGO_PKG_VERSION")), "gitCommit": "", "gitTreeState": "clean",
        "buildDate": "", "goVersion": "", "compiler": "rustc",
        "platform": format!("linux/{}", if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" }),
    })
}

/// An answer that whoever checks tokens keeps for a while. Source: `pkg/routes/openidmetadata.go`.
fn for_everybody(mut reply: Reply) -> Reply {
    reply.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("public, max-age=3600"));
    reply
}

fn issuer(ctx: &Ctx) -> Reply {
    let config = &ctx.server.config;
    let own = || format!("https://{}/openid/v1/jwks", ctx.server.addresses.advertised());
    reply::json(&json!({
        "issuer": config.issuer(), "jwks_uri": config.tokens.jwks_uri.clone().unwrap_or_else(own),
        "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": config.token_keys.algorithms(),
    }))
}
