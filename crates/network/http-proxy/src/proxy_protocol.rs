//! Reads the header with which a load balancer names the client. Source: HAProxy's "The PROXY protocol, versions 1 & 2".

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
const LINE_BYTES_MAX: usize = 107;
const BINARY_BYTES_MAX: usize = 4096;

/// Consumes exactly the header. Returns `None` if it names no client, as that of a health check.
pub(crate) async fn read(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "no valid header of the PROXY protocol");
    let mut header = vec![0; SIGNATURE.len()];
    stream.read_exact(&mut header).await?;
    if header == SIGNATURE {
        let [command, family, high, low] = stream.read_u32().await?.to_be_bytes();
        let length = Some(u16::from_be_bytes([high, low]).into()).filter(|length| *length <= BINARY_BYTES_MAX);
        header.resize(length.ok_or_else(invalid)?, 0);
        stream.read_exact(&mut header).await?;
        return parse_binary(command, family, &header).ok_or_else(invalid);
    }
    while header.starts_with(b"PROXY ") && !header.ends_with(b"\n") && header.len() < LINE_BYTES_MAX {
        let rest = &mut [0; LINE_BYTES_MAX][header.len()..];
        let available = stream.peek(rest).await?.max(1);
        let length = rest[..available].iter().position(|byte| *byte == b'\n').map_or(available, |at| at + 1);
        stream.read_exact(&mut rest[..length]).await?;
        header.extend(&rest[..length]);
    }
    parse_line(&header).ok_or_else(invalid)
}

/// Like [`read`] for the relay of a published port, which sends `key` first and always names a client.
pub(crate) async fn read_from_relay(stream: &mut TcpStream, key: [u8; 16]) -> io::Result<SocketAddr> {
    let refused = || io::Error::new(io::ErrorKind::PermissionDenied, "the peer is not the relay of a published port");
    if stream.read_u128().await? != u128::from_be_bytes(key) {
        return Err(refused());
    }
    read(stream).await?.ok_or_else(refused)
}

fn parse_line(line: &[u8]) -> Option<Option<SocketAddr>> {
    let fields: Vec<&str> = str::from_utf8(line).ok()?.strip_suffix("\r\n")?.split(' ').collect();
    match fields[..] {
        ["PROXY", "UNKNOWN", ..] => Some(None),
        ["PROXY", "TCP4" | "TCP6", source, _, port, _] => {
            Some(Some(SocketAddr::new(source.parse().ok()?, port.parse().ok()?)))
        }
        _ => None,
    }
}

fn parse_binary(command: u8, family: u8, addresses: &[u8]) -> Option<Option<SocketAddr>> {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    let (source, port_at) = match (command, family >> 4) {
        (PROXY, 1) => (IpAddr::from(*addresses.first_chunk::<4>()?), 8),
        (PROXY, 2) => (IpAddr::from(*addresses.first_chunk::<16>()?), 32),
        (LOCAL, _) | (PROXY, 0 | 3) => return Some(None),
        _ => return None,
    };
    Some(Some(SocketAddr::new(source, u16::from_be_bytes(*addresses.get(port_at..)?.first_chunk()?))))
}
