//! The UDP socket of a tunnel, which sends and receives a run of equal datagrams in one system call. Source: udp(7).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::slice::Chunks;
use std::sync::{Arc, Mutex};

use coracle_tasks::locked;
use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The largest payload of UDP over IPv4.
const SENT_BYTES_MAX: usize = 65_507;
const RECEIVED_BYTES_MAX: usize = 65_535;
/// Source: `UDP_MAX_SEGMENTS` of Linux 5.15.
const SEGMENTS_MAX: usize = 64;
/// The default holds three runs. This is a limit, and takes no memory while nothing waits.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// The addresses from which a tunnel sends, at most one per family. Peers accept no other, and the kernel may prefer one.
#[derive(Debug, Clone, Default)]
pub struct Sources(Arc<Mutex<Vec<IpAddr>>>);

impl Sources {
    /// Replaces the addresses, for all clones.
    pub fn set(&self, addresses: Vec<IpAddr>) {
        *locked(&self.0) = addresses;
    }

    fn for_peer(&self, peer: IpAddr) -> Option<IpAddr> {
        locked(&self.0).iter().copied().find(|source| source.is_ipv4() == peer.is_ipv4())
    }
}

/// Listens in both IP families, or in IPv4 on a host without IPv6.
pub async fn bind(port: u16, sources: Sources) -> io::Result<(Sender, Receiver)> {
    let socket = Arc::new(match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).await?
        }
        bound => bound?,
    });

    // Without these the tunnel is only slower. Only the host's root may exceed the host's limits.
    let size = &SOCKET_BUFFER_BYTES;
    let _ = setsockopt(&socket, sockopt::RcvBufForce, size).or_else(|_| setsockopt(&socket, sockopt::RcvBuf, size));
    let _ = setsockopt(&socket, sockopt::SndBufForce, size).or_else(|_| setsockopt(&socket, sockopt::SndBuf, size));
    let _ = setsockopt(&socket, sockopt::UdpGroSegment, &true);

    let is_dual_stack = socket.local_addr()?.is_ipv6();
    let sender = Sender { socket: socket.clone(), is_dual_stack, sources, unsent: Vec::new(), run: None };
    Ok((sender, Receiver { socket, received: vec![0; RECEIVED_BYTES_MAX], control: nix::cmsg_space!(i32) }))
}

/// The sending half. A datagram that cannot be sent at once is lost, as on any link.
pub struct Sender {
    socket: Arc<UdpSocket>,
    is_dual_stack: bool,
    sources: Sources,
    unsent: Vec<u8>,
    /// Where the unsent datagrams go, and the size of all but the last.
    run: Option<(SocketAddr, usize)>,
}

impl Sender {
    /// Sends a datagram that is not empty, at the latest in [`Self::flush`].
    pub fn send(&mut self, datagram: &[u8], to: SocketAddr) {
        let continues = |(peer, size): (SocketAddr, usize)| {
            let has_room = self.unsent.len() + datagram.len() <= SENT_BYTES_MAX.min(size * SEGMENTS_MAX);
            peer == to && datagram.len() <= size && self.unsent.len().is_multiple_of(size) && has_room
        };
        if !self.run.is_some_and(continues) {
            self.flush();
            self.run = Some((to, datagram.len().max(1)));
        }
        self.unsent.extend_from_slice(datagram);
    }

