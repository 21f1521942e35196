//! What connects this host to other nodes: routes, tunnel devices and openings in firewalls.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;

use crate::Error;

/// An Ethernet address.
pub type Mac = [u8; 6];

/// A WireGuard public key.
pub type PublicKey = [u8; 32];

/// A route of the main table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteEntry {
    /// The destination.
    pub net: IpNet,
    /// The next hop; `None` if the destination is on the link.
    pub gateway: Option<IpAddr>,
    /// Empty for a route that has none or several.
    pub device: String,
    /// Whether the gateway is on the device's link even without a route to it.
    pub onlink: bool,
}

impl fmt::Display for RouteEntry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.net)?;
        if let Some(gateway) = self.gateway {
            write!(formatter, " via {gateway}")?;
        }
        write!(formatter, " dev {}{}", self.device, if self.onlink { " onlink" } else { "" })
    }
}

/// The main table, as one cluster sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteTable {
    /// The cluster's routes to the pods of other nodes.
    pub peers: Vec<RouteEntry>,
    /// All other routes.
    pub foreign: Vec<RouteEntry>,
}

/// The settings of a tunnel device that can only change by replacing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelKind {
    /// Ethernet in UDP.
    Vxlan {
        /// The VXLAN network identifier, which all nodes share.
        vni: u32,
        /// The UDP port of all nodes.
        port: u16,
        /// The source address of the outer packets.
        local: IpAddr,
        /// The device's MAC address, to which peers send their frames.
        mac: Mac,
    },
    /// IPv4 in IPv4.
    Ipip {
        /// The source address of the outer packets.
        local: Ipv4Addr,
    },
    /// The kernel's WireGuard, whose keys and peers are set separately.
    Wireguard,
    /// Created by [`crate::Tun::open`].
    Tun,
}

/// The desired state of a tunnel device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelSpec {
    /// The link's name, of at most 15 bytes.
    pub name: String,
    /// The encapsulation.
    pub kind: TunnelKind,
    /// In bytes.
    pub mtu: u32,
    /// Each is set as a single address (/32, /128).
    pub addresses: Vec<IpAddr>,
}

/// The static entries of a VXLAN device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VxlanPeers {
    /// The MAC address of each next hop.
    pub neighbors: BTreeMap<IpAddr, Mac>,
    /// The tunnel endpoint of each MAC address.
    pub fdb: BTreeMap<Mac, SocketAddr>,
}

/// How to reach one peer of a WireGuard device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireguardPeer {
    /// The peer's UDP address.
    pub endpoint: SocketAddr,
    /// The networks that are sent to the peer, and accepted from it.
    pub allowed: BTreeSet<IpNet>,
    /// Whether `endpoint` is only a first guess, which the source of the peer's authenticated packets replaces.
    pub roams: bool,
    /// The interval of keepalives, which hold a router's mapping open. Zero for none.
    pub keepalive_seconds: u16,
}

/// What a WireGuard device reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireguardState {
    /// The device's own key, by which peers know it.
    pub public_key: PublicKey,
    /// By peer, including handshakes and keepalives.
    pub received_bytes: BTreeMap<PublicKey, u64>,
}

/// Traffic between nodes that the firewalls of other programs must accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Opening {
    /// A UDP destination port.
    Udp(u16),
    /// A TCP destination port.
    Tcp(u16),
    /// An IP protocol, by number.
    Protocol(u8),
    /// Everything from and to a network.
    Network(IpNet),
    /// The same, but of the packets to the host itself only those with [`coracle_nft::MARK_SERVED`].
    Pods(IpNet),
}

impl fmt::Display for Opening {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Opening::Udp(port) => write!(formatter, "UDP port {port}"),
            Opening::Tcp(port) => write!(formatter, "TCP port {port}"),
            Opening::Protocol(number) => write!(formatter, "IP protocol {number}"),
            Opening::Network(net) => write!(formatter, "network {net}"),
            Opening::Pods(net) => write!(formatter, "pod network {net}"),
        }
    }
}

impl FromStr for Opening {
    type Err = Error;

    fn from_str(text: &str) -> Result<Opening, Error> {
        let parsed = match text.rsplit_once(' ') {
            Some(("UDP port", port)) => port.parse().ok().map(Opening::Udp),
            Some(("TCP port", port)) => port.parse().ok().map(Opening::Tcp),
            Some(("IP protocol", number)) => number.parse().ok().map(Opening::Protocol),
            Some(("network", net)) => net.parse().ok().map(Opening::Network),
            Some(("pod network", net)) => net.parse().ok().map(Opening::Pods),
            _ => None,
        };
        parsed.ok_or_else(|| Error::Invalid(format!("not a firewall opening: {text:?}")))
    }
}
