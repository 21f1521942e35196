//! Validates the head of a request, and rewrites it for a backend.

use coracle_plan_routes::{Backend, HeaderChanges};
use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version};

use crate::peer::{Client, Peer};
use crate::tls::Session;

/// Counts how often a request has passed this proxy, because a backend can lead back to it.
const HOPS: HeaderName = HeaderName::from_static("coracle-hops");
const HOPS_MAX: u16 = 8;
/// Source: RFC 9110, section 7.6.1.
const HOP_BY_HOP: [&str; 6] = ["connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];

/// Returns the host and port that a valid request is for.
pub(crate) fn validate(head: &Parts, peer: &Peer) -> Result<Authority, StatusCode> {
    let headers = &head.headers;
    if head.method == Method::CONNECT {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    if has_unknown_coding(headers) {
        return Err(StatusCode::NOT_IMPLEMENTED);
    }
    let two_lengths = headers.contains_key(TRANSFER_ENCODING) && headers.contains_key(CONTENT_LENGTH);
    let mut hosts = headers.get_all(HOST).iter();
    let authority = match (head.uri.authority(), hosts.next()) {
        _ if two_lengths || hosts.next().is_some() => None,
        (Some(authority), _) => Some(authority.clone()),
        (None, Some(host)) => host.as_bytes().try_into().ok(),
        (None, None) if head.version == Version::HTTP_10 => peer.local.to_string().parse().ok(),
        (None, None) => None,
    };
    authority.filter(|authority| !authority.as_str().contains('@')).ok_or(StatusCode::BAD_REQUEST)
}

/// hyper undoes only `chunked`.
pub(crate) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    codings.next().is_some_and(|first| !first.as_bytes().eq_ignore_ascii_case(b"chunked") || codings.next().is_some())
}

fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns the protocols of `Upgrade`, except those that carry HTTP: their requests would bypass the rules.
pub(crate) fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let is_allowed = |protocol: &&str| {
        let protocol = protocol.to_ascii_lowercase();
        let is_token = protocol.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._/+".contains(&byte));
        let name = protocol.split('/').next().unwrap_or_default();
        is_token && !matches!(name, "" | "http" | "tls") && !name.starts_with("h2")
    };
    let protocols = Vec::from_iter(tokens(headers, UPGRADE).filter(is_allowed));
    if protocols.is_empty() { None } else { protocols.join(", ").try_into().ok() }
}

pub(crate) fn set_upgrade(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocols);
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    content_type == b"application/grpc" || content_type.starts_with(b"application/grpc+")
}

pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed = tokens(headers, CONNECTION).filter(|name| !HOP_BY_HOP.contains(name));
    let fixed = headers.keys().filter(|name| HOP_BY_HOP.contains(&name.as_str())).cloned();
    for name in Vec::from_iter(fixed.chain(listed.filter_map(|name| name.parse().ok()))) {
        headers.remove(name);
    }
}

/// Removes the headers that `matches` selects by their names, in which `_` counts as `-`.
pub(crate) fn remove_matching(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
    for name in Vec::from_iter(headers.keys().filter(|name| matches(&name.as_str().replace('_', "-"))).cloned()) {
        headers.remove(name);
    }
}

/// Replaces the `ssl-client-*` headers with those for a client whose certificate has been verified.
pub(crate) fn describe_client(headers: &mut HeaderMap, session: Option<&Session>, with_certificate: bool) {
    remove_matching(headers, |name| name.starts_with("ssl-client-"));
    headers.insert("ssl-client-verify", HeaderValue::from_static("SUCCESS"));

    let names = session.and_then(Session::distinguished_names).into_iter().flatten();
    for (header, name) in ["ssl-client-subject-dn", "ssl-client-issuer-dn"].into_iter().zip(names) {
        if let Ok(value) = HeaderValue::try_from(name) {
            headers.insert(header, value);
        }
    }
    if let Some(certificate) = session.filter(|_| with_certificate).and_then(Session::escaped_certificate) {
        headers.insert("ssl-client-cert", certificate);
    }
}

