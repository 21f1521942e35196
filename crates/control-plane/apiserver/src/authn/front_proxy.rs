//! Request-header authentication by a front proxy.
//! Source: `k8s.io/apiserver/pkg/authentication/request/headerrequest`.

use std::collections::BTreeMap;

use coracle_api_meta::UserInfo;
use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::config::RequestHeader;
use crate::request::query::decode;

/// Returns the user in the headers, if the common name of the proxy's certificate is allowed.
pub(super) fn identify(config: &RequestHeader, common_name: &str, headers: &HeaderMap) -> Option<UserInfo> {
    if !config.allowed_names.is_empty() && !config.allowed_names.iter().any(|name| name == common_name) {
        return None;
    }
    let first = |names: &[String]| {
        let values = names.iter().filter_map(|name| headers.get(name.as_str())).map(text);
        values.map(|value| value.trim().to_owned()).find(|value| !value.is_empty()).unwrap_or_default()
    };
    let username = first(&config.username_headers);
    if username.is_empty() {
        return None;
    }
    let groups = config.group_headers.iter().flat_map(|name| headers.get_all(name.as_str()));
    Some(UserInfo {
        username,
        uid: first(&config.uid_headers),
        groups: groups.map(text).filter(|group| !group.is_empty()).collect(),
        extra: extra(config, headers),
    })
}

/// Decodes a header value as UTF-8, since names need not be ASCII.
fn text(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes()).into_owned()
}

fn extra_key(config: &RequestHeader, name: &HeaderName) -> Option<String> {
    let rest = config.extra_header_prefixes.iter().find_map(|prefix| {
        let (start, rest) = name.as_str().split_at_checked(prefix.len())?;
        start.eq_ignore_ascii_case(prefix).then_some(rest)
    })?;
    Some(decode(rest, false).to_lowercase())
}

fn extra(config: &RequestHeader, headers: &HeaderMap) -> BTreeMap<String, Vec<String>> {
    let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in headers {
        if let Some(key) = extra_key(config, name) {
            extra.entry(key).or_default().push(text(value));
        }
    }
    extra
}

/// Removes credentials and identity headers, so that no backend trusts them.
pub(super) fn strip(config: &RequestHeader, headers: &mut HeaderMap) {
    let named = [&config.username_headers, &config.uid_headers, &config.group_headers];
    let is_credential = |name: &&HeaderName| {
        *name == header::AUTHORIZATION
            || *name == "x-remote-uid"
            || named.into_iter().flatten().any(|configured| configured.eq_ignore_ascii_case(name.as_str()))
            || extra_key(config, name).is_some()
    };
    let found: Vec<HeaderName> = headers.keys().filter(is_credential).cloned().collect();
    for name in found {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_the_uid_only_from_a_configured_header() {
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-user", HeaderValue::from_static("ann"));
        headers.insert("x-remote-uid", HeaderValue::from_static("u1"));
        let default = RequestHeader::new(String::new(), Vec::new());
        let configured = RequestHeader { uid_headers: vec!["X-Remote-Uid".to_owned()], ..default.clone() };
        let uids = [&default, &configured].map(|config| identify(config, "proxy", &headers).expect("a user").uid);
        assert_eq!(uids, ["", "u1"]);

        strip(&default, &mut headers);
        assert!(headers.is_empty());
    }

    #[test]
    fn ignores_empty_group_headers() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("x-remote-user", "ann"), ("x-remote-group", ""), ("x-remote-group", "dev")] {
            headers.append(name, HeaderValue::from_static(value));
        }
        let config = RequestHeader::new(String::new(), Vec::new());
        assert_eq!(identify(&config, "proxy", &headers).expect("a user").groups, ["dev"]);
    }
}
