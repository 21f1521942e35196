//! Links and their queueing disciplines. Source: `linux/if_link.h`.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsRawFd as _;

use netlink_bindings::rt_link::{Ifinfomsg, LinkAttrs, OpGetlinkDo, OpNewlinkDo, Request};
use netlink_bindings::traits::NetlinkRequest as _;
use nix::libc::{self, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_LINKINFO};

use super::{Message, Result, Route, existed};
use crate::Mac;
use crate::netlink::flags;
use crate::netlink::wire::{self, Attrs};

const IFF_UP: u32 = libc::IFF_UP as u32;
const ALTIFNAMSIZ: usize = 128;

#[derive(Default)]
pub(crate) struct Link {
    pub index: u32,
    pub name: String,
    pub is_up: bool,
    /// The `IFF_*` bits.
    pub flags: u32,
    pub mtu: u32,
    /// `None` if the link is not Ethernet.
    pub mac: Option<Mac>,
    pub master: Option<u32>,
    /// Such as `bridge`; empty for hardware.
    pub kind: String,
    /// The attributes that are specific to the kind.
    pub data: Vec<u8>,
}

/// The kind of a new link, and the attributes that are specific to it.
pub(crate) struct NewLink(pub &'static str, pub Attrs);

impl NewLink {
    pub(crate) fn veth(peer: &[Setting]) -> NewLink {
        const VETH_INFO_PEER: u16 = 1;
        NewLink("veth", Attrs::new().bytes(VETH_INFO_PEER, &encode(0, peer).payload))
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Setting<'a> {
    Up,
    Name(&'a str),
    Mtu(u32),
    Mac(Mac),
    Master(u32),
    Parent(u32),
    Namespace(&'a File),
    /// This and the following are for ports of a bridge.
    Hairpin,
    NoLearning,
    Isolated,
}

impl Route {
    pub(crate) async fn links(&self) -> Result<Vec<Link>> {
        let listed = self.0.request(Message::of(&Request::new().op_getlink_dump(&header(0)))).await?;
        Ok(listed.iter().map(|payload| decode(payload)).collect())
    }

    /// Returns the names by index.
    pub(crate) async fn link_names(&self) -> Result<HashMap<u32, String>> {
        Ok(self.links().await?.into_iter().map(|link| (link.index, link.name)).collect())
    }

    pub(crate) async fn link_at(&self, index: u32) -> Result<Option<Link>> {
        self.find_link(Message::of(&Request::new().op_getlink_do(&header(index)))).await
    }

    /// Finds a link by its name or an alternative name.
    pub(crate) async fn link_named(&self, name: &str) -> Result<Option<Link>> {
        let mut request = Request::new().op_getlink_do(&header(0));
        match name.len() {
            1..libc::IFNAMSIZ => request.encode().push_ifname_bytes(name.as_bytes()),
            libc::IFNAMSIZ..ALTIFNAMSIZ => request.encode().push_alt_ifname_bytes(name.as_bytes()),
            _ => return Ok(None),
        };
        self.find_link(Message::of(&request)).await
    }

    pub(crate) async fn add_link(&self, NewLink(kind, data): NewLink, settings: &[Setting<'_>]) -> Result<()> {
        let mut message = Message { flags: flags::CREATE | flags::EXCLUSIVE, ..encode(0, settings) };
        let info = Attrs::new().text(IFLA_INFO_KIND, kind).nest(IFLA_INFO_DATA, data);
        message.payload.extend(Attrs::new().nest(IFLA_LINKINFO, info).finish());
        self.0.change(message).await
    }

    pub(crate) async fn set_link(&self, index: u32, setting: Setting<'_>) -> Result<()> {
        self.0.change(encode(index, &[setting])).await
    }

    /// Returns whether there was such a link.
    pub(crate) async fn delete_link(&self, name: &str) -> Result<bool> {
        let Some(link) = self.link_named(name).await? else { return Ok(false) };
        existed(self.0.change(Message::of(&Request::new().op_dellink_do(&header(link.index)))).await)
    }

    pub(crate) async fn replace_root_qdisc(&self, index: u32, kind: &str, options: Attrs) -> Result<()> {
        const TC_H_ROOT: u32 = u32::MAX;
        // `tcmsg`: the family, the link, the handle, the parent and a field for filters.
        let mut payload = [0, index, 0, TC_H_ROOT, 0].map(u32::to_ne_bytes).concat();
        payload.extend(Attrs::new().text(libc::TCA_KIND, kind).nest(libc::TCA_OPTIONS, options).finish());
        self.0.change(Message { kind: libc::RTM_NEWQDISC, flags: flags::CREATE | flags::REPLACE, payload }).await
    }

    async fn find_link(&self, request: Message) -> Result<Option<Link>> {
        match self.0.request(request).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => Ok(found?.first().map(|payload| decode(payload))),
        }
    }
}

fn header(index: u32) -> Ifinfomsg {
    Ifinfomsg { ifi_index: index.cast_signed(), ..Ifinfomsg::new() }
}

fn encode(index: u32, settings: &[Setting]) -> Message {
    let up = if settings.iter().any(|setting| matches!(setting, Setting::Up)) { IFF_UP } else { 0 };
    let mut request = Request::new().op_newlink_do(&Ifinfomsg { ifi_flags: up, ifi_change: up, ..header(index) });
    for setting in settings {
        push(&mut request, *setting);
    }
    Message::of(&request)
}

fn push(request: &mut OpNewlinkDo, setting: Setting) {
    let attrs = request.encode();
    match setting {
        Setting::Up => {}
        Setting::Name(name) => drop(attrs.push_ifname_bytes(name.as_bytes())),
        Setting::Mtu(mtu) => drop(attrs.push_mtu(mtu)),
        Setting::Mac(mac) => drop(attrs.push_address(&mac)),
        Setting::Master(index) => drop(attrs.push_master(index)),
        Setting::Parent(index) => drop(attrs.push_link(index)),
        Setting::Namespace(file) => drop(attrs.push_net_ns_fd(file.as_raw_fd().cast_unsigned())),
        Setting::Hairpin => drop(attrs.nested_linkinfo().nested_slave_data_bridge().push_mode(1)),
        Setting::NoLearning => drop(attrs.nested_linkinfo().nested_slave_data_bridge().push_learning(0)),
        Setting::Isolated => drop(attrs.nested_linkinfo().nested_slave_data_bridge().push_isolated(1)),
    }
}

fn decode(payload: &[u8]) -> Link {
    let (header, attrs) = OpGetlinkDo::decode_reply(payload);
    let mut link = Link {
        index: header.ifi_index.cast_unsigned(),
        is_up: header.ifi_flags & IFF_UP != 0,
        flags: header.ifi_flags,
        ..Link::default()
    };
    for attr in attrs.flatten() {
        match attr {
            LinkAttrs::Ifname(name) => link.name = name.to_string_lossy().into_owned(),
            LinkAttrs::Mtu(mtu) => link.mtu = mtu,
            LinkAttrs::Address(mac) => link.mac = mac.try_into().ok(),
            LinkAttrs::Master(index) => link.master = Some(index),
            LinkAttrs::Linkinfo(info) => {
                link.kind = wire::text(info.get_buf(), IFLA_INFO_KIND);
                link.data = wire::attribute(info.get_buf(), IFLA_INFO_DATA).unwrap_or_default().to_vec();
            }
            _ => {}
        }
    }
    link
}
