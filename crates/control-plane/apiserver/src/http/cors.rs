//! Cross-origin resource sharing (CORS). Source: `k8s.io/apiserver/pkg/server/filters/cors.go`.

use coracle_client::full_body;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use crate::request::Reply;

/// Response headers sent along with the allowed origin.
const CORS_HEADERS: [(header::HeaderName, &str); 4] = [
    (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE, PATCH"),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        "Content-Type, Content-Length, Accept-Encoding, X-CSRF-Token, Authorization, X-Requested-With, If-Modified-Since",
    ),
    (header::ACCESS_CONTROL_EXPOSE_HEADERS, "Date"),
    (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
];

/// Returns the response to a preflight request, or `None` for any other method.
pub(super) fn preflight(method: &Method) -> Option<Reply> {
    let mut reply = Reply::new(full_body(""));
    *reply.status_mut() = StatusCode::NO_CONTENT;
    (method == Method::OPTIONS).then_some(reply)
}

pub(super) fn add_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    for (name, value) in CORS_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
}
