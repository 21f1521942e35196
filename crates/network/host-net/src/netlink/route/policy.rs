//! What decides the route of a packet: the routes of all tables, and the rules. Source: `linux/fib_rules.h`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use coracle_plan_host::{self as plan, Action, Rule};
use ipnet::IpNet;
use netlink_bindings::rt_route::{OpGetrouteDump, Request, Rtmsg};
use netlink_bindings::traits::NetlinkRequest as _;
use nix::libc;

use super::{IpRoute, Message, Result, Route, family_of};
use crate::netlink::flags;
use crate::netlink::wire::{attribute, attributes, until_nul};

/// Of both `rtmsg` and `fib_rule_hdr`.
const HEADER_BYTES: usize = 12;
const NEXT_HOP_BYTES: usize = 8;
const FRA_DST: u16 = 1;
const FRA_IIFNAME: u16 = 3;
const FRA_FWMARK: u16 = 10;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_TABLE: u16 = 15;
const FRA_UID_RANGE: u16 = 20;
/// The source, the tunnel's ID, the output link, a VRF, the protocol and the ports.
const FRA_OTHER_SELECTORS: [u16; 7] = [2, 12, 17, 19, 22, 23, 24];
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_BLACKHOLE: u8 = 6;
const FIB_RULE_INVERT: u32 = 2;

/// One next hop of a route. The link of `route` has no name yet.
pub(crate) struct NextHop {
    pub route: plan::Route,
    pub link: u32,
    pub protocol: u8,
}

impl Route {
    /// Lists the routes of all tables, except those to the host itself, to broadcast and to multicast addresses.
    pub(crate) async fn next_hops(&self) -> Result<Vec<NextHop>> {
        let listed = self.0.request(Message::of(&Request::new().op_getroute_dump(&Rtmsg::new()))).await?;
        Ok(listed.iter().filter_map(|payload| decode_route(payload)).flatten().collect())
    }

    /// Lists the rules that look into a table or reject packets, in their order.
    pub(crate) async fn rules(&self) -> Result<Vec<Rule>> {
        let request = Message { kind: libc::RTM_GETRULE, flags: flags::DUMP, payload: vec![0; HEADER_BYTES] };
        match self.0.request(request).await {
            // The kernel was built without policy routing.
            Err(error) if error.is(libc::EOPNOTSUPP) => Ok(Vec::new()),
            listed => Ok(listed?.iter().filter_map(|payload| decode_rule(payload)).collect()),
        }
    }

    /// Returns the link on which the kernel would forward a packet that arrives on `input`; `None` if it would drop it.
    pub(crate) async fn output_link(&self, input: u32, from: IpAddr, to: IpAddr) -> Result<Option<u32>> {
        let bits = IpNet::from(to).prefix_len();
        let header = Rtmsg { rtm_family: family_of(to), rtm_dst_len: bits, rtm_src_len: bits, ..Rtmsg::new() };
        let mut request = Request::new().op_getroute_do(&header);
        request.encode().push_dst(to).push_src(from).push_iif(input);

        let drops = [libc::EINVAL, libc::EACCES, libc::ENETUNREACH, libc::EHOSTUNREACH];
        match self.0.request(Message::of(&request)).await {
            Err(error) if drops.iter().any(|errno| error.is(*errno)) => Ok(None),
            found => Ok(found?.first().and_then(|payload| IpRoute::decode(payload)).map(|route| route.link)),
        }
    }
}

fn decode_route(payload: &[u8]) -> Option<Vec<NextHop>> {
    let plain = IpRoute::decode(payload)?;
    let (header, attrs) = OpGetrouteDump::decode_reply(payload);
    let action = match header.rtm_type {
        libc::RTN_UNICAST => Action::Send,
        libc::RTN_BLACKHOLE | libc::RTN_UNREACHABLE | libc::RTN_PROHIBIT => Action::Reject,
        libc::RTN_THROW => Action::Throw,
        _ => return None,
    };
    if header.rtm_flags & libc::RTM_F_CLONED != 0 {
        return None;
    }

    let route = plan::Route {
        table: attrs.get_table().unwrap_or(plain.table.into()),
        action,
        source: plain.source,
        metric: attrs.get_priority().unwrap_or(0),
        mtu: attrs.get_metrics().ok().and_then(|metrics| metrics.get_mtu().ok()).filter(|mtu| *mtu != 0),
        ..plan::Route::new(plain.net, "")
    };
    let hops = attrs.get_multipath().map_or_else(|_| vec![(plain.link, plain.gateway)], decode_multipath);
    let hop =
        |(link, gateway)| NextHop { route: plan::Route { gateway, ..route.clone() }, link, protocol: plain.protocol };
    Some(hops.into_iter().map(hop).collect())
}

/// Returns the link and the gateway of each `rtnexthop`.
fn decode_multipath(mut bytes: &[u8]) -> Vec<(u32, Option<IpAddr>)> {
    let mut hops = Vec::new();
    while let [len_0, len_1, _, _, link_0, link_1, link_2, link_3, ..] = *bytes {
        let length = usize::from(u16::from_ne_bytes([len_0, len_1]));
        let Some(attrs) = bytes.get(NEXT_HOP_BYTES..length) else { break };

        let gateway = attribute(attrs, libc::RTA_GATEWAY).and_then(ip);
        hops.push((u32::from_ne_bytes([link_0, link_1, link_2, link_3]), gateway));
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    hops
}

fn decode_rule(payload: &[u8]) -> Option<Rule> {
    let (header, attrs) = payload.split_first_chunk::<HEADER_BYTES>()?;
    let [family, prefix_len, _, tos, table, _, _, action, rule_flags @ ..] = *header;
    let any: IpAddr = match family.into() {
        libc::AF_INET => Ipv4Addr::UNSPECIFIED.into(),
        libc::AF_INET6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };

    let number = |bytes: &[u8]| bytes.first_chunk().copied().map(u32::from_ne_bytes);
    let table = match action {
        FR_ACT_TO_TBL => Some(attribute(attrs, FRA_TABLE).and_then(number).unwrap_or(table.into())),
        FR_ACT_BLACKHOLE.. => None,
        _ => return None,
    };

    // The host's own packets come from `lo`, have no mark, and are root's.
    let selects = |(kind, value): (u16, &[u8])| match kind {
        FRA_IIFNAME => until_nul(value) != "lo",
        FRA_FWMARK | FRA_UID_RANGE => number(value) != Some(0),
        _ => FRA_OTHER_SELECTORS.contains(&kind),
    };
    let suppressed = attribute(attrs, FRA_SUPPRESS_PREFIXLEN).and_then(number);
    Some(Rule {
        to: IpNet::new(attribute(attrs, FRA_DST).and_then(ip).unwrap_or(any), prefix_len).ok()?,
        is_selective: tos != 0 || attributes(attrs).any(selects),
        is_inverted: u32::from_ne_bytes(rule_flags) & FIB_RULE_INVERT != 0,
        table,
        suppressed_prefix_len: suppressed.and_then(|len| len.try_into().ok()),
    })
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}
