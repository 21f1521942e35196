//! Authenticates and authorizes clients other than the API server, such as metrics scrapers, through TokenReview and
//! SubjectAccessReview. Source: kubelet `server/auth.go`.

use coracle_api_meta::Gvr;
use coracle_client::{DynamicApi, WriteParams};
use coracle_json::{Value, json};
use coracle_pki::CertificateInfo;
use http::{HeaderMap, Method, StatusCode};

use crate::context::Context;

/// The status and message of a rejected request.
type HttpError = (StatusCode, String);

/// Returns the user of a client certificate, in the form that reviews use.
pub(super) fn user_of(certificate: &CertificateInfo) -> Value {
    let groups = certificate.organizations.iter().map(String::as_str).chain(["system:authenticated"]);
    json!({"username": certificate.common_name, "groups": groups.collect::<Vec<_>>()})
}

/// Authorizes a request. `user` comes from the client certificate; without one, a bearer token is required.
pub(super) async fn check(
    ctx: &Context,
    user: Option<&Value>,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
) -> Result<(), HttpError> {
    let user = match (user, token(headers)) {
        (Some(user), _) => user.clone(),
        (None, Some(token)) => authenticate_token(ctx, token).await?,
        (None, None) => return Err(unauthorized()),
    };
    let name = user.get("username").and_then(Value::as_str).unwrap_or_default();
    let verb = verb(method);
    let parts = subresources(path);
    for part in parts {
        let spec = json!({
            "user": name, "uid": user.get("uid"), "groups": user.get("groups"), "extra": user.get("extra"),
            "resourceAttributes": {
                "verb": verb, "version": "v1", "resource": "nodes", "subresource": part, "name": ctx.config.node_name,
            },
        });
        let Some(status) = review(ctx, "authorization.k8s.io", "SubjectAccessReview", &spec).await else {
            let message = format!("Authorization error (user={name}, verb={verb}, resource=nodes, subresource={part})");
            return Err((StatusCode::INTERNAL_SERVER_ERROR, message));
        };
        if status.get("allowed") == Some(&Value::Bool(true)) {
            return Ok(());
        }
    }
    let parts = parts.join(" ");
    let message = format!("Forbidden (user={name}, verb={verb}, resource=nodes, subresource(s)=[{parts}])\n");
    Err((StatusCode::FORBIDDEN, message))
}

fn unauthorized() -> HttpError {
    (StatusCode::UNAUTHORIZED, "Unauthorized".to_owned())
}

fn token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(http::header::AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
    Some(token.trim()).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

async fn authenticate_token(ctx: &Context, token: &str) -> Result<Value, HttpError> {
    let status = review(ctx, "authentication.k8s.io", "TokenReview", &json!({"token": token})).await;
    let status = status.filter(|status| status.get("authenticated") == Some(&Value::Bool(true)));
    status.and_then(|status| status.get("user").cloned()).ok_or_else(unauthorized)
}

/// Creates a review and returns its status, or `None` if the request fails.
async fn review(ctx: &Context, group: &str, kind: &str, spec: &Value) -> Option<Value> {
    let review = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "spec": spec});
    let api = DynamicApi::all(&ctx.client, &Gvr::new(group, "v1", format!("{}s", kind.to_lowercase())));
    match api.create(review.to_string().into_bytes(), &WriteParams::default()).await {
        Ok(response) => coracle_json::from_slice::<Value>(&response).ok()?.get("status").cloned(),
        Err(error) => {
            tracing::warn!(%error, kind, "failed to create an access review");
            None
        }
    }
}

fn verb(method: &Method) -> &'static str {
    match method.as_str() {
        "POST" => "create",
        "GET" => "get",
        "PUT" => "update",
        "PATCH" => "patch",
        "DELETE" => "delete",
        _ => "",
    }
}

/// Returns the Node subresources that grant access to a path. Any one of them is sufficient.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.trim_start_matches('/').split('/').next().unwrap_or_default() {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "logs" => &["log"],
        "pods" => &["pods", "proxy"],
        "healthz" => &["healthz", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_paths_to_node_subresources() {
        for (path, expected) in [
            ("/metrics/cadvisor", "metrics"),
            ("/stats/summary", "stats"),
            ("/logs/syslog", "log"),
            ("/pods", "pods proxy"),
            ("/exec/n/p/c", "proxy"),
            ("/metricsx", "proxy"),
            ("//metrics", "metrics"),
        ] {
            assert_eq!(subresources(path).join(" "), expected, "{path}");
        }
        let with = |value: &'static str| {
            let headers = [(http::header::AUTHORIZATION, http::HeaderValue::from_static(value))];
            token(&headers.into_iter().collect()).map(str::to_owned)
        };
        assert_eq!(
            [with("Bearer a"), with("bearer  a "), with("Basic a"), with("Bearer")].map(|it| it.is_some()),
            [true, true, false, false]
        );
    }
}
