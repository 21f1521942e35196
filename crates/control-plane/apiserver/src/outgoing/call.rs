//! Decides which requests a call to a webhook makes: its path, the redirects that it follows, and its retries.

use std::time::Duration;

use bytes::Bytes;
use coracle_http_client::url::{self, Origin};
use http::{Method, Request, Response, StatusCode, Uri, header};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

/// Source: Go's `http.defaultCheckRedirect`.
const REDIRECTS_MAX: usize = 10;
/// Source: `maxRetries` of client-go's `rest.NewRequest`.
const RETRIES_MAX: usize = 10;

/// What Go escapes in a path. Source: `url.shouldEscape`.
const ESCAPED: &AsciiSet = &{
    let bytes = b" !\"#%'()*<>?[\\]^`{|}";
    let mut set = CONTROLS.add(bytes[0]);
    let mut index = 1;
    while index < bytes.len() {
        set = set.add(bytes[index]);
        index += 1;
    }
    set
};

/// Returns the path at which a webhook is called: it has no empty segments, no `.` or `..`, and no final slash.
/// Source: client-go's `rest.NewRequest`.
pub(super) fn clean_path(path: &str) -> String {
    let decoded: Vec<u8> = percent_decode_str(path).collect();
    let mut segments = Vec::new();
    for segment in decoded.split(|byte| *byte == b'/') {
        match segment {
            b"" | b"." => {}
            b".." => drop(segments.pop()),
            _ => segments.push(percent_encode(segment, ESCAPED).to_string()),
        }
    }
    format!("/{}", segments.join("/"))
}

/// Returns how long to wait before the call is repeated, if the response asks for that. Source: client-go's `checkWait`.
pub(super) fn retry_delay<B>(response: &Response<B>, retries: usize) -> Option<Duration> {
    let is_busy = response.status() == StatusCode::TOO_MANY_REQUESTS || response.status().is_server_error();
    if !is_busy || retries >= RETRIES_MAX {
        return None;
    }
    response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

/// A POST to a webhook, as the redirects so far have changed it.
pub(super) struct Call {
    configured: Origin,
    url: Uri,
    /// `None` once a redirect has turned the call into a GET.
    body: Option<Bytes>,
    redirects: usize,
    has_left_origin: bool,
}

impl Call {
    pub(super) fn new(url: &str, body: Bytes) -> Result<Self, String> {
        let url = url::parse(url).map_err(|error| error.to_string())?;
        Ok(Self { configured: Origin::of(&url), url, body: Some(body), redirects: 0, has_left_origin: false })
    }

    /// Returns the next request, with an absolute URL and without credentials.
    pub(super) fn request(&self, user_agent: &'static str) -> Result<Request<Bytes>, String> {
        let mut request = Request::get(&self.url);
        if self.body.is_some() {
            request = request.method(Method::POST).header(header::CONTENT_TYPE, "application/json");
        }

        let request = request.header(header::ACCEPT, "application/json, */*").header(header::USER_AGENT, user_agent);
        request.body(self.body.clone().unwrap_or_default()).map_err(|error| error.to_string())
    }

    /// Returns the server of the next request, if the call has left the configured server. From then on, the requests
    /// must not have the webhook's credentials.
    pub(super) fn other_origin(&self) -> Option<Origin> {
        self.has_left_origin.then(|| Origin::of(&self.url))
    }

    /// Applies a response, and returns whether it is a redirect. Source: Go's `http.redirectBehavior`.
    pub(super) fn follow<B>(&mut self, response: &Response<B>) -> Result<bool, String> {
        let location = response.headers().get(header::LOCATION).filter(|location| !location.is_empty());
        let Some(location) = location else { return Ok(false) };
        match response.status().as_u16() {
            301..=303 => self.body = None,
            307 | 308 => {}
            _ => return Ok(false),
        }

        self.redirects += 1;
        if self.redirects >= REDIRECTS_MAX {
            return Err(format!("stopped after {REDIRECTS_MAX} redirects"));
        }

        let next = url::join(&self.url, &String::from_utf8_lossy(location.as_bytes()));
        self.url = next.map_err(|error| format!("failed to parse Location header: {error}"))?;
        let origin = Origin::of(&self.url);
        // A review may hold a Secret or a token.
        if self.configured.tls && !origin.tls {
            return Err(format!("refused a redirect to {}, which does not use TLS", url::redacted(&self.url)));
        }
        self.has_left_origin |= origin != self.configured;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the request that follows the responses.
    fn after(responses: &[(u16, &str)]) -> Result<String, String> {
        let mut call = Call::new("https://a/b/c?timeout=1s", "review".into())?;
        for (status, location) in responses {
            let response = Response::builder().status(*status).header(header::LOCATION, *location).body(());
            if !call.follow(&response.expect("a response"))? {
                return Ok("none".to_owned());
            }
        }

        let request = call.request("test")?;
        assert_eq!(request.body() == "review", request.method() == Method::POST);
        let anonymous = if call.other_origin().is_some() { " anonymously" } else { "" };
        Ok(format!("{} {}{anonymous}", request.method(), request.uri()))
    }

    #[test]
    fn follows_redirects() {
        let check = |responses: &[(u16, &str)], expected: &str| {
            assert_eq!(after(responses).unwrap_or_else(|error| error), expected);
        };
        check(&[(307, "d/")], "POST https://a/b/d/");
        check(&[(308, "https://a:443/d?e")], "POST https://a:443/d?e");
        check(&[(301, "/d"), (307, "/e")], "GET https://a/e");
        check(&[(307, "//a:1/d")], "POST https://a:1/d anonymously");
        check(&[(307, "//other/d"), (307, "//a/d")], "POST https://a/d anonymously");
        check(&[(307, "")], "none");
        check(&[(304, "/d")], "none");
        check(&[(307, "/d"); 9], "POST https://a/d");
        check(&[(307, "/d"); 10], "stopped after 10 redirects");
        check(&[(307, "http://a/d")], "refused a redirect to http://a/d, which does not use TLS");
    }

    #[test]
    fn cleans_paths() {
        for (path, expected) in
            [("", "/"), ("//a//b/", "/a/b"), ("/../a/./b/../c", "/a/c"), ("/%61%2f%2Fb%3f:(%ff", "/a/b%3F:%28%FF")]
        {
            assert_eq!(clean_path(path), expected);
        }
    }

    #[test]
    fn retries_a_busy_webhook_that_names_a_delay() {
        for (status, after, retries, seconds) in [
            (429, "1", 0, Some(1)),
            (503, "0", 9, Some(0)),
            (503, "0", 10, None),
            (403, "1", 0, None),
            (500, "", 0, None),
        ] {
            let response = Response::builder().status(status).header(header::RETRY_AFTER, after).body(());
            assert_eq!(retry_delay(&response.expect("a response"), retries), seconds.map(Duration::from_secs));
        }
    }
}
