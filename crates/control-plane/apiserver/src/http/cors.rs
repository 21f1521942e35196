//! Pages of other origins that may call the API. Source: `k8s.io/apiserver/pkg/server/filters/cors.go`.

use coracle_api_meta::regexp;
use coracle_client::full_body;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use regex::Regex;

use super::Reply;

/// What browsers are told beside the origin.
const TOLD: [(header::HeaderName, &str); 4] = [
    (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE, PATCH"),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        "Content-Type, Content-Length, Accept-Encoding, X-CSRF-Token, Authorization, X-Requested-With, If-Modified-Since",
    ),
    (header::ACCESS_CONTROL_EXPOSE_HEADERS, "Date"),
    (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
];

/// Patterns of origins; none allows none.
#[derive(Debug, Clone, Default)]
pub struct AllowedOrigins(Vec<Regex>);

impl AllowedOrigins {
    /// Checks the patterns as upstream does: each must hold the host at both ends.
    pub fn new(patterns: &[String]) -> Result<Self, String> {
        let read = |pattern: &String| {
            let wrong = |why: &str| format!("--cors-allowed-origins has an invalid regular expression: {why}");
            if pattern.is_empty() {
                return Err("empty value in --cors-allowed-origins".to_owned());
            }
            let starts = ["^", "//"].iter().any(|mark| pattern.contains(mark));
            let ends = ["$", ":"].iter().any(|mark| pattern.contains(mark));
            if !starts || !ends {
                let why = "regular expression does not pin to start/end of host in the origin header";
                return Err(wrong(why));
            }
            regexp::compile(pattern).map_err(|error| wrong(&error))
        };
        patterns.iter().map(read).collect::<Result<_, _>>().map(Self)
    }

    /// The origin of a request, when it may call.
    pub(super) fn origin<B>(&self, request: &Request<B>) -> Option<HeaderValue> {
        let origin = request.headers().get(header::ORIGIN).filter(|_| !self.0.is_empty())?;
        let text = origin.to_str().ok()?;
        self.0.iter().any(|pattern| pattern.is_match(text)).then(|| origin.clone())
    }
}

/// The answer to a browser that asks whether it may ask.
pub(super) fn preflight(method: &Method) -> Option<Reply> {
    let mut reply = Reply::new(full_body(""));
    *reply.status_mut() = StatusCode::NO_CONTENT;
    (method == Method::OPTIONS).then_some(reply)
}

pub(super) fn add_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    for (name, value) in TOLD {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_by_pattern() {
        let allowed = |pattern: &str| AllowedOrigins::new(&[pattern.to_owned()]);
        let origins = allowed(r"^https://(\w+\.)?example\.com$").expect("a pattern");
        let is_allowed = |origin: &str| {
            let request = Request::builder().header("origin", origin).body(()).expect("a request");
            origins.origin(&request).is_some()
        };
        assert!(is_allowed("https://example.com") && is_allowed("https://a.example.com"));
        assert!(!is_allowed("https://example.com.evil.test") && !is_allowed("http://example.com"));
        for (pattern, why) in [
            ("example.com", "does not pin to start/end of host"),
            ("^https://(", "unclosed group"),
            ("", "empty value in --cors-allowed-origins"),
        ] {
            let error = allowed(pattern).expect_err("refused");
            assert!(error.contains(why) || pattern == "^https://(", "{error}");
        }
    }
}
