//! Sends requests and collects the responses. The kernel answers before `send` returns, and continues a dump in each
//! `recv`, so nothing waits for readiness. Source: `linux/netlink.h`.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netlink_bindings::builtin::{NlmsgerrAttrs, Nlmsghdr};
use netlink_bindings::nlctrl;
use netlink_bindings::traits::{NetlinkRequest, Protocol};
use nix::libc;
use nix::sys::socket::SockProtocol;
use rustix::buffer::spare_capacity;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{RecvFlags, SendFlags};

/// The length of an attribute has 16 bits, so a larger message may have one that overflowed.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// How often a dump starts again because its objects changed meanwhile.
const DUMP_ATTEMPTS_MAX: usize = 10;

/// The flags of a message.
pub(crate) mod flags {
    use nix::libc;

    pub const ACK: u16 = libc::NLM_F_ACK as u16;
    pub const DUMP: u16 = libc::NLM_F_DUMP as u16;
    pub const CREATE: u16 = libc::NLM_F_CREATE as u16;
    pub const EXCLUSIVE: u16 = libc::NLM_F_EXCL as u16;
    pub const REPLACE: u16 = libc::NLM_F_REPLACE as u16;
    /// Refuses to delete an object that is not empty. Source: `NLM_F_NONREC`.
    pub const IF_EMPTY: u16 = 0x100;
    pub const APPEND: u16 = libc::NLM_F_APPEND as u16;
}

/// Decides by its payload whether a response is kept.
type Filter<'a> = &'a (dyn Fn(&[u8]) -> bool + Sync);

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// Why a netlink request failed.
#[derive(Debug, thiserror::Error)]
#[error("{error}{}", detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default())]
pub struct Failure {
    error: io::Error,
    /// The kernel's explanation, or the object at fault.
    pub(super) detail: Option<String>,
    /// The position of the rejected message in its batch.
    pub(super) index: usize,
}

impl Failure {
    pub(crate) fn is(&self, errno: i32) -> bool {
        self.error.raw_os_error() == Some(errno)
    }

    /// Links, routes and all other objects each have their own errno for this.
    pub(crate) fn is_not_found(&self) -> bool {
        self.is(libc::ENODEV) || self.is(libc::ESRCH) || self.is(libc::ENOENT)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Failure { error, detail: None, index: 0 }
    }
}

/// Turns the result of a deletion into whether there was something to delete.
pub(crate) fn existed(deleted: Result<()>) -> Result<bool> {
    match deleted {
        Err(error) if error.is_not_found() => Ok(false),
        other => other.map(|()| true),
    }
}

/// A request without its netlink header.
pub(crate) struct Message {
    pub kind: u16,
    pub flags: u16,
    pub payload: Vec<u8>,
}

impl Message {
    /// For a generic family, the caller sets `kind` to the result of [`Socket::generic_family`].
    pub(crate) fn of(request: &impl NetlinkRequest) -> Message {
        let kind = match request.protocol() {
            Protocol::Raw { request_type, .. } => request_type,
            Protocol::Generic(_) => 0,
        };
        let mut payload = request.payload().to_vec();
        payload.resize(payload.len().next_multiple_of(4), 0);
        Message { kind, flags: request.flags(), payload }
    }
}

/// A socket in the network namespace of the thread that opened it.
pub(crate) struct Socket {
    socket: OwnedFd,
    /// What notifications name as the sender of this socket's changes.
    pub port_id: u32,
    sequence: u32,
}

impl Socket {
    pub(crate) fn open(protocol: SockProtocol) -> io::Result<Socket> {
        let mut socket = netlink_sys::Socket::new(protocol as isize)?;
        socket.bind_auto()?;
        // Errors then have an explanation, and no copy of the request.
        socket.set_ext_ack(true)?;
        socket.set_cap_ack(true)?;
        Socket::adopt(socket.as_fd().try_clone_to_owned()?)
    }

    /// Takes a socket that [`Self::open`] has made, perhaps in another process.
    pub(crate) fn adopt(socket: OwnedFd) -> io::Result<Socket> {
        let port_id = SocketAddrNetlink::try_from(rustix::net::getsockname(&socket)?)?.pid();
        Ok(Socket { socket, port_id, sequence: 1 })
    }

    /// Returns the payloads of the responses.
    pub(crate) fn request(&mut self, message: Message) -> Result<Vec<Vec<u8>>> {
        self.select(message, &|_| true)
    }

    fn select(&mut self, message: Message, keep: Filter<'_>) -> Result<Vec<Vec<u8>>> {
        let batch = [Message { flags: message.flags | flags::ACK, ..message }];
        for _ in 0..DUMP_ATTEMPTS_MAX {
            let responses = self.exchange(&batch, keep)?;
            if !responses.is_interrupted {
                return Ok(responses.payloads);
            }
        }
        Err(io::Error::other("the objects kept changing while they were listed").into())
    }

    /// Returns the message type of a generic netlink family, if the kernel has it.
    pub(crate) fn generic_family(&mut self, name: &str) -> Result<Option<u16>> {
        let mut request = nlctrl::Request::new().op_getfamily_do();
        request.encode().push_family_name_bytes(name.as_bytes());
        match self.request(Message::of(&request)) {
            Err(error) if error.is_not_found() => Ok(None),
            found => {
                Ok(found?.iter().find_map(|family| nlctrl::OpGetfamilyDo::decode_reply(family).get_family_id().ok()))
            }
        }
    }

