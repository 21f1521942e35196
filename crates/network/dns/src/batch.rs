//! Sends UDP responses with one system call per batch.

use std::io::IoSlice;
use std::net::SocketAddr;

use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, SocketAddrAny, sendmmsg};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Bounds how long the first response waits for the others.
pub(crate) const QUERIES_MAX: usize = 32;

/// Responses that are yet to be sent.
#[derive(Default)]
pub(crate) struct Batch(Vec<(SocketAddrAny, Vec<u8>)>);

impl Batch {
    /// An empty response is not sent.
    pub(crate) fn push(&mut self, response: Vec<u8>, peer: SocketAddr) {
        if !response.is_empty() {
            self.0.push((peer.into(), response));
        }
    }

    /// Empties the batch. A response that fails is skipped; its client retries.
    pub(crate) async fn send(&mut self, socket: &UdpSocket) {
        let mut sent = 0;
        while sent < self.0.len() {
            sent += socket.async_io(Interest::WRITABLE, || send_some(socket, &self.0[sent..])).await.unwrap_or(1);
        }
        self.0.clear();
    }
}

fn send_some(socket: &UdpSocket, responses: &[(SocketAddrAny, Vec<u8>)]) -> std::io::Result<usize> {
    let mut parts: Vec<_> =
        responses.iter().map(|(peer, bytes)| (peer, [IoSlice::new(bytes)], SendAncillaryBuffer::default())).collect();
    let mut messages: Vec<_> =
        parts.iter_mut().map(|(peer, bytes, control)| MMsgHdr::new_with_addr(peer, bytes, control)).collect();
    Ok(sendmmsg(socket, &mut messages, SendFlags::empty())?)
}