/// Whether a header decides where a message ends. No route may change such a one.
pub(crate) fn is_framing(name: &str) -> bool {
    name == "content-length" || HOP_BY_HOP.contains(&name)
}

pub(crate) fn apply(changes: &HeaderChanges, headers: &mut HeaderMap) {
    let parse = |(name, value): &(String, String)| {
        let name = name.parse().ok().filter(|name: &HeaderName| !is_framing(name.as_str()))?;
        Some((name, HeaderValue::from_str(value).ok()?))
    };
    for name in changes.remove.iter().filter(|name| !is_framing(name)) {
        headers.remove(name);
    }
    for (name, value) in changes.set.iter().filter_map(parse) {
        let _ = headers.try_insert(name, value);
    }
    for (name, value) in changes.add.iter().filter_map(parse) {
        let _ = headers.try_append(name, value);
    }
}

/// How often a request has been forwarded. It is 0 if the request shows no sign of that, and is then not sent on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hops(u16);

impl Hops {
    /// For a request whose route may remove the other signs.
    pub fn counted(self) -> Hops {
        Hops(self.0.max(1))
    }
}

/// Turns a client's headers into those for any backend.
pub(crate) fn prepare(
    headers: &mut HeaderMap,
    authority: &Authority,
    peer: &Peer,
    client: Client,
) -> Result<Hops, StatusCode> {
    let earlier = headers.remove(HOPS).and_then(|value| value.to_str().ok()?.parse::<u16>().ok());
    if earlier >= Some(HOPS_MAX) {
        return Err(StatusCode::LOOP_DETECTED);
    }
    let accepts_trailers = tokens(headers, TE).any(|token| token.eq_ignore_ascii_case("trailers"));
    remove_hop_by_hop(headers);
    headers.remove(EXPECT);
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    let host = set_host(headers, authority)?;
    let was_forwarded = peer.set_headers(client, host, headers).map_err(|_| StatusCode::BAD_REQUEST)?;
    Ok(Hops(earlier.map_or(was_forwarded.into(), |count| count + 1)))
}

/// Returns the `Host` for `authority`. Most requests have it already.
fn set_host(headers: &mut HeaderMap, authority: &Authority) -> Result<HeaderValue, StatusCode> {
    if let Some(host) = headers.get(HOST).filter(|host| *host == authority.as_str()) {
        return Ok(host.clone());
    }

    let host = HeaderValue::from_str(authority.as_str()).map_err(|_| StatusCode::BAD_REQUEST)?;
    headers.insert(HOST, host.clone());
    Ok(host)
}

/// Completes a prepared head for one backend, with the HTTP version in which it is sent.
pub(crate) fn finish(head: &mut Parts, backend: &Backend, hops: Hops, has_body: bool) -> http::Result<()> {
    let headers = &mut head.headers;
    apply(&backend.request_headers, headers);
    if hops.0 > 0 {
        headers.insert(HOPS, hops.0.into());
    }
    let target = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    if (backend.http2 || is_grpc(headers)) && !headers.contains_key(UPGRADE) {
        let host = headers.remove(HOST);
        let uri = Uri::builder().scheme(if backend.tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP });
        let uri = uri.authority(host.as_ref().map(HeaderValue::as_bytes).unwrap_or_default());
        (head.version, head.uri) = (Version::HTTP_2, uri.path_and_query(target).build()?);
        return Ok(());
    }
    // HTTP/2 clients split this header. Source: RFC 9113, section 8.2.3.
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let cookies = Vec::from_iter(headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes));
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))?;
        headers.insert(COOKIE, joined);
    }
    if has_body && !headers.contains_key(CONTENT_LENGTH) {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    (head.version, head.uri) = (Version::HTTP_11, target.into());
    Ok(())
}
