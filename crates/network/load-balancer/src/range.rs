//! A range of addresses for load balancers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;

/// Parsed from an address, a CIDR or `FIRST-LAST`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    first: IpAddr,
    last: IpAddr,
}

/// Why a text is not a usable range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RangeError {
    /// It is neither a CIDR nor two addresses with a dash.
    #[error("not a CIDR such as 192.0.2.240/28, or a range such as 192.0.2.240-192.0.2.250")]
    Syntax,
    /// The CIDR does not start at its network address. Holds the one that does.
    #[error("has bits set beyond its prefix: did you mean {0}?")]
    HostBits(IpNet),
    /// The ends are reversed, or of different families.
    #[error("must end in the IP family of its start, and not before it")]
    Order,
    /// It has addresses that cannot be given to a Service.
    #[error("must not contain unspecified, loopback, link-local or multicast addresses")]
    Special,
}

impl Range {
    /// Returns whether any address is in both the range and the network.
    #[must_use]
    pub fn overlaps(&self, net: &IpNet) -> bool {
        self.first <= net.broadcast() && net.network() <= self.last
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    pub(crate) fn is_ipv4(&self) -> bool {
        self.first.is_ipv4()
    }

    /// Skips what is usually the address of a subnet itself, or its broadcast address.
    pub(crate) fn addresses(self) -> impl Iterator<Item = IpAddr> {
        let next = move |address: &IpAddr| match address {
            _ if *address == self.last => None,
            IpAddr::V4(v4) => Some(Ipv4Addr::from_bits(v4.to_bits() + 1).into()),
            IpAddr::V6(v6) => Some(Ipv6Addr::from_bits(v6.to_bits() + 1).into()),
        };
        std::iter::successors(Some(self.first), next).filter(|address| match address {
            IpAddr::V4(v4) => !matches!(v4.octets(), [.., 0 | 255]),
            IpAddr::V6(v6) => !matches!(v6.segments(), [.., 0, 0, 0, 0]),
        })
    }
}

impl FromStr for Range {
    type Err = RangeError;

    fn from_str(text: &str) -> Result<Self, RangeError> {
        const SPECIAL: [&str; 7] =
            ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "::/80", "fe80::/10", "ff00::/8"];
        let address = |text: &str| text.trim().parse::<IpAddr>().map_err(|_| RangeError::Syntax);
        let (first, last) = match (text.trim().parse::<IpNet>(), text.split_once('-')) {
            (Ok(net), _) if net != net.trunc() => return Err(RangeError::HostBits(net.trunc())),
            (Ok(net), _) => (net.network(), net.broadcast()),
            (_, Some((first, last))) => (address(first)?, address(last)?),
            (_, None) => (address(text)?, address(text)?),
        };
        let range = Self { first, last };
        if first.is_ipv4() != last.is_ipv4() || first > last {
            return Err(RangeError::Order);
        }
        let is_special = SPECIAL.iter().any(|net| net.parse().is_ok_and(|net| range.overlaps(&net)));
        if is_special { Err(RangeError::Special) } else { Ok(range) }
    }
}

impl fmt::Display for Range {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.first, self.last)
    }
}
