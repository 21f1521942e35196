//! Proxies requests to aggregated API servers, passing the user in `X-Remote-*` headers.
//! Source: `kube-aggregator/pkg/apiserver/handler_proxy.go`, `client-go/transport/round_trippers.go`.

use coracle_api_meta::{Status, UserInfo};
use coracle_client::{Body, BoxError};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri, header};
use http_body_util::BodyExt;

use crate::outgoing::Destination;
use crate::registry::Ctx;
use crate::registry::subresources::tunnel;
use crate::request::Reply;
use crate::request::query::encode;
use crate::request::reply::{self, Proxied};
use crate::storage::api_services::ApiService;

const REDIRECTED: &str = "the backend attempted to redirect this request, which is not permitted";
const EXTRA_PREFIX: &str = "X-Remote-Extra-";

/// Replaces any client-supplied identity headers with those of `user`. Fails if a value cannot be encoded, because a
/// partial identity would be a different identity.
pub(crate) fn set_user(headers: &mut HeaderMap, user: &UserInfo) -> Result<(), String> {
    tunnel::strip_user_headers(headers);
    let mut add = |name: &str, value: &str| {
        let value = HeaderValue::from_bytes(value.as_bytes())
            .map_err(|_| format!("net/http: invalid header field value for {name:?}"))?;
        let name = HeaderName::from_bytes(name.as_bytes())
            .map_err(|_| format!("net/http: invalid header field name {name:?}"))?;
        headers.append(name, value);
        Ok::<_, String>(())
    };
    add("X-Remote-User", &user.username)?;
    if !user.uid.is_empty() {
        add("X-Remote-Uid", &user.uid)?;
    }
    for group in &user.groups {
        add("X-Remote-Group", group)?;
    }
    for (key, values) in &user.extra {
        // Keys may contain characters that are invalid in header names.
        let name = format!("{EXTRA_PREFIX}{}", encode(key).to_lowercase());
        for value in values {
            add(&name, value)?;
        }
    }
    Ok(())
}

fn unreachable(message: &str) -> Status {
    Status::unavailable(format!("error trying to reach service: {message}"))
}

/// Forwards a request and returns the backend's response.
pub(crate) async fn proxy(ctx: &Ctx, service: &ApiService, request: Request<Body>) -> Result<Reply, Status> {
    let Some(to) = service.destination.clone().filter(|_| service.available) else {
        return Err(Status::unavailable("service unavailable"));
    };
    forward(ctx, to, request).await
}

/// Sends a request to another API server, as the request's user.
pub(crate) async fn forward(ctx: &Ctx, to: Destination, mut request: Request<Body>) -> Result<Reply, Status> {
    set_user(request.headers_mut(), &ctx.user).map_err(|error| unreachable(&error))?;
    tunnel::add_forwarded_for(request.headers_mut(), ctx.peer_address);
    let path = request.uri().path_and_query().map_or("/", http::uri::PathAndQuery::as_str).to_owned();
    if tunnel::wants_upgrade(request.headers()) {
        let connecting = ctx.registry.storage.outgoing.connect(&to);
        let stream = connecting.await.map_err(|error| unreachable(&error))?;
        return tunnel::forward(&ctx.registry, stream, &to.authority(), &path, request).await;
    }
    let sending = ctx.registry.storage.outgoing.send(&to, backend_request(&to, &path, request)?);
    let response = sending.await.map_err(|error| unreachable(&error))?;
    if response.status().is_redirection() && response.headers().contains_key(header::LOCATION) {
        return Ok(reply::text(StatusCode::BAD_GATEWAY, REDIRECTED));
    }
    let mut response = response.map(|body| body.map_err(BoxError::from).boxed_unsync());
    tunnel::strip_hop_headers(response.headers_mut(), false);
    let _ = response.extensions_mut().insert(Proxied);
    Ok(response)
}

/// Builds the request to the backend.
fn backend_request(to: &Destination, path: &str, request: Request<Body>) -> Result<Request<Body>, Status> {
    let (mut parts, body) = request.into_parts();
    tunnel::strip_hop_headers(&mut parts.headers, false);
    parts.headers.remove(header::HOST);
    for (name, value) in
        [("x-forwarded-uri", parts.uri.path()), ("x-forwarded-proto", "https"), ("x-forwarded-host", &to.authority())]
    {
        let value = HeaderValue::from_str(value).map_err(|error| Status::bad_request(format!("{name}: {error}")))?;
        parts.headers.insert(name, value);
    }
    let mut outgoing = Request::new(body);
    *outgoing.method_mut() = parts.method;
    let uri: Result<Uri, _> = format!("https://{}{path}", to.authority()).parse();
    *outgoing.uri_mut() = uri.map_err(|error| Status::bad_request(format!("path {path:?}: {error}")))?;
    *outgoing.headers_mut() = parts.headers;
    Ok(outgoing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_client_supplied_user_headers() {
        let mut headers = HeaderMap::new();
        for name in ["x-remote-user", "x-remote-group", "x-remote-extra-scopes", "x-remote-uid"] {
            headers.insert(name, HeaderValue::from_static("system:masters"));
        }
        let mut user = UserInfo::authenticated("ann", &["dev"]);
        user.uid = "u1".to_owned();
        user.extra.insert("example.com/Scope".to_owned(), vec!["a".to_owned(), "b".to_owned()]);
        set_user(&mut headers, &user).expect("a user");
        let mut actual: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().expect("text"))).collect();
        actual.sort();
        assert_eq!(
            actual,
            [
                "x-remote-extra-example.com%2fscope: a",
                "x-remote-extra-example.com%2fscope: b",
                "x-remote-group: dev",
                "x-remote-group: system:authenticated",
                "x-remote-uid: u1",
                "x-remote-user: ann"
            ]
        );
        user.groups.push("a\nb".to_owned());
        let error = set_user(&mut headers, &user).expect_err("invalid group");
        assert_eq!(error, r#"net/http: invalid header field value for "X-Remote-Group""#);
    }
}
