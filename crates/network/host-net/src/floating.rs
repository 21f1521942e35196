//! Addresses that move between the machines of a subnet. The kernel answers ARP and NDP for an address that is held, and
//! an announcement updates the neighbors that still have the previous holder in their caches.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Mutex;
use std::time::Duration;

use coracle_plan_host::{self as plan, LinkKind};
use coracle_tasks::locked;
use ipnet::IpNet;

use crate::error::Context;
use crate::netlink::route::{Address, Link, Route};
use crate::{Error, Result, snapshot};

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ICMPV6: u8 = 58;
/// Nothing but a lease of [`FloatingAddresses::hold`] is this short, also if another process has made it.
const LEASE_SECONDS_MAX: u32 = 10;

/// In the kernel these look like the /32 that some clouds give to a machine.
static HELD: Mutex<BTreeSet<IpAddr>> = Mutex::new(BTreeSet::new());

/// Adds and removes addresses in the network namespace of the thread that created it.
pub struct FloatingAddresses {
    route: Route,
}

/// An interface that can hold addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// The link's name, such as `eth0`.
    pub name: String,
    index: u32,
    /// `None` if the link is not Ethernet.
    mac: Option<[u8; 6]>,
}

impl FloatingAddresses {
    /// Opens a netlink socket.
    pub fn new() -> Result<Self> {
        Ok(Self { route: Route::open().context(|| "open a route netlink socket".to_owned())? })
    }

    /// Takes over the addresses that an earlier process has held, so that they can be released.
    pub fn adopt(ips: impl IntoIterator<Item = IpAddr>) {
        locked(&HELD).extend(ips);
    }

    /// Returns the interface with the most specific subnet in which a host can have `ip`, if there is one.
    pub async fn interface_for(&self, ip: IpAddr) -> Result<Option<Interface>> {
        let has_room = |subnet: &IpNet| {
            let is_edge =
                ip.is_ipv4() && subnet.prefix_len() < 31 && [subnet.network(), subnet.broadcast()].contains(&ip);
            subnet.prefix_len() < subnet.max_prefix_len() && subnet.contains(&ip) && !is_edge
        };

        // These include Coracle's own bridges, on which the nodes of `up --nodes` are neighbors.
        let subnets = self.subnets().await?;
        let of_address = subnets.iter().filter(|(_, net)| has_room(net)).max_by_key(|(_, net)| net.prefix_len());
        if let Some((index, _)) = of_address {
            let link = self.route.link_at(*index).await.context(|| format!("find the link of {ip}"))?;
            return Ok(link.as_ref().map(Interface::of));
        }

        // DHCPv6 and some clouds assign a single address, and a route to its subnet.
        let host = snapshot::read(&self.route).await?;
        let is_on_lan = |own: &&plan::Address| host.link(&own.link).is_some_and(|it| it.kind != LinkKind::PointToPoint);
        match host.addresses.iter().filter(is_on_lan).find(|own| host.subnets_of(own).any(|net| has_room(&net))) {
            Some(own) => self.interface_named(&own.link).await,
            None => Ok(None),
        }
    }

    /// Returns the host's ordinary addresses with their prefix lengths, each with the index of its link.
    pub async fn subnets(&self) -> Result<Vec<(u32, IpNet)>> {
        let ordinary = self.addresses().await?.into_iter().filter(|own| !is_floating(own));
        Ok(ordinary.map(|own| (own.link, own.net)).collect())
    }

    /// Returns the interface with this name, if there is one.
    pub async fn interface_named(&self, name: &str) -> Result<Option<Interface>> {
        let links = self.route.links().await.context(|| "list links".to_owned())?;
        Ok(links.iter().find(|link| link.name == name).map(Interface::of))
    }

    /// Adds `ip` as a /32 or /128, which the host does not choose as a source address, or renews it. With a `lifetime`,
    /// the kernel removes it that long after the last call, even if this process has died. The caller must have
    /// checked that `ip` is not [assigned](Self::is_assigned), because it counts as held from then on.
    pub async fn hold(&self, interface: &Interface, ip: IpAddr, lifetime: Option<Duration>) -> Result<()> {
        let seconds = lifetime.and_then(|time| u32::try_from(time.as_secs().max(1)).ok()).unwrap_or(u32::MAX);
        locked(&HELD).insert(ip);
        let added = self.route.lease_address(interface.index, ip, seconds).await;
        added.context(|| format!("add address {ip} to {}", interface.name))
    }

