//! Parsing and comparing URLs.

use std::fmt;
use std::net::IpAddr;

use base64::Engine as _;
use coracle_keyring::Credentials;
use http::Uri;
use percent_encoding::percent_decode_str;

use crate::{Error, Result};

/// The scheme, host and port of a URL. Credentials never cross from one origin to another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// Whether the scheme is `https`.
    pub tls: bool,
    /// In lower case, without brackets.
    pub host: String,
    /// The scheme's default, unless the URL names one.
    pub port: u16,
}

impl Origin {
    /// Returns the origin of an absolute URL.
    pub fn of(uri: &Uri) -> Self {
        Self::new(uri.scheme_str() == Some("https"), uri.authority().map_or("", |authority| authority.as_str()))
    }

    /// Returns the origin of `host[:port]`.
    pub fn new(tls: bool, authority: &str) -> Self {
        let port = port_of(authority).unwrap_or(if tls { 443 } else { 80 });
        Self { tls, host: host_of(authority).to_ascii_lowercase(), port }
    }

    /// Whether `host[:port]` names this server. A missing port is the scheme's default.
    pub fn has_authority(&self, authority: &str) -> bool {
        *self == Self::new(self.tls, authority)
    }

    /// Returns the registry part of an image name for this server: `host`, or `host:port` for another than the default.
    pub fn registry_name(&self) -> String {
        let authority = self.to_string();
        authority.strip_suffix(if self.tls { ":443" } else { ":80" }).unwrap_or(&authority).to_owned()
    }
}

/// Formats as `host:port`.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// Returns the host of an authority, without user information, brackets and port.
pub fn host_of(authority: &str) -> &str {
    let authority = authority.rsplit_once('@').map_or(authority, |(_, rest)| rest);
    if let Some((address, _)) = authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address;
    }
    authority.split_once(':').map_or(authority, |(host, _)| host)
}

/// Returns the port of an authority, if it names one.
pub fn port_of(authority: &str) -> Option<u16> {
    authority.rsplit_once(':')?.1.parse().ok()
}

/// Returns whether a host is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Splits `user:password@rest` and percent-decodes the user and the password.
pub fn split_userinfo(text: &str) -> (Option<Credentials>, &str) {
    let Some((userinfo, rest)) = text.rsplit_once('@') else { return (None, text) };
    let (username, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    let decode = |text| percent_decode_str(text).decode_utf8_lossy();
    (Some(Credentials::basic(&decode(username), &decode(password))), rest)
}

/// Returns the value of an `Authorization` header for HTTP basic authentication.
pub fn basic_authorization(credentials: &Credentials) -> String {
    let pair = format!("{}:{}", credentials.username, credentials.password);
    format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(pair))
}

/// Parses an absolute HTTP or HTTPS URL.
pub fn parse(text: &str) -> Result<Uri> {
    let uri = text.replace(' ', "%20").parse::<Uri>().ok();
    let uri = uri.filter(|uri| uri.authority().is_some() && matches!(uri.scheme_str(), Some("http" | "https")));
    uri.ok_or_else(|| {
        Error::fatal(format!("{:?} is not a URL", split_userinfo(text.split('?').next().unwrap_or_default()).1))
    })
}

/// Resolves the `Location` of a redirect. Source: RFC 3986 section 5.2.
pub fn join(base: &Uri, location: &str) -> Result<Uri> {
    let first_segment = location.split(['/', '?']).next().unwrap_or_default();
    // An absolute URL is not normalized, because its signature may cover its exact bytes.
    if first_segment.ends_with(':') {
        return parse(location);
    }
    // Registries redirect to `sha256:...`, which is a path and not a scheme.
    let location = if first_segment.contains(':') { format!("./{location}") } else { location.to_owned() };
    let joined = ::url::Url::parse(&base.to_string()).and_then(|base| base.join(&location));
    parse(joined.map_err(|error| Error::fatal(format!("invalid redirect from {}: {error}", redacted(base))))?.as_str())
}

/// Returns a URL for messages. The query is left out, because that of a signed storage URL is a credential.
pub fn redacted(uri: &Uri) -> String {
    let authority = split_userinfo(uri.authority().map_or("", |authority| authority.as_str())).1;
    format!("{}://{authority}{}", uri.scheme_str().unwrap_or_default(), uri.path())
}

/// Hides the user and the password of each URL in a text, such as the value of a flag.
pub fn hide_userinfo(text: &str) -> String {
    // An `@` in a path is no user information, but a password may hold a slash.
    let starts_path = |before: &str| before.split_once('/').is_some_and(|(first, _)| !first.contains([':', '@']));
    let parts = text.split("://").enumerate().map(|(index, part)| match part.rsplit_once('@') {
        Some((before, rest)) if index > 0 && !starts_path(before) => format!("<hidden>@{rest}"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hides_only_user_information() {
        for (text, expected) in [
            ("docker.io=https://me:p@s/s,=@a.test/v2", "docker.io=https://<hidden>@a.test/v2"),
            ("http://token@a,http://b:1,http://me:pw@c", "http://<hidden>@a,http://b:1,http://<hidden>@c"),
            ("s3://bucket/me@home", "s3://bucket/me@home"),
            ("pause:3@sha256:00", "pause:3@sha256:00"),
        ] {
            assert_eq!(hide_userinfo(text), expected);
        }
    }

    #[test]
    fn resolves_redirects() {
        let base = parse("https://a.test/v2/x/y").unwrap();
        for (location, expected) in [
            ("https://b.test/y?z=1", "https://b.test/y?z=1"),
            ("/y", "https://a.test/y"),
            ("//c.test/y", "https://c.test/y"),
            ("sha256:0?a=/b", "https://a.test/v2/x/sha256:0?a=/b"),
            ("../z", "https://a.test/v2/z"),
            ("?a=b", "https://a.test/v2/x/y?a=b"),
        ] {
            assert_eq!(join(&base, location).unwrap().to_string(), expected);
        }
        assert!(join(&base, "ftp://a.test/y").is_err());
    }

    #[test]
    fn origins_differ_by_scheme_host_and_port() {
        let origin = |text: &str| Origin::of(&parse(text).unwrap());
        assert_eq!(origin("https://A.test:443/x"), origin("https://a.test/y"));
        assert_ne!(origin("https://a.test:5000"), origin("http://a.test:5000"));
        assert!(origin("https://a.test:443").has_authority("a.test"));
        assert!(!origin("https://a.test:444").has_authority("a.test"));
        assert_eq!(origin("https://[::1]").to_string(), "[::1]:443");
        assert_eq!(origin("https://a.test").registry_name(), "a.test");
    }
}
