//! Parses `/proc/net/tcp`, `/proc/net/udp` and their IPv6 forms.
//!
//! Source: Linux, `Documentation/networking/proc_net_tcp.rst` and `include/net/tcp_states.h`.

use std::net::{IpAddr, SocketAddr};

/// The state of an open TCP connection.
const TCP_ESTABLISHED: u8 = 0x01;
/// The state of a TCP socket that accepts connections.
pub const TCP_LISTENING: u8 = 0x0A;
/// The state of a UDP socket that receives from any peer.
pub const UDP_UNCONNECTED: u8 = 0x07;

/// One line of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Socket {
    /// The local address. An IPv4-mapped address is given as IPv4.
    pub address: SocketAddr,
    /// Such as [`TCP_LISTENING`].
    pub state: u8,
    /// Identifies the socket among the descriptors of a process.
    pub inode: Option<u64>,
}

impl Socket {
    /// Returns `None` for the heading, and for a line that is cut off before the state.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        let mut columns = line.split_whitespace();
        let address = parse_address(columns.nth(1)?)?;
        let state = u8::from_str_radix(columns.nth(1)?, 16).ok()?;
        let inode = columns.nth(5).and_then(|inode| inode.parse().ok());
        Some(Self { address, state, inode })
    }
}

/// Returns the sockets of a table that are in `state`.
pub fn in_state(table: &str, state: u8) -> impl Iterator<Item = Socket> {
    table.lines().filter_map(Socket::parse).filter(move |socket| socket.state == state)
}

/// Returns the user who has an open connection from `from` to `to`. A closed one is listed as root's, and does not count.
#[must_use]
pub fn user_of_connection(table: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    table.lines().find_map(|line| {
        let socket = Socket::parse(line).filter(|socket| socket.address == from && socket.state == TCP_ESTABLISHED)?;
        socket.inode.filter(|inode| *inode != 0)?;

        let mut columns = line.split_whitespace();
        parse_address(columns.nth(2)?).filter(|remote| *remote == to)?;
        columns.nth(4)?.parse().ok()
    })
}

fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    Some(SocketAddr::new(parse_ip(ip)?.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn parse_ip(text: &str) -> Option<IpAddr> {
    let word = |start: usize| Some(u32::from_str_radix(text.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..text.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ipv4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_listeners_of_both_families() {
        let table = "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode
            0: 0100007F:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 77 1
            1: 0100007F:0051 0100007F:9999 01
            2: 0000000000000000FFFF0000010200C0:0016 00000000000000000000000000000000:0000 0A
            3: 0100007F:00";
        let found: Vec<_> = in_state(table, TCP_LISTENING).map(|it| (it.address.to_string(), it.inode)).collect();
        assert_eq!(found, [("127.0.0.1:80".to_owned(), Some(77)), ("192.0.2.1:22".to_owned(), None)]);
    }
}
