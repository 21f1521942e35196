//! Checks the header names, values and templates that users give.

use http::{HeaderName, HeaderValue};

use crate::request::unknown_variables;

/// The proxy alone frames messages, or a user could smuggle a request onto a shared connection.
const FRAMING: [&str; 7] =
    ["connection", "content-length", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"];
const VALUE_BYTES_MAX: usize = 4096;

/// Returns the name in lower case.
pub(crate) fn name(text: &str) -> Option<String> {
    HeaderName::from_bytes(text.as_bytes()).ok().map(|name| name.as_str().to_owned())
}

/// Like [`name`], for a header that is changed.
pub(crate) fn changeable_name(text: &str) -> Option<String> {
    name(text).filter(|name| name != "host" && !FRAMING.contains(&name.as_str()))
}

pub(crate) fn value(text: &str) -> Option<String> {
    (text.len() <= VALUE_BYTES_MAX && HeaderValue::from_str(text).is_ok()).then(|| text.to_owned())
}

/// Accepts what can be part of a URL as it is.
pub(crate) fn url_text(text: &str) -> Option<String> {
    (text.len() <= VALUE_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())).then(|| text.to_owned())
}

/// Like [`url_text`], with only known variables.
pub(crate) fn template(text: &str) -> Option<String> {
    url_text(text).filter(|text| !text.is_empty() && unknown_variables(text).next().is_none())
}

/// Accepts a host with an optional port.
pub(crate) fn authority(text: &str) -> Option<String> {
    let is_valid = text.parse::<http::uri::Authority>().is_ok() && !text.contains(['@', '$']);
    is_valid.then(|| text.to_owned())
}
