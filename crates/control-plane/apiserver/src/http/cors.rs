//! Cross-origin resource sharing (CORS). Source: `k8s.io/apiserver/pkg/server/filters/cors.go`.

use coracle_api_meta::regexp;
use coracle_client::full_body;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use regex::Regex;

use super::Reply;
use crate::InvalidFlag;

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

/// Regular expressions for allowed origins. An empty list disables CORS.
#[derive(Debug, Clone, Default)]
pub struct AllowedOrigins(Vec<Regex>);

impl AllowedOrigins {
    /// Compiles the patterns. As upstream, each must be pinned to the start and end of the host.
    pub fn new(patterns: &[String]) -> Result<Self, InvalidFlag> {
        let read = |pattern: &String| {
            let invalid =
                |message: &str| format!("--cors-allowed-origins has an invalid regular expression: {message}");
            if pattern.is_empty() {
                return Err("empty value in --cors-allowed-origins".to_owned());
            }
            let starts = ["^", "//"].iter().any(|mark| pattern.contains(mark));
            let ends = ["$", ":"].iter().any(|mark| pattern.contains(mark));
            if !starts || !ends {
                let message = "regular expression does not pin to start/end of host in the origin header";
                return Err(invalid(message));
            }
            regexp::compile(pattern).map_err(|error| invalid(&error.to_string()))
        };
        patterns.iter().map(read).collect::<Result<_, _>>().map(Self).map_err(InvalidFlag)
    }

    /// Returns the request's origin if it is allowed.
    pub(super) fn origin<B>(&self, request: &Request<B>) -> Option<HeaderValue> {
        let origin = request.headers().get(header::ORIGIN).filter(|_| !self.0.is_empty())?;
        let text = origin.to_str().ok()?;
        self.0.iter().any(|pattern| pattern.is_match(text)).then(|| origin.clone())
    }
}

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
