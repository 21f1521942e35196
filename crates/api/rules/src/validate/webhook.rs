//! Validation of webhook client configuration, shared by admission and CRD conversion webhooks.

use std::collections::BTreeSet;

use coracle_api_meta::names;

use crate::cursor::{Cursor, Errors};
use crate::formats;

/// Validates a client config, which has either `url` or `service`.
pub fn client(config: &Cursor<'_>, errors: &mut Errors) {
    let url = config.get("url");
    let service = config.get("service");
    if url.exists() == service.exists() {
        config.required(errors, "exactly one of url or service is required");
    } else if url.exists() {
        self::url(&url, errors);
    } else {
        self::service(&service, errors);
    }
}

fn url(url: &Cursor<'_>, errors: &mut Errors) {
    const FORM: &str = "; desired format: https://host[/path]";
    let value = url.str();
    let (value, fragment) = value.split_once('#').unwrap_or((value, ""));
    let (value, query) = value.split_once('?').unwrap_or((value, ""));
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    };
    let parts = value.split_once(':').filter(|(scheme, _)| is_scheme(scheme));
    let (scheme, rest) = parts.map_or_else(|| (String::new(), value), |(scheme, rest)| (scheme.to_lowercase(), rest));
    let authority = rest.strip_prefix("//").map(|rest| rest.split('/').next().unwrap_or_default());
    let (user, host) = authority
        .unwrap_or_default()
        .rsplit_once('@')
        .map_or_else(|| (None, authority.unwrap_or_default()), |(user, host)| (Some(user), host));
    if scheme.is_empty() && value.starts_with(':') {
        let reason = format!("url must be a valid URL: parse {:?}: missing protocol scheme{FORM}", url.str());
        return url.required(errors, reason);
    }
    if scheme != "https" {
        url.invalid_as(errors, scheme, format!("'https' is the only allowed URL scheme{FORM}"));
    }
    if host.is_empty() {
        url.invalid_as(errors, host, format!("host must be specified{FORM}"));
    }
    if let Some(user) = user {
        url.invalid_as(errors, user, "user information is not permitted in the URL");
    }
    if !fragment.is_empty() {
        url.invalid_as(errors, fragment, "fragments are not permitted in the URL");
    }
    if !query.is_empty() {
        url.invalid_as(errors, query, "query parameters are not permitted in the URL");
    }
}

/// Upstream swaps the name and namespace arguments, so a missing one is reported under the other's path.
fn service(service: &Cursor<'_>, errors: &mut Errors) {
    let name = service.get("name");
    let namespace = service.get("namespace");
    if namespace.is_empty() {
        name.required(errors, "");
    }
    if name.is_empty() {
        namespace.required(errors, "");
    }
    let port = service.get("port");
    let problems = formats::port_number(port.int());
    if !problems.is_empty() {
        port.invalid_as(errors, port.int(), format!("port is not valid: {}", problems.join(", ")));
    }
    let path = service.get("path");
    let value = path.str();
    match value {
        "" | "/" => return,
        "//" => return path.invalid(errors, "segment[0] may not be empty"),
        _ => {}
    }
    if !value.starts_with('/') {
        path.invalid(errors, "must start with a '/'");
    }
    let mut chars = value.chars();
    chars.next();
    let segments = chars.as_str();
    for (index, segment) in segments.strip_suffix('/').unwrap_or(segments).split('/').enumerate() {
        if segment.is_empty() {
            path.invalid(errors, format!("segment[{index}] may not be empty"));
            continue;
        }
        for detail in names::is_dns1123_subdomain(segment) {
            path.invalid(errors, format!("segment[{index}]: {detail}"));
        }
    }
}

/// Validates the review versions that a webhook accepts. With `require_supported`, the server must support one of them.
pub fn review_versions(versions: &Cursor<'_>, empty: &str, require_supported: bool, errors: &mut Errors) {
    if versions.is_empty() {
        return versions.required(errors, empty);
    }
    let mut seen = BTreeSet::new();
    for version in versions.items() {
        if !seen.insert(version.str()) {
            version.invalid(errors, "duplicate version");
            continue;
        }
        version.invalid_all(errors, names::is_dns1035_label(version.str()));
    }
    if require_supported && !has_supported_version(versions) {
        versions.invalid(errors, "must include at least one of v1, v1beta1");
    }
}

pub fn has_supported_version(versions: &Cursor<'_>) -> bool {
    versions.strings().iter().any(|version| matches!(*version, "v1" | "v1beta1"))
}
