//! The parser of `resolv.conf`. Source: resolv.conf(5), glibc `res_init.c`.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::time::Duration;

const DNS_PORT: u16 = 53;
/// glibc uses the first three (`MAXNS`); more do no harm.
const NAMESERVERS_MAX: usize = 8;
const SEARCHES_MAX: usize = 32;
/// Defaults and upper bounds of options. Source: glibc `resolv.h`.
const NDOTS: (u32, u32) = (1, 15);
const TIMEOUT_SECONDS: (u32, u32) = (5, 30);
const ATTEMPTS: (u32, u32) = (2, 5);

/// The contents of a `resolv.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// In the order of the file. When there is none, queries go to localhost.
    pub nameservers: Vec<Nameserver>,
    /// Search domains, without trailing dots.
    pub searches: Vec<String>,
    /// As written, each name once: `ndots:2`, `rotate`.
    pub options: Vec<String>,
}

/// The address of a DNS server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Nameserver {
    /// Where queries are sent.
    pub address: SocketAddr,
    /// The interface of a link-local address, by name or index: `wlan0` of `fe80::1%wlan0`.
    pub zone: Option<String>,
    /// The local address from which queries are sent. `None` leaves the choice to the kernel.
    pub source: Option<IpAddr>,
}

impl ResolvConf {
    /// Reads and parses a file. Bytes that are not UTF-8, as in a Latin-1 comment, are tolerated.
    pub fn read(path: &Path) -> io::Result<ResolvConf> {
        Ok(ResolvConf::parse(&String::from_utf8_lossy(&std::fs::read(path)?)))
    }

    /// Parses the text, skipping the lines that the C library skips.
    pub fn parse(text: &str) -> ResolvConf {
        let mut conf = ResolvConf::default();
        for line in text.lines() {
            let mut fields = line.split(['#', ';']).next().unwrap_or_default().split_whitespace().peekable();
            match fields.next() {
                Some("nameserver") => conf.nameservers.extend(fields.next().and_then(Nameserver::parse)),
                Some("search") if fields.peek().is_some() => conf.searches = domains(fields),
                Some("domain") if fields.peek().is_some() => conf.searches = domains(fields.take(1)),
                Some("options") => fields.for_each(|option| conf.set_option(option)),
                _ => {}
            }
        }
        conf.nameservers.truncate(NAMESERVERS_MAX);
        conf
    }

    fn set_option(&mut self, option: &str) {
        self.options.retain(|other| other.split(':').next() != option.split(':').next());
        self.options.push(option.to_owned());
    }

    /// The servers that are queried: those of the file, or localhost.
    pub fn effective_nameservers(&self) -> Vec<Nameserver> {
        if self.nameservers.is_empty() {
            return vec![SocketAddr::from((Ipv4Addr::LOCALHOST, DNS_PORT)).into()];
        }
        self.nameservers.clone()
    }

    /// How long one attempt may take.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.number("timeout", TIMEOUT_SECONDS).max(1).into())
    }

    pub(crate) fn attempts(&self) -> u32 {
        self.number("attempts", ATTEMPTS).max(1)
    }

    pub(crate) fn ndots(&self) -> usize {
        self.number("ndots", NDOTS) as usize
    }

    pub(crate) fn has_option(&self, name: &str) -> bool {
        self.options.iter().any(|option| option == name)
    }

    fn number(&self, name: &str, (default, max): (u32, u32)) -> u32 {
        let value = self.options.iter().find_map(|option| option.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
        value.unwrap_or(default).min(max)
    }
}

fn domains<'a>(fields: impl Iterator<Item = &'a str>) -> Vec<String> {
    let domains = fields.map(|domain| domain.trim_end_matches('.')).filter(|domain| !domain.is_empty());
    domains.take(SEARCHES_MAX).map(str::to_owned).collect()
}

impl Nameserver {
    fn parse(text: &str) -> Option<Nameserver> {
        if let Some(v4) = inet_aton(text) {
            return Some(SocketAddr::from((v4, DNS_PORT)).into());
        }
        let (address, zone) = text.split_once('%').map_or((text, None), |(address, zone)| (address, Some(zone)));
        let address = IpAddr::from(address.parse::<Ipv6Addr>().ok()?).to_canonical();
        Some(Nameserver { address: SocketAddr::new(address, DNS_PORT), zone: zone.map(str::to_owned), source: None })
    }

