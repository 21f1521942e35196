//! HTTP proxies: selecting one for a server, and opening a tunnel through it.

use std::fmt;
use std::net::IpAddr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::url::{self, Origin};
use crate::{Error, Result, Stage};

/// Size limit of the response to `CONNECT`.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// The values of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. An empty URL means no proxy.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Proxies {
    /// The URL of the proxy for plain HTTP.
    pub http: String,
    /// The URL of the proxy for HTTPS.
    pub https: String,
    /// Hosts, domains and networks that are reached directly.
    pub except: Vec<String>,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proxy {
    pub origin: Origin,
    /// The value of `Proxy-Authorization`, if the URL has user information.
    pub authorization: Option<String>,
}

impl Proxies {
    /// Reads the variables as Go programs do: in upper case, or else in lower case. `environment` looks one up.
    pub fn from_environment(environment: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str| {
            let value = environment(name).filter(|value| !value.is_empty());
            value.or_else(|| environment(&name.to_ascii_lowercase())).unwrap_or_default()
        };
        let no_proxy = variable("NO_PROXY");
        let except = no_proxy.split(',').map(str::trim).filter(|rule| !rule.is_empty()).map(str::to_owned).collect();
        Self { http: variable("HTTP_PROXY"), https: variable("HTTPS_PROXY"), except }
    }

    /// Returns the proxy for a server, or `None` if it is reached directly.
    pub(crate) fn select(&self, server: &Origin) -> Result<Option<Proxy>> {
        let proxy_url = if server.tls { &self.https } else { &self.http };
        let excluded = self.except.iter().any(|rule| rule_matches(rule, server));
        if proxy_url.is_empty() || url::is_loopback(&server.host) || excluded {
            return Ok(None);
        }
        let (scheme, rest) = proxy_url.split_once("://").unwrap_or(("http", proxy_url));
        let (credentials, rest) = url::split_userinfo(rest);
        let uri = url::parse(&format!("{scheme}://{rest}"))
            .map_err(|_| Error::fatal(format!("proxy \"{scheme}://{rest}\" is not an HTTP or HTTPS URL")))?;
        Ok(Some(Proxy { origin: Origin::of(&uri), authorization: credentials.as_ref().map(url::basic_authorization) }))
    }
}

/// Leaves out the credentials.
impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxies")
            .field("http", &url::split_userinfo(&self.http).1)
            .field("https", &url::split_userinfo(&self.https).1)
            .field("except", &self.except)
            .finish()
    }
}

/// Leaves out the credentials.
impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").field("origin", &self.origin).finish_non_exhaustive()
    }
}

/// Whether an entry of `NO_PROXY` covers a server. Source: Go `golang.org/x/net/http/httpproxy`.
fn rule_matches(rule: &str, server: &Origin) -> bool {
    let rule = rule.trim().to_ascii_lowercase();
    if rule.is_empty() || rule == "*" {
        return rule == "*";
    }
    let address = server.host.parse::<IpAddr>().ok();
    if let (Some(address), Some((network, prefix_len))) = (address, rule.split_once('/')) {
        return in_network(address, network, prefix_len);
    }
    if let Ok(bare_address) = rule.parse::<IpAddr>() {
        return address == Some(bare_address);
    }
    if url::port_of(&rule).is_some_and(|port| port != server.port) {
        return false;
    }
    let name = url::host_of(&rule);
    let domain = name.trim_start_matches('*').trim_start_matches('.');
    let is_subdomain = server.host.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'));
    server.host == name || (address.is_none() && is_subdomain)
}

fn in_network(address: IpAddr, network: &str, prefix_len: &str) -> bool {
    let (Ok(network), Ok(prefix_len)) = (network.parse::<IpAddr>(), prefix_len.parse::<u32>()) else { return false };
    let bits = |address: IpAddr| match address {
        IpAddr::V4(address) => u128::from(u32::from(address)) << 96,
        IpAddr::V6(address) => u128::from(address),
    };
    let shift = 128_u32.saturating_sub(prefix_len);
    address.is_ipv4() == network.is_ipv4()
        && bits(address).checked_shr(shift).unwrap_or(0) == bits(network).checked_shr(shift).unwrap_or(0)
}

