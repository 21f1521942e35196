//! The values of `--publish`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_rootless::Protocol;

/// Each has a port of the Ingress proxy on the bridge.
const MAPPINGS_MAX: usize = 256;
const SYNTAX: &str = "expected [IP:]HOST_PORT:PORT[/tcp|/udp], such as 8080:80";

/// A port of the host, and the port of the cluster that it leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mapping {
    /// The protocol of both.
    pub protocol: Protocol,
    /// With port 0 the kernel chooses one.
    pub host: SocketAddr,
    /// The port of the cluster.
    pub port: u16,
    /// Whether the cluster leaves its usual port of the host to others.
    pub is_private: bool,
    /// Whether the user has named the IP of `host`.
    has_ip: bool,
}

impl Mapping {
    /// Returns the address at which a client on this host connects.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        let ip = match self.host.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        SocketAddr::new(ip, self.host.port())
    }
}

impl FromStr for Mapping {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        ensure!(!text.contains('@'), "leave out the node filter: the port leads to whichever node serves it");
        let (ports, protocol) = match text.split_once('/') {
            None => (text, Protocol::Tcp),
            Some((ports, name)) if name.eq_ignore_ascii_case("tcp") => (ports, Protocol::Tcp),
            Some((ports, name)) if name.eq_ignore_ascii_case("udp") => (ports, Protocol::Udp),
            Some(_) => bail!("{SYNTAX}"),
        };

        let (host, port) = ports.rsplit_once(':').context(SYNTAX)?;
        let port = port.parse().ok().filter(|port| *port != 0).context(SYNTAX)?;
        let everywhere = host.parse().map(|port| SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port));
        let has_ip = everywhere.is_err();
        let host = everywhere.or_else(|_| host.parse()).ok().context(SYNTAX)?;
        Ok(Self { protocol, host, port, is_private: true, has_ip })
    }
}

/// Checks the user's mappings. If one is for HTTP or HTTPS, adds the other on a free port, because a redirect to the usual
/// one could lead to another cluster. With `needs_web`, adds both if there is neither, beside their usual ports.
///
/// A mapping without an IP is on all IPv4 addresses for root. An ordinary user's is on localhost, as that user's node ports are.
pub fn complete(given: &[Mapping], needs_web: bool, is_root: bool) -> Result<Vec<Mapping>> {
    let mut given = given.to_vec();
    for mapping in given.iter_mut().filter(|mapping| !mapping.has_ip && !is_root) {
        mapping.host.set_ip(Ipv4Addr::LOCALHOST.into());
    }

    ensure!(given.len() <= MAPPINGS_MAX, "--publish may be given {MAPPINGS_MAX} times");
    for (index, one) in given.iter().enumerate().filter(|(_, it)| it.host.port() != 0) {
        let is_repeated = given[..index].iter().any(|other| other.protocol == one.protocol && other.host == one.host);
        ensure!(!is_repeated, "--publish has the host's port {} twice", one.host.port());
    }

    let find = |port: u16| given.iter().find(|it| it.protocol == Protocol::Tcp && it.port == port);
    let web = find(80).or(find(443));
    let ip = web.map_or(Ipv4Addr::LOCALHOST.into(), |it| it.address().ip());
    let free =
        |port| Mapping { protocol: Protocol::Tcp, host: (ip, 0).into(), port, is_private: web.is_some(), has_ip: true };
    let missing = [80, 443].into_iter().filter(|port| find(*port).is_none() && (needs_web || web.is_some()));
    Ok(given.iter().copied().chain(missing.map(free)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completed(line: &str, needs_web: bool) -> Result<String> {
        let given = line.split_whitespace().map(str::parse).collect::<Result<Vec<Mapping>>>()?;
        let describe = |it: &Mapping| format!("{:?} {} {} {}", it.protocol, it.host, it.port, it.is_private);
        Ok(complete(&given, needs_web, true)?.iter().map(describe).collect::<Vec<_>>().join(", "))
    }

    #[test]
    fn http_and_https_are_published_together() -> Result<()> {
        assert_eq!(completed("", false)?, "");
        assert_eq!(completed("[::1]:8053:80/UDP", false)?, "Udp [::1]:8053 80 true");
        assert_eq!(completed("8080:80", true)?, "Tcp 0.0.0.0:8080 80 true, Tcp 127.0.0.1:0 443 true");
        assert_eq!(completed("", true)?, "Tcp 127.0.0.1:0 80 false, Tcp 127.0.0.1:0 443 false");
        Ok(())
    }

    #[test]
    fn an_ordinary_user_publishes_on_localhost_unless_an_ip_is_named() -> Result<()> {
        let given = ["5001:5000".parse()?, "0.0.0.0:5002:5000".parse()?];
        let hosts = Vec::from_iter(complete(&given, false, false)?.iter().map(|it| it.host.to_string()));
        assert_eq!(hosts, ["127.0.0.1:5001", "0.0.0.0:5002"]);
        Ok(())
    }

    #[test]
    fn rejects_what_it_cannot_publish() {
        for line in ["80", ":80", "80:0", "1:65536", "a:1:2", "1-2:3-4", "1:2/sctp", "1:2@server:0", "1:2 1:3"] {
            assert!(completed(line, false).is_err(), "{line}");
        }
    }
}