    fn exchange(&mut self, batch: &[Message], keep: Filter<'_>) -> Result<Responses> {
        let first = self.sequence;
        let mut datagram = Vec::new();
        for message in batch {
            if message.payload.len() >= MESSAGE_BYTES_MAX {
                return Err(io::Error::other("a netlink message is larger than 64 KiB").into());
            }
            let header = Nlmsghdr {
                len: (Nlmsghdr::len() + message.payload.len()) as u32,
                r#type: message.kind,
                flags: message.flags | libc::NLM_F_REQUEST as u16,
                seq: self.sequence,
                pid: self.port_id,
            };
            datagram.extend_from_slice(header.as_slice());
            datagram.extend_from_slice(&message.payload);
            self.sequence = self.sequence.wrapping_add(1);
        }

        rustix::net::send(&self.socket, &datagram, SendFlags::empty()).map_err(io::Error::from)?;
        self.receive(first, batch.len(), keep)
    }

    /// Empties the socket, and keeps the responses to the `count` messages from the sequence number `first`.
    fn receive(&self, first: u32, count: usize, keep: Filter<'_>) -> Result<Responses> {
        let mut responses = Responses::default();
        let mut datagram = Vec::with_capacity(MESSAGE_BYTES_MAX);
        let mut overflow = None;
        loop {
            datagram.clear();
            let flags = RecvFlags::DONTWAIT | RecvFlags::TRUNC;
            match rustix::net::recv(&self.socket, spare_capacity(&mut datagram), flags).map_err(io::Error::from) {
                Ok((_, length)) if length > datagram.len() => overflow = Some(ErrorKind::InvalidData.into()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // A batch had more errors than the socket holds. The first ones are still queued.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) && overflow.is_none() => {
                    overflow = Some(error)
                }
                Err(error) => return Err(error.into()),
            }
            for (header, payload) in messages(&datagram) {
                let index = header.seq.wrapping_sub(first) as usize;
                if index < count {
                    responses.add(index, &header, payload, keep);
                }
            }
        }

        match responses.failure.take().or(overflow.map(Failure::from)) {
            Some(failure) => Err(failure),
            None if responses.is_complete => Ok(responses),
            None => Err(io::Error::other("the kernel did not acknowledge the request").into()),
        }
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// A socket that tasks share. Deleting a link takes tens of milliseconds, for which the others must not block a thread.
pub(crate) struct Connection(tokio::sync::Mutex<Socket>);

impl Connection {
    pub(crate) fn new(socket: Socket) -> Connection {
        Connection(socket.into())
    }

    /// Returns the payloads of the responses.
    pub(crate) async fn request(&self, message: Message) -> Result<Vec<Vec<u8>>> {
        self.0.lock().await.request(message)
    }

    /// Like [`Self::request`], for a dump that is too large to hold in memory.
    pub(crate) async fn select(&self, message: Message, keep: Filter<'_>) -> Result<Vec<Vec<u8>>> {
        self.0.lock().await.select(message, keep)
    }

    /// Makes a request that is only acknowledged.
    pub(crate) async fn change(&self, message: Message) -> Result<()> {
        self.request(message).await.map(drop)
    }

    /// Sends the messages in one datagram and returns the first error. One of them must ask for an acknowledgement.
    pub(super) async fn batch(&self, batch: &[Message]) -> Result<()> {
        self.0.lock().await.exchange(batch, &|_| true).map(drop)
    }
}

/// Iterates over the headers and payloads of a datagram, up to the first malformed message.
pub(crate) fn messages(mut datagram: &[u8]) -> impl Iterator<Item = (Nlmsghdr, &[u8])> {
    std::iter::from_fn(move || {
        let header = Nlmsghdr::new_from_slice(datagram.get(..Nlmsghdr::len())?)?;
        let length = header.len as usize;
        let payload = datagram.get(Nlmsghdr::len()..length)?;
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((header, payload))
    })
}

#[derive(Default)]
struct Responses {
    payloads: Vec<Vec<u8>>,
    failure: Option<Failure>,
    is_complete: bool,
    is_interrupted: bool,
}

impl Responses {
    fn add(&mut self, index: usize, header: &Nlmsghdr, payload: &[u8], keep: Filter<'_>) {
        self.is_interrupted |= header.flags & libc::NLM_F_DUMP_INTR as u16 != 0;
        let echoed_bytes = match header.r#type.into() {
            libc::NLMSG_ERROR => Nlmsghdr::len(),
            libc::NLMSG_DONE => 0,
            _ if keep(payload) => return self.payloads.push(payload.to_vec()),
            _ => return,
        };

        self.is_complete = true;
        let Some((code, rest)) = payload.split_first_chunk() else { return };
        let code = i32::from_ne_bytes(*code);
        if code < 0 && self.failure.is_none() {
            let detail = NlmsgerrAttrs::new(rest.get(echoed_bytes..).unwrap_or_default()).get_msg();
            let detail = detail.ok().map(|text| text.to_string_lossy().into_owned());
            self.failure = Some(Failure { error: io::Error::from_raw_os_error(-code), detail, index });
        }
    }
}