/// Sends `CONNECT` for `target`, which is `host:port`, on a connection to the proxy and reads the response.
pub async fn open_tunnel(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    authorization: Option<&str>,
    target: &str,
) -> Result<()> {
    let failed = |reason: &dyn std::fmt::Display| Error::new(Stage::Dial, format!("proxyconnect tcp: {reason}"));
    let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
    if let Some(authorization) = authorization {
        request += &format!("Proxy-Authorization: {authorization}\r\n");
    }
    request += "\r\n";
    stream.write_all(request.as_bytes()).await.map_err(|error| failed(&error))?;
    stream.flush().await.map_err(|error| failed(&error))?;
    let mut response = Vec::new();
    // Unbuffered, because what follows the response belongs to the tunnel.
    while !response.ends_with(b"\r\n\r\n") {
        if response.len() >= RESPONSE_BYTES_MAX {
            return Err(failed(&"the response of the proxy is too long"));
        }
        let byte = stream.read_u8().await.map_err(|error| failed(&error))?;
        response.push(byte);
    }
    let text = String::from_utf8_lossy(&response);
    let status = text.lines().next().and_then(|line| line.split_once(' ')).map_or("", |(_, status)| status);
    if status.starts_with("200") { Ok(()) } else { Err(failed(&status)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_has_no_password() {
        let proxies = Proxies { http: "me:pw@a:1".into(), https: "http://me:pw@b:2".into(), except: Vec::new() };
        assert_eq!(format!("{proxies:?}"), r#"Proxies { http: "a:1", https: "b:2", except: [] }"#);

        let proxy = proxies.select(&Origin::new(true, "registry.test")).unwrap().unwrap();
        assert!(!format!("{proxy:?}").contains("Basic"));
    }

    #[test]
    fn bypasses_the_proxy_for_excluded_hosts() {
        let except = ["example.com", ".internal", "10.0.0.0/8", "host:5000", "[fd00::1]:443", "fd00::2"];
        let except = except.map(str::to_owned).to_vec();
        let proxies = Proxies { http: "proxy:3128".into(), https: "http://me:pw@proxy.test:8080".into(), except };
        let select = |tls, authority: &str| proxies.select(&Origin::new(tls, authority)).unwrap();
        for (host, expected) in [
            ("registry.test", true),
            ("example.com", false),
            ("a.example.com", false),
            ("notexample.com", true),
            ("x.internal", false),
            ("internal", true),
            ("10.1.2.3", false),
            ("11.1.2.3", true),
            ("host", true),
            ("host:5000", false),
            ("localhost", false),
            ("127.0.0.1", false),
            ("[fd00::1]", false),
            ("[fd00::2]", false),
            ("[fd00::3]", true),
        ] {
            assert_eq!(select(true, host).is_some(), expected, "{host}");
        }
        let proxy = select(true, "registry.test").unwrap();
        assert_eq!(proxy.origin.to_string(), "proxy.test:8080");
        assert_eq!(proxy.authorization.as_deref(), Some("Basic bWU6cHc="));
        assert_eq!(select(false, "registry.test").map(|proxy| proxy.origin.port), Some(3128));
    }

    #[test]
    fn decodes_the_password_and_rejects_other_schemes() {
        let select =
            |https: &str| Proxies { https: https.into(), ..Proxies::default() }.select(&Origin::new(true, "a"));
        let expected = url::basic_authorization(&coracle_keyring::Credentials::basic("dom\\me", "p@ss:/%"));
        assert_eq!(select("http://dom%5Cme:p%40ss%3A%2F%25@proxy:1").unwrap().unwrap().authorization, Some(expected));
        assert!(select("https://proxy").unwrap().unwrap().origin.tls);
        let error = select("socks5://me:secret@proxy:1").unwrap_err().to_string();
        assert_eq!(error, "proxy \"socks5://proxy:1\" is not an HTTP or HTTPS URL");
    }
}
