//! IPVS over generic netlink. Source: `linux/ip_vs.h`.

mod routing;

use std::net::{IpAddr, SocketAddr};

use coracle_nft::{Family, Proto};
use nix::sys::socket::SockProtocol;
pub use routing::LocalDelivery;

use crate::error::Context;
use crate::netlink::flags::{ACK, DUMP};
use crate::netlink::wire::{self, Attrs};
use crate::netlink::{self, Message, Socket};
use crate::{Error, Result, program};

const GENERIC_HEADER_BYTES: usize = 4;
const NEW_SERVICE: u8 = 1;
const SET_SERVICE: u8 = 2;
const DEL_SERVICE: u8 = 3;
const GET_SERVICE: u8 = 4;
const NEW_DEST: u8 = 5;
const SET_DEST: u8 = 6;
const DEL_DEST: u8 = 7;
const GET_DEST: u8 = 8;
const ATTR_SERVICE: u16 = 1;
const ATTR_DEST: u16 = 2;

mod service {
    pub const FAMILY: u16 = 1;
    pub const PROTOCOL: u16 = 2;
    pub const ADDRESS: u16 = 3;
    pub const PORT: u16 = 4;
    pub const SCHEDULER: u16 = 6;
    pub const FLAGS: u16 = 7;
    pub const TIMEOUT: u16 = 8;
    pub const NETMASK: u16 = 9;
    pub const FLAG_PERSISTENT: u32 = 1;
    /// Makes the hashing schedulers skip a real server of weight 0.
    pub const FLAG_FALLBACK: u32 = 8;
}

mod dest {
    pub const ADDRESS: u16 = 1;
    pub const PORT: u16 = 2;
    pub const FORWARDING_METHOD: u16 = 3;
    pub const WEIGHT: u16 = 4;
    pub const UPPER_THRESHOLD: u16 = 5;
    pub const LOWER_THRESHOLD: u16 = 6;
    pub const ACTIVE_CONNECTIONS: u16 = 7;
    pub const INACTIVE_CONNECTIONS: u16 = 8;
}

/// The protocol and address of a virtual server.
pub type Frontend = (Proto, SocketAddr);

/// The settings of a virtual server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The algorithm that picks a real server, such as `rr`.
    pub scheduler: String,
    /// How long a client sticks to its real server; `None` without session affinity.
    pub persistence_seconds: Option<u32>,
    /// Tells a program's virtual servers from those of others, which have 0. IPVS has no field for this, so it is the
    /// upper half of the flags, which the kernel stores and does not interpret.
    pub owner: u16,
}

/// A real server, reached by NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RealServer {
    /// The endpoint's address and port.
    pub address: SocketAddr,
    /// Its share of new connections. With 0 it gets none, and keeps the existing ones.
    pub weight: u32,
    /// Active and inactive.
    pub connections: u32,
}

/// IPVS in the network namespace of the thread that opened it.
pub struct Ipvs {
    socket: Socket,
    family_id: u16,
}

impl Ipvs {
    /// Loads the kernel module if necessary. Returns `None` if the kernel has no IPVS.
    pub async fn open() -> Result<Option<Ipvs>> {
        let what = || "look up IPVS in the kernel".to_owned();
        let mut socket = Socket::open(SockProtocol::NetlinkGeneric).context(what)?;
        if socket.generic_family("IPVS").context(what)?.is_none()
            && let Ok(modprobe) = program::find("modprobe")
            && let Err(error) = program::run(&modprobe, &["ip_vs"]).await
        {
            tracing::debug!(error = error.chain(), "failed to load IPVS");
        }
        Ok(socket.generic_family("IPVS").context(what)?.map(|family_id| Ipvs { socket, family_id }))
    }