    /// Removes `ip` from whichever interface holds it. An ordinary address stays.
    pub async fn release(&self, ip: IpAddr) -> Result<()> {
        for own in self.addresses().await? {
            if own.net.addr() == ip && is_floating(&own) {
                let removed = self.route.delete_address(own.link, own.net).await;
                removed.context(|| format!("remove address {ip}"))?;
            }
        }
        locked(&HELD).remove(&ip);
        Ok(())
    }

    /// Returns whether `ip` is an ordinary address of this host: one that has a subnet.
    pub async fn is_own(&self, ip: IpAddr) -> Result<bool> {
        let prefix = IpNet::from(ip).prefix_len();
        Ok(self.addresses().await?.iter().any(|own| own.net.addr() == ip && own.net.prefix_len() < prefix))
    }

    /// Returns whether the host has `ip` without Coracle, with or without a subnet.
    pub async fn is_assigned(&self, ip: IpAddr) -> Result<bool> {
        Ok(self.subnets().await?.iter().any(|(_, net)| net.addr() == ip))
    }

    /// Returns whether another host on the interface's link answers ARP or NDP for `ip`.
    pub async fn is_taken(&self, interface: &Interface, ip: IpAddr) -> Result<bool> {
        const DISCARD_PORT: u16 = 9;
        const REPLY_TIME: Duration = Duration::from_millis(200);
        let what = || format!("look for a host with the address {ip}");
        // An entry may be from a host that has given the address up.
        self.route.delete_neighbor(interface.index, ip).await.context(what)?;
        let any: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // A firewall may refuse to send, which leaves the question open.
        let _ = std::net::UdpSocket::bind((any, 0)).and_then(|socket| socket.send_to(&[], (ip, DISCARD_PORT)));
        tokio::time::sleep(REPLY_TIME).await;
        let neighbors = self.route.neighbors(interface.index).await.context(what)?;
        Ok(neighbors.iter().any(|neighbor| neighbor.ip == ip && neighbor.is_reachable))
    }

    async fn addresses(&self) -> Result<Vec<Address>> {
        self.route.addresses().await.context(|| "list addresses".to_owned())
    }
}

impl Interface {
    fn of(link: &Link) -> Self {
        Self { name: link.name.clone(), index: link.index, mac: link.mac }
    }

    /// Returns its Ethernet address, if it has one.
    #[must_use]
    pub fn mac(&self) -> Option<[u8; 6]> {
        self.mac
    }

    /// Sends one gratuitous ARP request or unsolicited neighbor advertisement for `ip`, from this thread's network
    /// namespace. It may be lost, so callers repeat it.
    pub fn announce(&self, ip: IpAddr) -> Result<()> {
        let Some(mac) = self.mac else { return Ok(()) };
        let frame = match ip {
            IpAddr::V4(ip) => arp_announcement(mac, ip),
            IpAddr::V6(ip) => neighbor_advertisement(mac, ip),
        };
        coracle_host::ethernet::send(self.index, &frame).map_err(|error| Error::Io {
            what: format!("announce {ip} on {}", self.name),
            source: std::io::Error::other(error),
        })
    }
}

/// Returns whether Coracle holds the address.
pub(crate) fn is_floating(address: &Address) -> bool {
    let is_single = address.net.prefix_len() == address.net.max_prefix_len();
    is_single && (address.valid_seconds <= LEASE_SECONDS_MAX || locked(&HELD).contains(&address.net.addr()))
}

/// Source: RFC 5227, section 2.3.
pub(crate) fn arp_announcement(mac: [u8; 6], ip: Ipv4Addr) -> Vec<u8> {
    // The EtherType; then Ethernet, IPv4, their address lengths, and the operation "request".
    let header = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1];
    [&[0xff; 6][..], &mac, &header, &mac, &ip.octets(), &[0; 6], &ip.octets()].concat()
}

/// Source: RFC 4861, sections 4.4 and 7.2.6.
pub(crate) fn neighbor_advertisement(mac: [u8; 6], ip: Ipv6Addr) -> Vec<u8> {
    // The type and the flag "override"; then the target, and the option with its link-layer address.
    let mut message = [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &ip.octets(), &[2, 1], &mac].concat();
    let addresses = [ip.octets(), ALL_NODES.octets()].concat();
    let length = message.len() as u8;
    let sum = checksum(&[&addresses[..], &[0, length, 0, ICMPV6], &message].concat());
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    // The EtherType; then the version, the payload's length and protocol, and the hop limit.
    let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, length, ICMPV6, 255];
    [&[0x33, 0x33, 0, 0, 0, 1][..], &mac, &header, &addresses, &message].concat()
}

/// The Internet checksum of an even number of bytes. Source: RFC 1071.
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.as_chunks().0.iter().map(|word| u16::from_be_bytes(*word));
    !words.fold(0, |sum: u16, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    })
}
