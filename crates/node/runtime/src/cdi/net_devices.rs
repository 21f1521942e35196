//! Moves network interfaces of the host into a container's namespace. The kernel returns a physical one to the host when
//! that namespace ends. Source: OCI runtime specification, "Network Devices"; rtnetlink(7).

use std::os::fd::{AsRawFd as _, OwnedFd};

use coracle_cdi::NetDevice;
use coracle_host::{Context as _, Error, Result, netns};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

/// The sizes of `nlmsghdr` and `ifinfomsg`.
const HEADER_BYTES: usize = 16;
const LINK_BYTES: usize = 16;
/// The kernel fills no larger response of a dump.
const RESPONSE_BYTES_MAX: usize = 32 << 10;

/// Moves each device from the namespace `host` into the calling thread's, with its permanent global addresses, and sets it
/// up. Afterwards the thread is in `host`.
pub(crate) fn move_in(devices: &[NetDevice], host: &OwnedFd) -> Result<()> {
    let own = netns::open("/proc/thread-self/ns/net".as_ref())?;
    let inside = open_socket()?;
    netns::enter(host)?;
    let outside = open_socket()?;
    let identity = |namespace| rustix::fs::fstat(namespace).map(|stat| stat.st_ino).ok();
    if identity(&own) == identity(host) {
        return Err(Error::new("move a network device into a container with the host's network", libc::EINVAL));
    }

    for NetDevice { host_interface_name: old, name: new } in devices {
        let index = match index_of(&outside, old) {
            // An earlier container of the pod has it already.
            Err(_) if index_of(&inside, new).is_ok() => continue,
            found => found?,
        };
        let addresses = request(&outside, libc::RTM_GETADDR, libc::NLM_F_DUMP, &[0; 8]);
        let mut addresses = addresses.context(|| format!("list the addresses of {old}"))?;
        addresses.retain(|address| is_kept(address, index));

        let mut change = link_message(index, 0);
        push_attribute(&mut change, libc::IFLA_NET_NS_FD, &own.as_raw_fd().to_ne_bytes());
        push_attribute(&mut change, libc::IFLA_IFNAME, format!("{new}\0").as_bytes());
        request(&outside, libc::RTM_SETLINK, 0, &change)
            .context(|| format!("move {old} into the container as {new}"))?;

        let index = index_of(&inside, new)?;
        for mut address in addresses {
            address.splice(4..8, index.to_ne_bytes());
            request(&inside, libc::RTM_NEWADDR, libc::NLM_F_CREATE, &address)
                .context(|| format!("restore an address of {new}"))?;
        }
        let up = link_message(index, libc::IFF_UP.cast_unsigned());
        request(&inside, libc::RTM_SETLINK, 0, &up).context(|| format!("set {new} up"))?;
    }
    Ok(())
}

fn open_socket() -> Result<OwnedFd> {
    rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)
        .context(|| "open a netlink socket".to_owned())
}

fn index_of(socket: &OwnedFd, name: &str) -> Result<u32> {
    rustix::net::netdevice::name_to_index(socket, name).context(|| format!("find the network device {name}"))
}

/// `address` starts with an `ifaddrmsg`.
fn is_kept(address: &[u8], index: u32) -> bool {
    matches!(address, [_, _, flags, libc::RT_SCOPE_UNIVERSE, rest @ ..]
        if u32::from(*flags) & libc::IFA_F_PERMANENT != 0 && rest.starts_with(&index.to_ne_bytes()))
}

/// Returns an `ifinfomsg` that sets `flags`.
fn link_message(index: u32, flags: u32) -> Vec<u8> {
    let mut message = Vec::with_capacity(LINK_BYTES);
    message.extend([0, index, flags, flags].into_iter().flat_map(u32::to_ne_bytes));
    message
}

fn push_attribute(message: &mut Vec<u8>, kind: u16, value: &[u8]) {
    message.extend(u16::try_from(4 + value.len()).unwrap_or(u16::MAX).to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(value);
    message.resize(message.len().next_multiple_of(4), 0);
}

/// Returns the payloads of the responses.
fn request(socket: &OwnedFd, kind: u16, flags: i32, payload: &[u8]) -> std::io::Result<Vec<Vec<u8>>> {
    let mut message = Vec::from(((HEADER_BYTES + payload.len()) as u32).to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(((flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16).to_ne_bytes());
    message.resize(HEADER_BYTES, 0);
    message.extend(payload);
    rustix::net::send(socket, &message, SendFlags::empty())?;

    let mut payloads = Vec::new();
    let mut buffer = vec![0; RESPONSE_BYTES_MAX];
    loop {
        // The kernel has answered before `send` returns.
        let (length, _) = rustix::net::recv(socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
        let mut rest = &buffer[..length];
        while let [a, b, c, d, e, f, ..] = *rest {
            let length = u32::from_ne_bytes([a, b, c, d]) as usize;
            let payload = rest.get(HEADER_BYTES..length).ok_or(std::io::ErrorKind::InvalidData)?;
            if [libc::NLMSG_ERROR, libc::NLMSG_DONE].contains(&u16::from_ne_bytes([e, f]).into()) {
                let code = payload.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                return if code == 0 { Ok(payloads) } else { Err(std::io::Error::from_raw_os_error(-code)) };
            }
            payloads.push(payload.to_vec());
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}