    /// All virtual servers that have an address, including those of other programs.
    pub fn virtual_servers(&mut self) -> Result<Vec<(Frontend, Options)>> {
        let listed = self.request(GET_SERVICE, DUMP, Attrs::new());
        let listed = listed.context(|| "list IPVS virtual servers".to_owned())?;
        Ok(listed.iter().filter_map(|message| parse_service(nested(message, ATTR_SERVICE)?)).collect())
    }

    /// Creates a virtual server, or changes one that `exists`.
    pub fn set_virtual_server(&mut self, frontend: Frontend, options: &Options, exists: bool) -> Result<()> {
        let persistent = if options.persistence_seconds.is_some() { service::FLAG_PERSISTENT } else { 0 };
        let fallback = if matches!(&*options.scheduler, "sh" | "mh") { service::FLAG_FALLBACK } else { 0 };
        let flags = u32::from(options.owner) << 16 | persistent | fallback;
        let whole_address: u32 = if frontend.1.is_ipv4() { u32::MAX } else { 128 };
        let attrs = identify(frontend)
            .text(service::SCHEDULER, &options.scheduler)
            .bytes(service::FLAGS, &[flags.to_ne_bytes(), u32::MAX.to_ne_bytes()].concat())
            .bytes(service::TIMEOUT, &options.persistence_seconds.unwrap_or(0).to_ne_bytes())
            .bytes(service::NETMASK, &whole_address.to_ne_bytes());
        let command = if exists { SET_SERVICE } else { NEW_SERVICE };
        match self.request(command, ACK, Attrs::new().nest(ATTR_SERVICE, attrs)) {
            Err(error) if error.is(nix::libc::ENOENT) => {
                let name = &options.scheduler;
                Err(Error::Invalid(format!("the kernel lacks the IPVS scheduler {name} (module ip_vs_{name})")))
            }
            result => result.map(drop).context(|| format!("set IPVS virtual server {}", frontend.1)),
        }
    }

    /// Removes a virtual server with all of its real servers.
    pub fn delete_virtual_server(&mut self, frontend: Frontend) -> Result<()> {
        let result = self.request(DEL_SERVICE, ACK, Attrs::new().nest(ATTR_SERVICE, identify(frontend)));
        result.map(drop).context(|| format!("delete IPVS virtual server {}", frontend.1))
    }

    /// Lists the real servers of a virtual server, as the kernel has them.
    pub fn real_servers(&mut self, frontend: Frontend) -> Result<Vec<RealServer>> {
        let listed = self.request(GET_DEST, DUMP, Attrs::new().nest(ATTR_SERVICE, identify(frontend)));
        let listed = listed.context(|| format!("list the real servers of {}", frontend.1))?;
        let family = Family::of(frontend.1.ip());
        Ok(listed.iter().filter_map(|message| parse_dest(nested(message, ATTR_DEST)?, family)).collect())
    }

    /// Adds a real server, or changes the weight of one that `exists`.
    pub fn set_real_server(
        &mut self,
        frontend: Frontend,
        address: SocketAddr,
        weight: u32,
        exists: bool,
    ) -> Result<()> {
        const MASQUERADE: u32 = 0;
        let numbers = [
            (dest::FORWARDING_METHOD, MASQUERADE),
            (dest::WEIGHT, weight),
            (dest::UPPER_THRESHOLD, 0),
            (dest::LOWER_THRESHOLD, 0),
        ];
        self.change_real_server(if exists { SET_DEST } else { NEW_DEST }, frontend, address, &numbers)
    }

    /// Removes one real server from a virtual server.
    pub fn delete_real_server(&mut self, frontend: Frontend, address: SocketAddr) -> Result<()> {
        self.change_real_server(DEL_DEST, frontend, address, &[])
    }

