//! HTTP upgrades and protocol negotiation.

use http::header::{CONNECTION, HeaderName, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use crate::{Error, Result};

/// Lists the protocols that a SPDY client offers or, in a response, the one that the server chose.
pub(crate) const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// The protocol that an HTTP connection switches to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpgradeKind {
    /// `Upgrade: websocket`.
    WebSocket,
    /// `Upgrade: SPDY/3.1`.
    Spdy,
}

/// Returns the kind of upgrade requested, if any.
#[must_use]
pub fn is_upgrade(headers: &HeaderMap) -> Option<UpgradeKind> {
    if !has_token(headers, &CONNECTION, "upgrade") {
        return None;
    }
    if has_token(headers, &UPGRADE, "websocket") {
        return Some(UpgradeKind::WebSocket);
    }
    has_token(headers, &UPGRADE, "spdy/3.1").then_some(UpgradeKind::Spdy)
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    tokens(headers, name).iter().any(|other| other.eq_ignore_ascii_case(token))
}

pub(crate) fn tokens(headers: &HeaderMap, name: &HeaderName) -> Vec<String> {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(|token| token.trim().to_owned()).filter(|t| !t.is_empty()).collect()
}

/// Picks the first offered protocol that is in `supported`. Offering none counts as the empty string.
pub(crate) fn choose(headers: &HeaderMap, kind: UpgradeKind, supported: &[&'static str]) -> Result<&'static str> {
    let header = match kind {
        UpgradeKind::WebSocket => &SEC_WEBSOCKET_PROTOCOL,
        UpgradeKind::Spdy => &STREAM_PROTOCOL,
    };
    let offered = tokens(headers, header);
    if offered.is_empty() {
        return Ok("");
    }
    let found = offered.iter().find_map(|offer| supported.iter().copied().find(|name| name == offer));
    found.ok_or_else(|| Error::NoProtocol { offered: offered.join(" "), accepted: supported.join(" ") })
}

/// Builds the 101 Switching Protocols response.
pub(crate) fn switching_protocols<B: Default>(
    headers: &HeaderMap,
    kind: UpgradeKind,
    protocol: &str,
) -> Result<Response<B>> {
    let mut response = Response::new(B::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let response_headers = response.headers_mut();
    response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    let name = match kind {
        UpgradeKind::WebSocket => {
            let key = headers.get(SEC_WEBSOCKET_KEY).ok_or_else(|| Error::BadRequest("no Sec-WebSocket-Key".into()))?;
            response_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
            let accept = HeaderValue::from_str(&derive_accept_key(key.as_bytes()));
            response_headers
                .insert(SEC_WEBSOCKET_ACCEPT, accept.map_err(|error| Error::BadRequest(error.to_string()))?);
            SEC_WEBSOCKET_PROTOCOL
        }
        UpgradeKind::Spdy => {
            response_headers.insert(UPGRADE, HeaderValue::from_static("SPDY/3.1"));
            STREAM_PROTOCOL
        }
    };
    if let Ok(value) = HeaderValue::from_str(protocol)
        && !protocol.is_empty()
    {
        response_headers.insert(name, value);
    }
    Ok(response)
}

/// Prefix of the pseudo-protocol that carries a client's bearer token.
const BEARER: &str = "base64url.bearer.authorization.k8s.io.";

/// Accepts a WebSocket upgrade whose messages carry a single body. Also returns the chosen protocol: the first offered
/// one that is in `supported`, or none if either list is empty.
pub fn accept_messages<B: Default>(
    headers: &HeaderMap,
    supported: &[&'static str],
) -> Result<(Response<B>, &'static str)> {
    let offered = tokens(headers, &SEC_WEBSOCKET_PROTOCOL);
    let named = offered.iter().any(|name| !name.starts_with(BEARER));
    let protocol =
        if named && !supported.is_empty() { choose(headers, UpgradeKind::WebSocket, supported)? } else { "" };
    Ok((switching_protocols(headers, UpgradeKind::WebSocket, protocol)?, protocol))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_the_clients_protocol_order() {
        let choose = |offered| {
            let headers = HeaderMap::from_iter([(STREAM_PROTOCOL, HeaderValue::from_static(offered))]);
            choose(&headers, UpgradeKind::Spdy, &["v5", "v4", "v1"]).map_err(|error| error.to_string())
        };
        assert_eq!(choose("v9, v1, v5"), Ok("v1"));
        assert_eq!(choose(""), Ok(""));
        let expected =
            "unable to upgrade: unable to negotiate protocol: client supports [v8 v9], server accepts [v5 v4 v1]";
        assert_eq!(choose("v8,v9"), Err(expected.to_owned()));
    }

    #[test]
    fn detects_upgrade_requests() {
        let mut headers = HeaderMap::new();
        assert_eq!(is_upgrade(&headers), None);
        headers.insert(CONNECTION, HeaderValue::from_static("keep-alive, Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("SPDY/3.1"));
        assert_eq!(is_upgrade(&headers), Some(UpgradeKind::Spdy));
        headers.insert(UPGRADE, HeaderValue::from_static("WebSocket"));
        assert_eq!(is_upgrade(&headers), Some(UpgradeKind::WebSocket));
    }
}
