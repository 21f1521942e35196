//! Validates the head of a request, and rewrites it for the backend.

use std::net::SocketAddr;

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version};

/// How a client is connected.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer {
    pub address: SocketAddr,
    pub local_port: u16,
    pub tls: bool,
}

/// Returns the host and port that a valid request is for.
pub(crate) fn validate(head: &Parts) -> Result<Authority, StatusCode> {
    let headers = &head.headers;
    if head.method == Method::CONNECT {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    if headers.get_all(TRANSFER_ENCODING).iter().any(|value| !value.as_bytes().eq_ignore_ascii_case(b"chunked")) {
        return Err(StatusCode::NOT_IMPLEMENTED);
    }
    let two_lengths = headers.contains_key(TRANSFER_ENCODING) && headers.contains_key(CONTENT_LENGTH);
    if two_lengths || headers.get_all(HOST).iter().count() > 1 || !is_routable(head.uri.path()) {
        return Err(StatusCode::BAD_REQUEST);
    }
    let authority = head.uri.authority().cloned().or_else(|| headers.get(HOST)?.as_bytes().try_into().ok());
    authority.filter(|authority| !authority.as_str().contains('@')).ok_or(StatusCode::BAD_REQUEST)
}

/// A backend would resolve `..` to a path that no rule exposes.
fn is_routable(path: &str) -> bool {
    let decoded = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    path.starts_with('/') && !decoded.split(['/', '\\', ';']).any(|segment| segment == "..")
}

fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|found| found.eq_ignore_ascii_case(token))
}

/// Other upgrades are not forwarded: after one to `h2c`, a client could send requests that bypass the rules.
pub(crate) fn is_websocket(head: &Parts) -> bool {
    head.version == Version::HTTP_11 && has_token(&head.headers, UPGRADE, "websocket")
}

pub(crate) fn is_grpc(head: &Parts) -> bool {
    let content_type = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    content_type == b"application/grpc" || content_type.starts_with(b"application/grpc+")
}

/// Source: RFC 9110, section 7.6.1.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed: Vec<HeaderName> = tokens(headers, CONNECTION).filter_map(|name| name.parse().ok()).collect();
    let fixed = ["connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];
    for name in listed.iter().map(HeaderName::as_str).chain(fixed) {
        headers.remove(name);
    }
}

pub(crate) fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

/// CGI and its descendants do not tell `_` from `-`, and turn `Proxy` into the variable `HTTP_PROXY`.
fn is_reserved(name: &HeaderName) -> bool {
    let name = name.as_str().replace('_', "-");
    name.starts_with("x-forwarded-") || matches!(name.as_str(), "forwarded" | "x-real-ip" | "proxy")
}

/// Turns a client's request into the one for the backend.
pub(crate) fn rewrite(head: &mut Parts, authority: &Authority, peer: Peer, http2: bool) -> http::Result<()> {
    let headers = &mut head.headers;
    let accepts_trailers = has_token(headers, TE, "trailers");
    remove_hop_by_hop(headers);
    let reserved: Vec<HeaderName> = headers.keys().filter(|name| is_reserved(name)).cloned().collect();
    for name in reserved.into_iter().chain([HOST, EXPECT]) {
        headers.remove(name);
    }
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    let client = HeaderValue::try_from(peer.address.ip().to_canonical().to_string())?;
    let host = HeaderValue::from_str(authority.as_str())?;
    headers.insert("x-forwarded-for", client.clone());
    headers.insert("x-real-ip", client);
    headers.insert("x-forwarded-host", host.clone());
    headers.insert("x-forwarded-port", peer.local_port.into());
    headers.insert("x-forwarded-proto", HeaderValue::from_static(if peer.tls { "https" } else { "http" }));

    let uri = Uri::builder().path_and_query(head.uri.path_and_query().map_or("/", |target| target.as_str()));
    if http2 {
        (head.version, head.uri) = (Version::HTTP_2, uri.scheme("http").authority(authority.clone()).build()?);
        return Ok(());
    }
    headers.insert(HOST, host);
    // HTTP/2 clients split this header. Source: RFC 9113, section 8.2.3.
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1 {
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))?;
        headers.insert(COOKIE, joined);
    }
    (head.version, head.uri) = (Version::HTTP_11, uri.build()?);
    Ok(())
}
