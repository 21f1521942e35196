//! The response headers of cross-origin resource sharing. Source: the Fetch standard, section 3.2.

use coracle_plan_routes::{Cors, Request};
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::{HeaderMap, HeaderValue};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The proxy answers it, whether its origin is allowed or not.
    Preflight,
    Other,
}

pub(crate) fn add_headers(cors: &Cors, request: &Request<'_>, is_nginx: bool, added: &mut HeaderMap) -> Kind {
    let origin = request.headers.get(ORIGIN);
    let method = request.headers.get(ACCESS_CONTROL_REQUEST_METHOD);
    let is_preflight = request.method == "OPTIONS" && origin.is_some() && method.is_some();
    let kind = if is_preflight && !is_nginx { Kind::Preflight } else { Kind::Other };
    let origin = if !cors.echo_origin && cors.origins.iter().any(|listed| listed == "*") {
        Some(HeaderValue::from_static("*"))
    } else {
        added.append(VARY, HeaderValue::from_static("Origin"));
        origin.filter(|origin| origin.to_str().is_ok_and(|origin| cors.allows(origin))).cloned()
    };
    let Some(origin) = origin else { return kind };
    let list = |configured: &str, asked: Option<&HeaderValue>| match configured {
        "" => None,
        "*" if !is_nginx && (asked.is_some() || cors.credentials) => asked.cloned(),
        _ => configured.parse().ok(),
    };
    let headers = [
        (ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin)),
        (ACCESS_CONTROL_ALLOW_CREDENTIALS, cors.credentials.then(|| HeaderValue::from_static("true"))),
        (ACCESS_CONTROL_ALLOW_METHODS, list(&cors.methods, method)),
        (ACCESS_CONTROL_ALLOW_HEADERS, list(&cors.headers, request.headers.get(ACCESS_CONTROL_REQUEST_HEADERS))),
        (ACCESS_CONTROL_EXPOSE_HEADERS, list(&cors.expose, None)),
        (ACCESS_CONTROL_MAX_AGE, Some(cors.max_age_seconds.into())),
    ];
    added.extend(headers.into_iter().filter_map(|(name, value)| Some((name, value?))));
    // ingress-nginx answers every OPTIONS from an allowed origin.
    if is_nginx && request.method == "OPTIONS" { Kind::Preflight } else { kind }
}
