//! Non-resource endpoints: discovery, version, health, metrics, OpenID configuration and OpenAPI.

mod documents;
mod groups;

pub(crate) use documents::Documents;

use std::sync::Arc;

use coracle_api_meta::{Gate, KubeVersion, Status};
use coracle_client::Body;
use coracle_json::json;
use http::{HeaderValue, Method, Request, StatusCode, header};

use super::{Ctx, debug, health, metrics_page, problems};
use crate::request::{Reply, reply};

const METRICS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Handles a non-resource request.
pub(crate) async fn handle(ctx: &Arc<Ctx>, request: Request<Body>) -> Result<Reply, Status> {
    if ctx.info.path == coracle_node_tunnel::PATH && ctx.method == Method::GET {
        return crate::registry::node_tunnels::accept(ctx, request);
    }
    drop(request);
    let path = ctx.info.path.trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    // Health endpoints accept any method, because some load balancers do not use GET.
    let is_health = matches!(parts.first(), Some(&("healthz" | "livez" | "readyz")));
    if !is_health && !matches!(ctx.method, Method::GET | Method::HEAD) {
        return Err(Status::no_such_method());
    }
    match parts.as_slice() {
        [] | [""] => reply::json_for(ctx.is_pretty(), &json!({"paths": groups::paths(ctx)})),
        // These match by exact path. Source: `PathRecorderMux`.
        ["healthz" | "livez" | "readyz" | "metrics" | "statusz" | "flagz", ..] if ctx.info.path.ends_with('/') => {
            Ok(reply::page_not_found())
        }
        ["apis", group, ..] if !groups::is_known(ctx, group) => Ok(reply::page_not_found()),
        ["api"] => groups::core(ctx),
        ["apis"] => groups::all(ctx).await,
        ["api", version] => groups::resources(ctx, "", version),
        ["apis", group] => groups::group(ctx, group),
        ["apis", group, version] => groups::resources(ctx, group, version),
        ["version"] => reply::json_for(ctx.is_pretty(), &version(ctx.server.storage.version())),
        ["healthz" | "livez" | "readyz", check @ ..] => Ok(health::handle(ctx, parts[0], check).await),
        ["coracle", "built-in-objects"] => {
            Ok(reply::json(&ctx.registry.admission.built_ins.get().ok_or_else(Status::no_such_path)?.report()))
        }
        ["coracle", "problems"] => Ok(problems::handle(&ctx.server).await),
        ["coracle", "encryption"] => {
            let encryption = ctx.server.config.encryption.as_ref().ok_or_else(Status::no_such_path)?;
            let provider = encryption.secrets_provider().map_err(|error| Status::internal(error.0))?;
            Ok(reply::json(&json!({"secrets": provider})))
        }
        ["metrics"] => Ok(reply::bytes(StatusCode::OK, METRICS_TEXT, metrics_page::render(ctx))),
        ["metrics", "slis"] => Ok(reply::bytes(StatusCode::OK, METRICS_TEXT, health::slis(ctx))),
        ["statusz"] if ctx.server.storage.version().has(Gate::ComponentStatusz) => {
            Ok(debug::statusz(ctx, ctx.server.storage.version().release().trim_start_matches('v')))
        }
        ["flagz"] if ctx.server.storage.version().has(Gate::ComponentFlagz) => Ok(debug::flagz(ctx)),
        ["debug", "pprof", profile @ ..] => Ok(debug::pprof(ctx, profile)),
        ["debug", "api_priority_and_fairness", name] => ctx.server.flow_control.dump(name),
        ["openapi", ..] => documents::openapi(ctx, &parts[1..]).await,
        [".well-known", "openid-configuration"] => Ok(publicly_cacheable(ctx, openid_configuration(ctx))),
        ["openid", "v1", "jwks"] => Ok(publicly_cacheable(
            ctx,
            reply::bytes(
                StatusCode::OK,
                "application/jwk-set+json",
                ctx.server.config.verification_keys().0.jwks().to_string(),
            ),
        )),
        ["api" | "apis", ..] => Err(Status::no_such_path()),
        _ => Ok(reply::page_not_found()),
    }
}

fn version(version: KubeVersion) -> coracle_json::Value {
    let minor = version.minor().to_string();
    json!({
        "major": "1", "minor": minor, "emulationMajor": "1", "emulationMinor": minor,
        "minCompatibilityMajor": "1", "minCompatibilityMinor": (version.minor() - 1).to_string(),
        "gitVersion": format!("{}+coracle.{}", version.release(), env!("CARGO_PKG_VERSION")), "gitCommit": "", "gitTreeState": "clean",
        "buildDate": "", "goVersion": "", "compiler": "rustc",
        "platform": format!("linux/{}", if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" }),
    })
}

/// Lets token verifiers cache the response. Source: `pkg/routes/openidmetadata.go`.
fn publicly_cacheable(ctx: &Ctx, mut reply: Reply) -> Reply {
    let seconds = ctx.server.config.tokens.signer.as_ref().map_or(3600, |signer| signer.refresh_seconds());
    if let Ok(value) = HeaderValue::from_str(&format!("public, max-age={seconds}")) {
        reply.headers_mut().insert(header::CACHE_CONTROL, value);
    }
    reply
}

fn openid_configuration(ctx: &Ctx) -> Reply {
    let config = &ctx.server.config;
    let local_uri = || format!("https://{}/openid/v1/jwks", ctx.registry.addresses.advertised());
    reply::json(&json!({
        "issuer": config.issuer(), "jwks_uri": config.tokens.jwks_uri.clone().unwrap_or_else(local_uri),
        "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": config.verification_keys().0.algorithms(),
    }))
}
