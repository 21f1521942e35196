//! Receives the gratuitous ARP requests and unsolicited neighbor advertisements of other machines.

use std::net::IpAddr;
use std::os::fd::OwnedFd;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, eth, ipproto};

use crate::Result;
use crate::error::Context as _;

/// A node announces all of its addresses at once.
const BUFFER_BYTES: usize = 4 << 20;
/// How many packets one call reads from a socket.
const PACKETS_MAX: usize = 8192;

/// An address, with the Ethernet address of the machine that has announced it.
pub type Announcement = (IpAddr, [u8; 6]);

/// Listens on all interfaces of the network namespace of the thread that created it.
pub struct Announcements {
    arp: OwnedFd,
    /// The host may have no IPv6.
    ndp: Option<OwnedFd>,
}

impl Announcements {
    /// Opens the sockets. Needs `CAP_NET_RAW`.
    pub fn new() -> Result<Self> {
        let open = |family, kind, protocol| -> std::io::Result<OwnedFd> {
            let socket = net::socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, Some(protocol))?;
            // Only root may exceed the host's limit.
            net::sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)
                .or_else(|_| net::sockopt::set_socket_recv_buffer_size(&socket, BUFFER_BYTES))?;
            Ok(socket)
        };

        let arp = open(AddressFamily::PACKET, SocketType::DGRAM, eth::ARP).context(|| "listen for ARP".to_owned())?;
        Ok(Self { arp, ndp: open(AddressFamily::INET6, SocketType::RAW, ipproto::ICMPV6).ok() })
    }

    /// Returns what has arrived since the last call. Does not block.
    #[must_use]
    pub fn take(&self) -> Vec<Announcement> {
        let mut found = read(&self.arp, parse_arp);
        found.extend(self.ndp.iter().flat_map(|socket| read(socket, parse_advertisement)));
        found
    }
}

fn read(socket: &OwnedFd, parse: fn(&[u8]) -> Option<Announcement>) -> Vec<Announcement> {
    let mut packet = [0; 64];
    let mut found = Vec::new();
    for _ in 0..PACKETS_MAX {
        let Ok(length) = rustix::io::read(socket, &mut packet[..]) else { break };
        found.extend(parse(&packet[..length]));
    }
    found
}

/// An announcement asks for its sender's own address. Source: RFC 5227, section 2.3.
fn parse_arp(packet: &[u8]) -> Option<Announcement> {
    let sender: [u8; 4] = packet.get(14..18)?.try_into().ok()?;
    let mac = packet.get(8..14)?.try_into().ok()?;
    (packet.get(24..28)? == sender).then(|| (sender.into(), mac))
}

/// Source: RFC 4861, section 4.4.
fn parse_advertisement(packet: &[u8]) -> Option<Announcement> {
    let target: [u8; 16] = packet.get(8..24)?.try_into().ok()?;
    let mac = packet.get(26..32)?.try_into().ok()?;
    // The type of the message, and that of the option with the link-layer address.
    (packet.first() == Some(&136) && packet.get(24) == Some(&2)).then(|| (target.into(), mac))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::floating::{arp_announcement, neighbor_advertisement};

    #[test]
    fn reads_what_a_holder_sends() {
        let mac = [2, 0, 0, 0, 0, 1];
        let ipv4 = Ipv4Addr::new(192, 0, 2, 200);
        let mut arp = arp_announcement(mac, ipv4).split_off(14);
        assert_eq!(parse_arp(&arp), Some((ipv4.into(), mac)));
        arp[27] = 1;
        assert_eq!(parse_arp(&arp), None, "an ordinary request");

        let ipv6 = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 200);
        let advertisement = neighbor_advertisement(mac, ipv6).split_off(14 + 40);
        assert_eq!(parse_advertisement(&advertisement), Some((ipv6.into(), mac)));
        assert_eq!(parse_advertisement(&advertisement[..24]), None);
    }
}
