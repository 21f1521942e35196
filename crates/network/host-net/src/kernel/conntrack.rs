//! Lists and deletes UDP flows in conntrack. Source: `linux/netfilter/nfnetlink_conntrack.h`.

use std::net::{IpAddr, SocketAddr};

use coracle_nft::Family;
use netlink_bindings::conntrack::{IterableTupleAttrs, Nfgenmsg, OpGetDump, Request};
use netlink_bindings::traits::NetlinkRequest as _;

use crate::Result;
use crate::error::Context;
use crate::host::UdpFlow;
use crate::netlink::{Connection, Message, existed, wire};

const UDP: u8 = nix::libc::IPPROTO_UDP as u8;
/// `CTA_FILTER_F_CTA_PROTO_NUM`.
const FILTER_BY_PROTOCOL: u32 = 1 << 3;
/// `IPCTNL_MSG_CT_DELETE` in its subsystem. The library lacks it, but it has the attributes of a get.
const MESSAGE_DELETE: u16 = 0x102;

pub(super) async fn udp_flows(connection: &Connection, family: Family) -> Result<Vec<UdpFlow>> {
    let mut request = Request::new().op_get_dump(&header(family));
    request.encode().nested_tuple_orig().nested_tuple_proto().push_proto_num(UDP);
    request.encode().nested_filter().push_orig_flags(FILTER_BY_PROTOCOL);

    let entries = connection.request(Message::of(&request)).await.context(|| "list UDP flows".to_owned())?;
    Ok(entries.iter().filter_map(|entry| flow(entry)).collect())
}

pub(super) async fn delete_udp_flows(connection: &Connection, flows: &[UdpFlow]) -> Result<usize> {
    let mut deleted = 0;
    for flow in flows {
        let Some(request) = deletion(flow.source, flow.destination) else { continue };
        let result = existed(connection.change(request).await);
        deleted += usize::from(result.context(|| format!("delete the UDP flow from {}", flow.source))?);
    }
    Ok(deleted)
}

fn header(family: Family) -> Nfgenmsg {
    Nfgenmsg { nfgen_family: wire::family(family), ..Nfgenmsg::new() }
}

fn flow(entry: &[u8]) -> Option<UdpFlow> {
    let (_, attrs) = OpGetDump::decode_reply(entry);
    let (source, destination) = ends(attrs.get_tuple_orig().ok()?)?;
    let (translated, _) = ends(attrs.get_tuple_reply().ok()?)?;
    Some(UdpFlow { source, destination, translated })
}

/// Returns the source and the destination of a UDP tuple.
fn ends(tuple: IterableTupleAttrs) -> Option<(SocketAddr, SocketAddr)> {
    let ports = tuple.get_tuple_proto().ok().filter(|proto| proto.get_proto_num().ok() == Some(UDP))?;
    let ips = tuple.get_tuple_ip().ok()?;
    let source = ips.get_ip_v4_src().map(IpAddr::V4).or_else(|_| ips.get_ip_v6_src().map(IpAddr::V6)).ok()?;
    let destination = ips.get_ip_v4_dst().map(IpAddr::V4).or_else(|_| ips.get_ip_v6_dst().map(IpAddr::V6)).ok()?;
    Some(((source, ports.get_proto_src_port().ok()?).into(), (destination, ports.get_proto_dst_port().ok()?).into()))
}

fn deletion(source: SocketAddr, destination: SocketAddr) -> Option<Message> {
    let mut request = Request::new().op_get_do(&header(Family::of(source.ip())));
    let ips = request.encode().nested_tuple_orig().nested_tuple_ip();
    let ips = match (source.ip(), destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => ips.push_ip_v4_src(source).push_ip_v4_dst(destination),
        (IpAddr::V6(source), IpAddr::V6(destination)) => ips.push_ip_v6_src(source).push_ip_v6_dst(destination),
        _ => return None,
    };
    let proto = ips.end_nested().nested_tuple_proto().push_proto_num(UDP);
    proto.push_proto_src_port(source.port()).push_proto_dst_port(destination.port());
    Some(Message { kind: MESSAGE_DELETE, ..Message::of(&request) })
}
