//! Neighbor entries, and the forwarding databases (FDB) of bridges and VXLAN devices. Source: `linux/neighbour.h`.

use std::net::{IpAddr, SocketAddr};

use netlink_bindings::rt_neigh::{Ndmsg, OpGetneighDump, Request};
use netlink_bindings::traits::NetlinkRequest as _;
use nix::libc::{self, NTF_SELF, NUD_NOARP, NUD_PERMANENT, NUD_REACHABLE};

use super::{Message, Result, Route, existed, family_of};
use crate::Mac;

const AF_BRIDGE: u8 = libc::AF_BRIDGE as u8;

pub(crate) struct Neighbor {
    pub link: u32,
    /// In an FDB, the other end of the tunnel.
    pub ip: IpAddr,
    pub mac: Option<Mac>,
    pub is_permanent: bool,
    pub is_reachable: bool,
    pub is_noarp: bool,
}

impl Route {
    pub(crate) async fn neighbors(&self, link: u32) -> Result<Vec<Neighbor>> {
        self.entries(libc::AF_UNSPEC as u8, link).await
    }

    pub(crate) async fn all_neighbors(&self) -> Result<Vec<Neighbor>> {
        self.all_entries(libc::AF_UNSPEC as u8).await
    }

    /// The entry is permanent.
    pub(crate) async fn replace_neighbor(&self, link: u32, ip: IpAddr, mac: Mac) -> Result<()> {
        let mut request = Request::new().set_change().op_newneigh_do(&header(family_of(ip), link, NUD_PERMANENT));
        request.encode().push_dst(ip).push_lladdr(&mac);
        self.0.change(Message::of(&request)).await
    }

    /// Succeeds if there is no such entry.
    pub(crate) async fn delete_neighbor(&self, link: u32, ip: IpAddr) -> Result<()> {
        let mut request = Request::new().op_delneigh_do(&header(family_of(ip), link, 0));
        request.encode().push_dst(ip);
        existed(self.0.change(Message::of(&request)).await).map(drop)
    }

    /// Adds a static entry to the FDB of the port's bridge.
    pub(crate) async fn replace_bridge_entry(&self, port: u32, mac: Mac) -> Result<()> {
        let mut request = Request::new().set_change().op_newneigh_do(&header(AF_BRIDGE, port, NUD_NOARP));
        request.encode().push_lladdr(&mac);
        self.0.change(Message::of(&request)).await
    }

    pub(crate) async fn vxlan_entries(&self, link: u32) -> Result<Vec<Neighbor>> {
        self.entries(AF_BRIDGE, link).await
    }

    pub(crate) async fn replace_vxlan_entry(&self, link: u32, mac: Mac, endpoint: SocketAddr) -> Result<()> {
        let mut request = Request::new().set_change().op_newneigh_do(&vxlan_header(link));
        // The library writes the port in host byte order.
        request.encode().push_lladdr(&mac).push_dst(endpoint.ip()).push_port(endpoint.port().to_be());
        self.0.change(Message::of(&request)).await
    }

    /// Succeeds if there is no such entry.
    pub(crate) async fn delete_vxlan_entry(&self, link: u32, mac: Mac) -> Result<()> {
        let mut request = Request::new().op_delneigh_do(&vxlan_header(link));
        request.encode().push_lladdr(&mac);
        existed(self.0.change(Message::of(&request)).await).map(drop)
    }

    async fn entries(&self, family: u8, link: u32) -> Result<Vec<Neighbor>> {
        Ok(self.all_entries(family).await?.into_iter().filter(|entry| entry.link == link).collect())
    }

    async fn all_entries(&self, family: u8) -> Result<Vec<Neighbor>> {
        let listed = self.0.request(Message::of(&Request::new().op_getneigh_dump(&header(family, 0, 0)))).await?;
        Ok(listed.iter().filter_map(|payload| decode(payload)).collect())
    }
}

fn header(family: u8, link: u32, state: u16) -> Ndmsg {
    Ndmsg { ndm_family: family, ndm_ifindex: link.cast_signed(), ndm_state: state, ..Ndmsg::new() }
}

fn vxlan_header(link: u32) -> Ndmsg {
    Ndmsg { ndm_flags: NTF_SELF, ..header(AF_BRIDGE, link, NUD_PERMANENT) }
}

fn decode(payload: &[u8]) -> Option<Neighbor> {
    let (header, attrs) = OpGetneighDump::decode_reply(payload);
    Some(Neighbor {
        link: header.ndm_ifindex.cast_unsigned(),
        ip: attrs.get_dst().ok()?,
        mac: attrs.get_lladdr().ok().and_then(|mac| mac.try_into().ok()),
        is_permanent: header.ndm_state & NUD_PERMANENT != 0,
        is_reachable: header.ndm_state & NUD_REACHABLE != 0,
        is_noarp: header.ndm_state & NUD_NOARP != 0,
    })
}
