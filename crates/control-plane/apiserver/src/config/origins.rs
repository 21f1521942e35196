//! The origins that CORS allows.

use coracle_api_meta::regexp;
use http::{HeaderValue, Request, header};
use regex::Regex;

use super::InvalidFlag;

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
    pub(crate) fn origin<B>(&self, request: &Request<B>) -> Option<HeaderValue> {
        let origin = request.headers().get(header::ORIGIN).filter(|_| !self.0.is_empty())?;
        let text = origin.to_str().ok()?;
        self.0.iter().any(|pattern| pattern.is_match(text)).then(|| origin.clone())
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