    /// Sends the datagrams that wait for more of their run.
    pub fn flush(&mut self) {
        let Some((mut to, size)) = self.run.take() else { return };
        let (ipv4, ipv6);
        let source = match self.sources.for_peer(to.ip()) {
            Some(IpAddr::V4(source)) => {
                let ipi_spec_dst = libc::in_addr { s_addr: u32::from_ne_bytes(source.octets()) };
                ipv4 = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst, ipi_addr: libc::in_addr { s_addr: 0 } };
                Some(ControlMessage::Ipv4PacketInfo(&ipv4))
            }
            Some(IpAddr::V6(source)) => {
                ipv6 = libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: source.octets() }, ipi6_ifindex: 0 };
                Some(ControlMessage::Ipv6PacketInfo(&ipv6))
            }
            None => None,
        };

        if let (IpAddr::V4(address), true) = (to.ip(), self.is_dual_stack) {
            to.set_ip(address.to_ipv6_mapped().into());
        }
        let address = SockaddrStorage::from(to);
        let send = |bytes: &[u8], segments: Option<&u16>| {
            let control: Vec<_> = source.into_iter().chain(segments.map(ControlMessage::UdpGsoSegments)).collect();
            sendmsg(self.socket.as_raw_fd(), &[IoSlice::new(bytes)], &control, MsgFlags::empty(), Some(&address))
                .inspect_err(|error| tracing::trace!(%error, %to, "failed to send tunnel packets"))
        };

        // The kernel refuses a run if the datagrams need fragments, or the route has IPsec or no checksum offload.
        let is_done =
            self.unsent.len() > size && matches!(send(&self.unsent, Some(&(size as u16))), Ok(_) | Err(Errno::EAGAIN));
        if !is_done {
            for datagram in self.unsent.chunks(size) {
                let _ = send(datagram, None);
            }
        }
        self.unsent.clear();
    }
}

/// The receiving half.
pub struct Receiver {
    socket: Arc<UdpSocket>,
    received: Vec<u8>,
    control: Vec<u8>,
}

impl Receiver {
    /// Returns the next datagrams, and the peer that sent them. Cancel safe.
    pub async fn recv(&mut self) -> io::Result<(Chunks<'_, u8>, SocketAddr)> {
        let Self { socket, received, control } = self;
        let receive = || {
            let mut buffers = [IoSliceMut::new(received)];
            let message =
                recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut buffers, Some(control), MsgFlags::empty())?;
            let size = message.cmsgs()?.find_map(|control| match control {
                ControlMessageOwned::UdpGroSegments(size) => usize::try_from(size).ok(),
                _ => None,
            });
            Ok((message.bytes, size, message.address.as_ref().and_then(peer).ok_or(Errno::EAFNOSUPPORT)?))
        };

        let (length, size, from) = socket.async_io(Interest::READABLE | Interest::ERROR, receive).await?;
        Ok((received[..length].chunks(size.unwrap_or(length).max(1)), from))
    }
}

fn peer(address: &SockaddrStorage) -> Option<SocketAddr> {
    match address.as_sockaddr_in6() {
        Some(address) => Some(SocketAddr::new(address.ip().to_canonical(), address.port())),
        None => address.as_sockaddr_in().map(|address| SocketAddr::new(address.ip().into(), address.port())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_plain_socket_and_a_tunnel_get_the_datagrams_as_they_were_sent() -> io::Result<()> {
        let sizes = [100, 100, 60, 100, 200].into_iter().chain([10; 70]);
        let datagrams = Vec::from_iter(sizes.zip(0..=u8::MAX).map(|(size, byte)| vec![byte; size]));
        let source = IpAddr::from([127, 0, 0, 77]);
        let sources = Sources::default();
        sources.set(vec![source]);
        let (mut sender, mut receiver) = bind(0, sources).await?;
        let plain = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        for port in [plain.local_addr()?.port(), receiver.socket.local_addr()?.port()] {
            datagrams.iter().for_each(|datagram| sender.send(datagram, (Ipv4Addr::LOCALHOST, port).into()));
        }
        sender.flush();

        let mut buffer = [0; 1000];
        for datagram in &datagrams {
            let (length, from) = plain.recv_from(&mut buffer).await?;
            assert_eq!((&buffer[..length], from.ip()), (&datagram[..], source));
        }

        let mut received = Vec::new();
        while received.len() < datagrams.len() {
            received.extend(receiver.recv().await?.0.map(<[u8]>::to_vec));
        }
        assert_eq!(received, datagrams);
        Ok(())
    }
}