    /// The address with its scope. The interface is looked up on every call, as its index changes when it is recreated.
    pub(crate) fn scoped_address(&self) -> io::Result<SocketAddr> {
        let (SocketAddr::V6(v6), Some(zone)) = (self.address, &self.zone) else { return Ok(self.address) };
        if !v6.ip().is_unicast_link_local() {
            return Ok(self.address);
        }
        let socket = std::os::unix::net::UnixDatagram::unbound()?;
        let index =
            rustix::net::netdevice::name_to_index(&socket, zone).or_else(|error| zone.parse().or(Err(error)))?;
        Ok(SocketAddrV6::new(*v6.ip(), v6.port(), 0, index).into())
    }
}

impl From<SocketAddr> for Nameserver {
    fn from(address: SocketAddr) -> Nameserver {
        Nameserver { address, zone: None, source: None }
    }
}

/// As in a `nameserver` line, without the port.
impl fmt::Display for Nameserver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.zone {
            Some(zone) => write!(formatter, "{}%{zone}", self.address.ip()),
            None => self.address.ip().fmt(formatter),
        }
    }
}

/// Parses an IPv4 address in any form of inet_aton(3): `127.1`, `0x7f.0.0.1`, `127.000.000.001`.
fn inet_aton(text: &str) -> Option<Ipv4Addr> {
    let number = |part: &str| match part.strip_prefix("0x").or_else(|| part.strip_prefix("0X")) {
        Some(hex) => u32::from_str_radix(hex, 16).ok(),
        None => u32::from_str_radix(part, if part.starts_with('0') { 8 } else { 10 }).ok(),
    };
    let parts: Vec<u32> = text.split('.').map(number).collect::<Option<_>>()?;
    let (last, leading) = parts.split_last().filter(|(_, leading)| leading.len() < 4)?;
    let mut octets = last.to_be_bytes();
    for (octet, part) in octets.iter_mut().zip(leading) {
        *octet = u8::try_from(*part).ok().filter(|_| *octet == 0)?;
    }
    Some(octets.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(text: &str) -> String {
        ResolvConf::parse(text).effective_nameservers().iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn parses_nameservers_in_every_spelling() {
        let text = "# a\n; b\nnameserver 10.0.0.1#c\r\n nameserver\tfe80::1%wlan0 # d\nnameserver nonsense\nnameserver\n\
                    nameserver 127.1\nnameserver 010.0x10.000.9;e\nnameserver ::ffff:10.0.0.2\nnameserver 1.2.3.256\n\
                    nameserver 1.2.3.4.5\n#nameserver 10.0.0.3\nnameserver 10.0.0.4 10.0.0.5";
        assert_eq!(servers(text), "10.0.0.1 fe80::1%wlan0 127.0.0.1 8.16.0.9 10.0.0.2 10.0.0.4");
    }

    #[test]
    fn falls_back_to_localhost() {
        assert_eq!(servers(""), "127.0.0.1");
        assert_eq!(servers("search a.test\nnameserver nonsense\n"), "127.0.0.1");
    }

    #[test]
    fn last_search_or_domain_line_wins() {
        let searches = |text| ResolvConf::parse(text).searches.join(" ");
        assert_eq!(searches("search a.test\nsearchers x\nsearch b.test. . c.test # d\nsearch\n"), "b.test c.test");
        assert_eq!(searches("search a.test\ndomain b.test c.test\n"), "b.test");
        assert_eq!(searches("domain b.test\nsearch .\n"), "");
    }

    #[test]
    fn options_accumulate_and_are_bounded() {
        let conf = ResolvConf::parse("options timeout:1 rotate\noptions timeout:99 attempts:0 ndots:x\n");
        assert_eq!(conf.options, ["rotate", "timeout:99", "attempts:0", "ndots:x"]);
        assert_eq!((conf.timeout().as_secs(), conf.attempts(), conf.ndots()), (30, 1, 1));
    }

    #[test]
    fn zones_become_scope_ids() {
        let scoped = |text| Nameserver::parse(text).unwrap().scoped_address().map(|address| address.to_string());
        assert_eq!(scoped("fe80::1%lo").unwrap(), "[fe80::1%1]:53");
        assert_eq!(scoped("fe80::1%7").unwrap(), "[fe80::1%7]:53");
        assert_eq!(scoped("fd00::1%absent0").unwrap(), "[fd00::1]:53");
        assert!(scoped("fe80::1%absent0").is_err());
    }
}
