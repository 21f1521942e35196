//! ICMP echo requests and their replies.

use std::hash::{BuildHasher as _, RandomState};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use coracle_nft::Family;
use nix::errno::Errno;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::Result;
use crate::error::Context as _;

/// Requests to dead neighbors occupy the buffer until ARP gives up.
const SEND_BUFFER_BYTES: usize = 1 << 20;
const REPLIES_MAX: usize = 4096;

/// A raw socket that never blocks. The kernel passes it only the replies to its own requests, so that other ICMP
/// traffic cannot crowd them out.
pub struct EchoSocket {
    /// Wrapped for its `send_to` and `recv_from`.
    socket: UdpSocket,
    request: [u8; 8],
}

impl EchoSocket {
    /// Needs `CAP_NET_RAW`.
    pub fn open(family: Family) -> Result<EchoSocket> {
        let (domain, protocol, request_type, reply_type) = match family {
            Family::Ip => (Domain::IPV4, Protocol::ICMPV4, 8, 0),
            Family::Ip6 => (Domain::IPV6, Protocol::ICMPV6, 128, 129),
        };
        // Fills the identifier and the sequence number.
        let token = RandomState::new().hash_one(0) as u32;
        let open = || {
            let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
            socket.attach_filter(&filter(family, reply_type, token))?;
            socket.set_send_buffer_size(SEND_BUFFER_BYTES)?;
            socket.set_nonblocking(true).map(|()| socket)
        };
        let socket = open().context(|| "open an ICMP socket".to_owned())?.into();
        Ok(EchoSocket { socket, request: request(request_type, token) })
    }

    /// Returns `false` if this host had no room for the request, so that a missing reply says nothing about the peer.
    pub fn send(&self, to: IpAddr) -> bool {
        let Err(error) = self.socket.send_to(&self.request, SocketAddr::new(to, 0)) else { return true };
        error.kind() != ErrorKind::WouldBlock && error.raw_os_error() != Some(Errno::ENOBUFS as i32)
    }

    /// Takes the senders of the replies that have arrived.
    pub fn take_replies(&self) -> Vec<IpAddr> {
        let next = || self.socket.recv_from(&mut [0; 64]).ok().map(|(_, from)| from.ip());
        std::iter::from_fn(next).take(REPLIES_MAX).collect()
    }
}

/// For ICMPv6, the kernel replaces the checksum. Source: RFC 792, RFC 1071.
fn request(kind: u8, token: u32) -> [u8; 8] {
    let sum = (u32::from(kind) << 8) + (token >> 16) + (token & 0xffff);
    let sum = (sum & 0xffff) + (sum >> 16);
    let [high, low] = (!((sum + (sum >> 16)) as u16)).to_be_bytes();
    let [a, b, c, d] = token.to_be_bytes();
    [kind, 0, high, low, a, b, c, d]
}

/// Source: the kernel's `networking/filter.rst`.
fn filter(family: Family, reply_type: u32, token: u32) -> [SockFilter; 7] {
    const X_IS_ZERO: u16 = 0x01;
    const X_IS_IP_HEADER_LENGTH: u16 = 0xb1;
    const LOAD_BYTE_AFTER_X: u16 = 0x50;
    const LOAD_WORD_AFTER_X: u16 = 0x40;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    [
        // A raw IPv6 socket sees no IP header.
        SockFilter::new(if family == Family::Ip { X_IS_IP_HEADER_LENGTH } else { X_IS_ZERO }, 0, 0, 0),
        SockFilter::new(LOAD_BYTE_AFTER_X, 0, 0, 0),
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, reply_type),
        SockFilter::new(LOAD_WORD_AFTER_X, 0, 0, 4),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, token),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}
