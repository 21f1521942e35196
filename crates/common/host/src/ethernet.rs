//! Sends raw Ethernet frames.

use std::io;
use std::os::fd::AsRawFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::{Context, Result};

/// Sends a frame, with its Ethernet header, from an interface of this thread's network namespace. Does not block. Needs
/// `CAP_NET_RAW`.
pub fn send(interface_index: u32, frame: &[u8]) -> Result<()> {
    let operation = || format!("send a frame from interface {interface_index}");
    // Without a protocol, the socket receives nothing.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None).context(operation)?;
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        // The kernel takes it from the frame.
        sll_protocol: 0,
        sll_ifindex: interface_index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let to = (&raw const address).cast();
    let length = size_of_val(&address) as libc::socklen_t;
    // SAFETY: `sendto` only reads `frame` and `address`, within the given lengths, and both live through the call.
    if unsafe { libc::sendto(socket.as_raw_fd(), frame.as_ptr().cast(), frame.len(), 0, to, length) } < 0 {
        return Err(io::Error::last_os_error()).context(operation);
    }
    Ok(())
}
