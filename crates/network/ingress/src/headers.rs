//! Validates the head of a request, and rewrites it for the backend.

use std::net::SocketAddr;

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// How a client is connected.
#[derive(Debug)]
pub(crate) struct Peer {
    pub address: SocketAddr,
    /// The headers that are the same for all its requests.
    forwarded: [(HeaderName, HeaderValue); 4],
}

impl Peer {
    pub fn new(address: SocketAddr, local_port: u16, tls: bool) -> http::Result<Peer> {
        let client = HeaderValue::try_from(address.ip().to_canonical().to_string())?;
        let forwarded = [
            (X_FORWARDED_FOR, client.clone()),
            (X_REAL_IP, client),
            (X_FORWARDED_PORT, local_port.into()),
            (X_FORWARDED_PROTO, HeaderValue::from_static(if tls { "https" } else { "http" })),
        ];
        Ok(Peer { address, forwarded })
    }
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
    let ascends = |path: &str| path.split(['/', '\\', ';']).any(|segment| segment == "..");
    let decoded = || path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    path.starts_with('/') && !if path.contains('%') { ascends(&decoded()) } else { ascends(path) }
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
    const FIXED: [&str; 6] = ["connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];
    let listed = tokens(headers, CONNECTION).filter(|name| !FIXED.contains(name)).filter_map(|name| name.parse().ok());
    let names: Vec<HeaderName> =
        headers.keys().filter(|name| FIXED.contains(&name.as_str())).cloned().chain(listed).collect();
    for name in names {
        headers.remove(name);
    }
}

pub(crate) fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

/// CGI and its descendants do not tell `_` from `-`, and turn `Proxy` into the variable `HTTP_PROXY`.
fn is_reserved(name: &HeaderName) -> bool {
    let is_listed =
        |name: &str| name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip" | "proxy");
    let name = name.as_str();
    if name.contains('_') { is_listed(&name.replace('_', "-")) } else { is_listed(name) }
}

/// Turns a client's request into the one for the backend.
pub(crate) fn rewrite(head: &mut Parts, authority: &Authority, peer: &Peer, http2: bool) -> http::Result<()> {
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
    let host = HeaderValue::from_str(authority.as_str())?;
    headers.extend(peer.forwarded.iter().cloned().chain([(X_FORWARDED_HOST, host.clone())]));

    let target = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    let uri = Uri::builder().path_and_query(target);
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
