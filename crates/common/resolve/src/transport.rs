//! One exchange with one server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hickory_proto::op::ResponseCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};

use crate::{Nameserver, Query, Response};

const DATAGRAM_BYTES_MAX: usize = 4096;

/// How a query is sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mode {
    pub(crate) edns: bool,
    pub(crate) tcp_only: bool,
}

/// Sends the query, and again without EDNS if the server rejects that. The caller sets the timeout.
pub(crate) async fn exchange(server: &Nameserver, query: &Query, mode: Mode) -> io::Result<Response> {
    let address = server.scoped_address()?;
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = SocketAddr::new(server.source.unwrap_or(any), 0);

    let response = udp_then_tcp(source, address, query, mode).await?;
    if mode.edns && matches!(response.code(), ResponseCode::FormErr | ResponseCode::NotImp) {
        return udp_then_tcp(source, address, query, Mode { edns: false, ..mode }).await;
    }
    Ok(response)
}

async fn udp_then_tcp(source: SocketAddr, server: SocketAddr, query: &Query, mode: Mode) -> io::Result<Response> {
    if !mode.tcp_only {
        let response = udp(source, server, query, mode.edns).await?;
        if !response.is_truncated() {
            return Ok(response);
        }
    }
    tcp(source, server, query, mode.edns).await
}

/// Each query has its own connected socket: the random port and the kernel's source check make spoofing hard.
async fn udp(source: SocketAddr, server: SocketAddr, query: &Query, edns: bool) -> io::Result<Response> {
    let socket = UdpSocket::bind(source).await?;
    socket.connect(server).await?;
    let id = rand::random();
    socket.send(&query.encode(id, edns)?).await?;
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // After a late or spoofed datagram the real response may still arrive.
        if let Some(response) = query.match_response(id, &buffer[..length]) {
            return Ok(response);
        }
    }
}

async fn tcp(source: SocketAddr, server: SocketAddr, query: &Query, edns: bool) -> io::Result<Response> {
    let socket = if server.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if !source.ip().is_unspecified() {
        socket.bind(source)?;
    }

    let mut stream = socket.connect(server).await?;
    let id = rand::random();
    let message = query.encode(id, edns)?;
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &message].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    query.match_response(id, &response).ok_or_else(|| io::Error::other("response does not match the query"))
}
