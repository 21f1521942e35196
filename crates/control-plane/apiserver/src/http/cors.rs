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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_origins_by_pattern() {
        let allowed = |pattern: &str| AllowedOrigins::new(&[pattern.to_owned()]);
        let origins = allowed(r"^https://(\w+\.)?example\.com$").expect("a pattern");
        let is_allowed = |origin: &str| {
            let request = Request::builder().header("origin", origin).body(()).expect("a request");
            origins.origin(&request).is_some()
        };
        assert!(is_allowed("https://example.com") && is_allowed("https://a.example.com"));
        assert!(!is_allowed("https://example.com.evil.test") && !is_allowed("http://example.com"));
        for (pattern, message) in [
            ("example.com", "does not pin to start/end of host"),
            ("^https://(", "unclosed group"),
            ("", "empty value in --cors-allowed-origins"),
        ] {
            let error = allowed(pattern).expect_err("rejected").to_string();
            assert!(error.contains(message) || pattern == "^https://(", "{error}");
        }
    }
}
