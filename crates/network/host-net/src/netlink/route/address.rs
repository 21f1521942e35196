//! The addresses of links. Source: `linux/if_addr.h`.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_bindings::rt_addr::{IfaCacheinfo, Ifaddrmsg, OpGetaddrDump, OpNewaddrDo, Request};
use netlink_bindings::traits::NetlinkRequest as _;
use nix::libc::{IFA_F_NODAD, IFA_F_NOPREFIXROUTE};

use super::{Message, Result, Route, family_of};

pub(crate) struct Address {
    /// The address, with the prefix length of its subnet.
    pub net: IpNet,
    pub link: u32,
    /// The `IFA_F_*` bits.
    pub flags: u32,
    /// The seconds until it expires; `u32::MAX` for never.
    pub valid_seconds: u32,
}

impl Route {
    pub(crate) async fn addresses(&self) -> Result<Vec<Address>> {
        let listed = self.0.request(Message::of(&Request::new().op_getaddr_dump(&Ifaddrmsg::new()))).await?;
        Ok(listed.iter().filter_map(|payload| decode(payload)).collect())
    }

    pub(crate) async fn addresses_of(&self, link: u32) -> Result<Vec<IpNet>> {
        Ok(self.addresses().await?.iter().filter(|address| address.link == link).map(|address| address.net).collect())
    }

    /// Skips duplicate address detection: our addresses are unique, and pods need them at once.
    pub(crate) async fn replace_address(&self, link: u32, net: IpNet) -> Result<()> {
        self.0.change(Message::of(&new_address(link, net, IFA_F_NODAD))).await
    }

    /// Adds or renews an address without a subnet. With `u32::MAX` it never expires.
    pub(crate) async fn lease_address(&self, link: u32, ip: IpAddr, seconds: u32) -> Result<()> {
        // A deprecated IPv6 address is not chosen as a source.
        let preferred = if ip.is_ipv6() { 0 } else { seconds };
        let mut request = new_address(link, ip.into(), IFA_F_NODAD | IFA_F_NOPREFIXROUTE);
        request.encode().push_cacheinfo(IfaCacheinfo {
            ifa_prefered: preferred,
            ifa_valid: seconds,
            ..IfaCacheinfo::new()
        });
        self.0.change(Message::of(&request)).await
    }

    pub(crate) async fn delete_address(&self, link: u32, net: IpNet) -> Result<()> {
        let mut request = Request::new().op_deladdr_do(&header(link, net));
        request.encode().push_local(net.addr()).push_address(net.addr());
        self.0.change(Message::of(&request)).await
    }
}

fn header(link: u32, net: IpNet) -> Ifaddrmsg {
    Ifaddrmsg {
        ifa_family: family_of(net.addr()),
        ifa_prefixlen: net.prefix_len(),
        ifa_index: link,
        ..Ifaddrmsg::new()
    }
}

fn new_address(link: u32, net: IpNet, ipv6_flags: u32) -> OpNewaddrDo<'static> {
    let mut request = Request::new().set_change().op_newaddr_do(&header(link, net));
    request.encode().push_local(net.addr()).push_address(net.addr());
    if net.addr().is_ipv6() {
        request.encode().push_flags(ipv6_flags);
    }
    request
}

fn decode(payload: &[u8]) -> Option<Address> {
    let (header, attrs) = OpGetaddrDump::decode_reply(payload);
    // On a point-to-point link, `address` is the peer's.
    let ip = attrs.get_local().or_else(|_| attrs.get_address()).ok()?;
    Some(Address {
        net: IpNet::new(ip, header.ifa_prefixlen).ok()?,
        link: header.ifa_index,
        flags: attrs.get_flags().unwrap_or(header.ifa_flags.into()),
        valid_seconds: attrs.get_cacheinfo().map_or(u32::MAX, |info| info.ifa_valid),
    })
}
