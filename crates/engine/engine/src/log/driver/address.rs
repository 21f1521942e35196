//! The address of a log driver's receiver.

use std::fmt;
use std::path::PathBuf;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Address {
    /// The first of these sockets that accepts datagrams or a connection.
    Unix(Vec<PathBuf>),
    Udp(String, u16),
    Tcp(String, u16),
    Tls(String, u16, Tls),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Tls {
    /// Trusted in addition to the system's roots.
    pub ca_file: Option<PathBuf>,
    /// The client's certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
    pub skips_verification: bool,
}

impl Address {
    /// Parses a URL with one of `schemes`.
    pub fn parse(url: &str, schemes: &[&str], default_port: u16) -> Option<Self> {
        let (scheme, rest) = url.split_once("://").filter(|(scheme, _)| schemes.contains(scheme))?;
        if scheme.starts_with("unix") {
            return rest.starts_with('/').then(|| Self::Unix(vec![rest.into()]));
        }

        let rest = rest.trim_end_matches('/');
        let (host, port) = match rest.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()?),
            _ => (rest, default_port),
        };
        let host = if host.is_empty() { "127.0.0.1" } else { host.trim_matches(['[', ']']) }.to_owned();
        match scheme {
            _ if host.contains('/') => None,
            "udp" => Some(Self::Udp(host, port)),
            "tcp" => Some(Self::Tcp(host, port)),
            _ => Some(Self::Tls(host, port, Tls::default())),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(paths) => paths.first().map_or(Ok(()), |path| write!(formatter, "{}", path.display())),
            Self::Udp(host, port) | Self::Tcp(host, port) | Self::Tls(host, port, _) => {
                write!(formatter, "{host} port {port}")
            }
        }
    }
}
