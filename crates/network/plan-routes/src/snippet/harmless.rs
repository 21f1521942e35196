//! The directives that may be left out, because none decides which requests reach a backend, or as what.

use super::syntax::{self, Directive};

/// Starts of names: compression, caching, buffers, connections, logs, and changes of responses.
const STARTS: [&str; 22] = [
    "gzip",
    "brotli",
    "expires",
    "etag",
    "proxy_cache",
    "proxy_no_cache",
    "keepalive_",
    "tcp_",
    "proxy_http_version",
    "proxy_next_upstream",
    "chunked_transfer_encoding",
    "log_",
    "opentelemetry",
    "server_tokens",
    "charset",
    "sub_filter",
    "error_page",
    "proxy_cookie_",
    "add_header",
    "more_set_headers",
    "more_clear_headers",
    "proxy_hide_header",
];
/// Ends of names. Each location of ingress-nginx has its own `client_max_body_size`, which a snippet cannot change.
const ENDS: [&str; 6] = ["_timeout", "_size", "_buffers", "_buffering", "_log", "_redirect"];

/// Returns whether a snippet is in nginx's syntax, and has only harmless directives.
pub(crate) fn is_harmless(text: &str) -> bool {
    syntax::parse(text).is_some_and(|all| all.iter().all(Directive::is_harmless))
}

impl Directive {
    pub fn is_harmless(&self) -> bool {
        match self.name.as_str() {
            "if" | "location" => !self.block.is_empty() && self.block.iter().all(Directive::is_harmless),
            "auth_basic" | "auth_request" | "modsecurity" => self.arguments == ["off"],
            name => STARTS.iter().any(|start| name.starts_with(start)) || ENDS.iter().any(|end| name.ends_with(end)),
        }
    }
}