    fn change_real_server(
        &mut self,
        command: u8,
        frontend: Frontend,
        to: SocketAddr,
        numbers: &[(u16, u32)],
    ) -> Result<()> {
        let attrs = Attrs::new().bytes(dest::ADDRESS, &padded(to.ip())).bytes(dest::PORT, &to.port().to_be_bytes());
        let attrs = numbers.iter().fold(attrs, |attrs, (kind, value)| attrs.bytes(*kind, &value.to_ne_bytes()));
        let attrs = Attrs::new().nest(ATTR_SERVICE, identify(frontend)).nest(ATTR_DEST, attrs);
        self.request(command, ACK, attrs).map(drop).context(|| format!("change real server {to} of {}", frontend.1))
    }

    fn request(&mut self, command: u8, flags: u16, attrs: Attrs) -> netlink::Result<Vec<Vec<u8>>> {
        self.socket.request(Message { kind: self.family_id, flags, payload: generic(command, attrs) })
    }
}

fn generic(command: u8, attrs: Attrs) -> Vec<u8> {
    const VERSION: u8 = 1;
    [vec![command, VERSION, 0, 0], attrs.finish()].concat()
}

fn nested(message: &[u8], kind: u16) -> Option<&[u8]> {
    wire::attribute(message.get(GENERIC_HEADER_BYTES..)?, kind)
}

fn address_family(family: Family) -> u16 {
    wire::family(family).into()
}

fn padded(address: IpAddr) -> Vec<u8> {
    let mut octets = wire::octets(address);
    octets.resize(16, 0);
    octets
}

fn identify((protocol, address): Frontend) -> Attrs {
    Attrs::new()
        .bytes(service::FAMILY, &address_family(Family::of(address.ip())).to_ne_bytes())
        .bytes(service::PROTOCOL, &u16::from(protocol.number()).to_ne_bytes())
        .bytes(service::ADDRESS, &padded(address.ip()))
        .bytes(service::PORT, &address.port().to_be_bytes())
}

fn field<const BYTES: usize>(attrs: &[u8], kind: u16) -> Option<[u8; BYTES]> {
    wire::attribute(attrs, kind)?.first_chunk().copied()
}

fn parse_socket(attrs: &[u8], family: Family, address: u16, port: u16) -> Option<SocketAddr> {
    let address = match family {
        Family::Ip => IpAddr::from(field::<4>(attrs, address)?),
        Family::Ip6 => IpAddr::from(field::<16>(attrs, address)?),
    };
    Some(SocketAddr::new(address, u16::from_be_bytes(field(attrs, port)?)))
}

fn parse_service(attrs: &[u8]) -> Option<(Frontend, Options)> {
    let short = |kind| field(attrs, kind).map(u16::from_ne_bytes);
    let number = |kind| field(attrs, kind).map(u32::from_ne_bytes);
    let family =
        [Family::Ip, Family::Ip6].into_iter().find(|of| short(service::FAMILY) == Some(address_family(*of)))?;
    let mut protocols = [Proto::Tcp, Proto::Udp, Proto::Sctp].into_iter();
    let protocol = protocols.find(|protocol| short(service::PROTOCOL) == Some(protocol.number().into()))?;
    let flags = number(service::FLAGS)?;
    let options = Options {
        scheduler: String::from_utf8_lossy(wire::attribute(attrs, service::SCHEDULER)?)
            .trim_end_matches('\0')
            .to_owned(),
        persistence_seconds: number(service::TIMEOUT).filter(|_| flags & service::FLAG_PERSISTENT != 0),
        owner: (flags >> 16) as u16,
    };
    Some(((protocol, parse_socket(attrs, family, service::ADDRESS, service::PORT)?), options))
}

fn parse_dest(attrs: &[u8], family: Family) -> Option<RealServer> {
    let number = |kind| field(attrs, kind).map(u32::from_ne_bytes);
    Some(RealServer {
        address: parse_socket(attrs, family, dest::ADDRESS, dest::PORT)?,
        weight: number(dest::WEIGHT)?,
        connections: number(dest::ACTIVE_CONNECTIONS)?.saturating_add(number(dest::INACTIVE_CONNECTIONS)?),
    })
}
