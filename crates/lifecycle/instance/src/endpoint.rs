//! The address of an API server, as users write it.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};

/// A host name or IP address, and optionally a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// In lower case; an IPv6 address has no brackets.
    pub host: String,
    /// Never zero.
    pub port: Option<u16>,
}

impl Endpoint {
    /// Parses `HOST`, `HOST:PORT` or `[IPV6]:PORT`, optionally after `https://`.
    pub fn parse(text: &str) -> Result<Self> {
        let invalid = || format!("{text:?} is not HOST or HOST:PORT, such as 192.0.2.10:6443");
        let address = text.strip_prefix("https://").unwrap_or(text);
        if let Ok(ip) = address.trim_matches(['[', ']']).parse::<IpAddr>() {
            return Ok(Self { host: ip.to_string(), port: None });
        }
        let (host, port) = match (address.parse::<SocketAddr>(), address.split_once(':')) {
            (Ok(socket), _) => (socket.ip().to_string(), Some(socket.port())),
            (_, Some((host, port))) => (host.to_ascii_lowercase(), Some(port.parse().ok().with_context(invalid)?)),
            (_, None) => (address.to_ascii_lowercase(), None),
        };
        let is_host = host.parse::<IpAddr>().is_ok() || coracle_api_meta::names::is_dns1123_subdomain(&host).is_empty();
        ensure!(is_host && port != Some(0), invalid());
        Ok(Self { host, port })
    }

    /// Returns `https://HOST:PORT`.
    #[must_use]
    pub fn url(&self, default_port: u16) -> String {
        let host = &self.host;
        let port = self.port.unwrap_or(default_port);
        if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_hosts_with_and_without_ports() {
        for (text, url) in [
            ("192.0.2.1", "https://192.0.2.1:6443"),
            ("https://API.example:443", "https://api.example:443"),
            ("fd00::1", "https://[fd00::1]:6443"),
            ("[fd00::1]:7443", "https://[fd00::1]:7443"),
        ] {
            assert_eq!(Endpoint::parse(text).expect(text).url(6443), url);
        }
        for text in ["", "a b", "a:0", "a:port", "http://a", "a:1/path", "user@a"] {
            assert!(Endpoint::parse(text).is_err(), "{text}");
        }
    }
}
