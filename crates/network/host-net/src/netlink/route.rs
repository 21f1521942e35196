//! Routes, and the socket that also serves links, addresses and neighbors. Source: `linux/rtnetlink.h`.

mod address;
mod link;
mod neighbor;
mod policy;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use ipnet::IpNet;
use netlink_bindings::rt_route::{OpGetrouteDump, PushRouteAttrs, Request, Rtmsg};
use netlink_bindings::traits::NetlinkRequest as _;
use nix::libc;
use nix::sys::socket::SockProtocol;

pub(crate) use self::address::Address;
pub(crate) use self::link::{Link, NewLink, Setting};
pub(crate) use self::policy::NextHop;
use super::wire::family_of;
use super::{Connection, Message, Result, Socket, existed};

const RTNH_F_ONLINK: u32 = 4;

/// Routing netlink, in the network namespace of the thread that opened it.
pub(crate) struct Route(Connection);

/// A unicast route.
#[derive(Clone, Copy)]
pub(crate) struct IpRoute {
    pub net: IpNet,
    /// The link's index; 0 for a route with none or several.
    pub link: u32,
    pub gateway: Option<IpAddr>,
    pub source: Option<IpAddr>,
    pub onlink: bool,
    pub protocol: u8,
    pub table: u8,
}

impl Route {
    pub(crate) fn open() -> std::io::Result<Route> {
        Ok(Route(Connection::new(Socket::open(SockProtocol::NetlinkRoute)?)))
    }

    pub(crate) fn adopt(socket: OwnedFd) -> std::io::Result<Route> {
        Ok(Route(Connection::new(Socket::adopt(socket)?)))
    }

    /// Lists the routes of all tables, IPv4 first.
    pub(crate) async fn routes(&self) -> Result<Vec<IpRoute>> {
        let listed = self.0.request(Message::of(&Request::new().op_getroute_dump(&Rtmsg::new()))).await?;
        Ok(listed.iter().filter_map(|payload| IpRoute::decode(payload)).collect())
    }

    pub(crate) async fn replace_route(&self, route: IpRoute) -> Result<()> {
        let mut request = Request::new().set_change().op_newroute_do(&route.header());
        route.encode(request.encode());
        self.0.change(Message::of(&request)).await
    }

    /// Succeeds if there is no such route.
    pub(crate) async fn delete_route(&self, route: IpRoute) -> Result<()> {
        let mut request = Request::new().op_delroute_do(&route.header());
        route.encode(request.encode());
        existed(self.0.change(Message::of(&request)).await).map(drop)
    }
}

impl IpRoute {
    /// A route of the main table to a network on the link.
    pub(crate) fn new(net: IpNet, link: u32) -> IpRoute {
        IpRoute {
            net,
            link,
            gateway: None,
            source: None,
            onlink: false,
            protocol: libc::RTPROT_BOOT,
            table: libc::RT_TABLE_MAIN,
        }
    }

    pub(crate) fn default_via(gateway: IpAddr, link: u32) -> IpRoute {
        IpRoute { gateway: Some(gateway), ..IpRoute::new(IpNet::new_assert(gateway, 0), link) }
    }

    pub(crate) fn is_in_main_table(&self) -> bool {
        self.table == libc::RT_TABLE_MAIN
    }

    fn header(&self) -> Rtmsg {
        Rtmsg {
            rtm_family: family_of(self.net.addr()),
            rtm_dst_len: self.net.prefix_len(),
            rtm_table: self.table,
            rtm_protocol: self.protocol,
            rtm_scope: if self.gateway.is_some() { libc::RT_SCOPE_UNIVERSE } else { libc::RT_SCOPE_LINK },
            rtm_type: libc::RTN_UNICAST,
            rtm_flags: if self.onlink { RTNH_F_ONLINK } else { 0 },
            ..Rtmsg::new()
        }
    }

    fn encode(&self, mut attrs: PushRouteAttrs<&mut Vec<u8>>) {
        attrs = attrs.push_dst(self.net.network());
        if let Some(gateway) = self.gateway {
            attrs = attrs.push_gateway(gateway);
        }
        if let Some(source) = self.source {
            attrs = attrs.push_prefsrc(source);
        }
        attrs.push_oif(self.link);
    }

    fn decode(payload: &[u8]) -> Option<IpRoute> {
        let (header, attrs) = OpGetrouteDump::decode_reply(payload);
        let any = match header.rtm_family.into() {
            libc::AF_INET => Ipv4Addr::UNSPECIFIED.into(),
            libc::AF_INET6 => Ipv6Addr::UNSPECIFIED.into(),
            _ => return None,
        };
        Some(IpRoute {
            net: IpNet::new(attrs.get_dst().unwrap_or(any), header.rtm_dst_len).ok()?,
            link: attrs.get_oif().unwrap_or(0),
            gateway: attrs.get_gateway().ok(),
            source: attrs.get_prefsrc().ok(),
            onlink: header.rtm_flags & RTNH_F_ONLINK != 0,
            protocol: header.rtm_protocol,
            table: header.rtm_table,
        })
    }
}
