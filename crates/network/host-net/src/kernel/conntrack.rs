//! Lists and deletes flows in conntrack. Source: `linux/netfilter/nfnetlink_conntrack.h`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use coracle_nft::Family;
use netlink_bindings::conntrack::{IterableTupleAttrs, Nfgenmsg, OpGetDump, Request};
use netlink_bindings::traits::NetlinkRequest as _;
use netlink_bindings::utils::NLA_F_NESTED;

use crate::Result;
use crate::error::Context;
use crate::host::{Flow, TrackedFlow};
use crate::netlink::nftables::HEADER_BYTES;
use crate::netlink::wire::Attrs;
use crate::netlink::{Connection, Message, existed, wire};

const TCP: u8 = nix::libc::IPPROTO_TCP as u8;
const UDP: u8 = nix::libc::IPPROTO_UDP as u8;
/// `CTA_FILTER_F_CTA_PROTO_NUM`.
const FILTER_BY_PROTOCOL: u32 = 1 << 3;
/// `IPS_SEEN_REPLY`.
const STATUS_ANSWERED: u32 = 1 << 1;
/// `IPS_SRC_NAT` and `IPS_DST_NAT`.
const STATUS_TRANSLATED: u32 = 1 << 4 | 1 << 5;
/// `CTA_TUPLE_ORIG` and `CTA_ZONE`, which identify an entry.
const ORIGINAL_TUPLE: u16 = 1;
const ZONE: u16 = 18;
/// `IPCTNL_MSG_CT_DELETE` in its subsystem. The library lacks it, but it has the attributes of a get.
const MESSAGE_DELETE: u16 = 0x102;

pub(super) async fn udp_flows(connection: &Connection, family: Family) -> Result<Vec<Flow>> {
    list(connection, family, UDP, 0).await
}

pub(super) async fn delete_udp_flows(connection: &Connection, flows: &[Flow]) -> Result<usize> {
    delete(connection, UDP, flows).await
}

pub(super) async fn delete_unanswered_tcp_flows(
    connection: &Connection,
    endpoints: &BTreeSet<IpAddr>,
) -> Result<usize> {
    let mut flows = Vec::new();
    for family in [Family::Ip, Family::Ip6] {
        if endpoints.iter().any(|address| Family::of(*address) == family) {
            flows.extend(list(connection, family, TCP, STATUS_ANSWERED).await?);
        }
    }
    flows.retain(|flow| flow.translated != flow.destination && endpoints.contains(&flow.translated.ip()));
    delete(connection, TCP, &flows).await
}

pub(super) async fn delete_flows(
    connection: &Connection,
    family: Family,
    is_stale: &(dyn Fn(TrackedFlow) -> bool + Sync),
) -> Result<usize> {
    let dump = Message::of(&Request::new().op_get_dump(&header(family)));
    let entries = connection.select(dump, &|entry| tracked_flow(entry).is_some_and(is_stale)).await;
    let entries = entries.context(|| "list the flows in conntrack".to_owned())?;

    let mut deleted = 0;
    for entry in &entries {
        let Some(request) = deletion_of(entry) else { continue };
        let result = existed(connection.change(request).await);
        deleted += usize::from(result.context(|| "delete a flow from conntrack".to_owned())?);
    }
    Ok(deleted)
}

fn tracked_flow(entry: &[u8]) -> Option<TrackedFlow> {
    let (_, attrs) = OpGetDump::decode_reply(entry);
    let source = |tuple: IterableTupleAttrs| {
        let ips = tuple.get_tuple_ip().ok()?;
        ips.get_ip_v4_src().map(IpAddr::V4).or_else(|_| ips.get_ip_v6_src().map(IpAddr::V6)).ok()
    };
    let status = attrs.get_status().ok()?;
    Some(TrackedFlow {
        client: source(attrs.get_tuple_orig().ok()?)?,
        server: source(attrs.get_tuple_reply().ok()?)?,
        is_translated: status & STATUS_TRANSLATED != 0,
        is_answered: status & STATUS_ANSWERED != 0,
    })
}

/// Copies the entry's tuple, whose fields depend on the protocol. A request without a tuple would delete all entries.
fn deletion_of(entry: &[u8]) -> Option<Message> {
    let (header, attrs) = entry.split_at_checked(HEADER_BYTES)?;
    let mut key = Attrs::new().bytes(ORIGINAL_TUPLE | NLA_F_NESTED, wire::attribute(attrs, ORIGINAL_TUPLE)?);
    if let Some(zone) = wire::attribute(attrs, ZONE) {
        key = key.bytes(ZONE, zone);
    }
    Some(Message { kind: MESSAGE_DELETE, flags: 0, payload: [header, &key.finish()].concat() })
}

/// Lists the flows that have none of the bits of `without_status`.
async fn list(connection: &Connection, family: Family, protocol: u8, without_status: u32) -> Result<Vec<Flow>> {
    let mut request = Request::new().op_get_dump(&header(family));
    request.encode().nested_tuple_orig().nested_tuple_proto().push_proto_num(protocol);
    request.encode().nested_filter().push_orig_flags(FILTER_BY_PROTOCOL);
    if without_status != 0 {
        request.encode().push_status(0).push_status_mask(without_status);
    }

    let entries =
        connection.request(Message::of(&request)).await.context(|| "list the flows in conntrack".to_owned())?;
    Ok(entries.iter().filter_map(|entry| flow(entry, protocol, without_status)).collect())
}

async fn delete(connection: &Connection, protocol: u8, flows: &[Flow]) -> Result<usize> {
    let mut deleted = 0;
    for flow in flows {
        let Some(request) = deletion(protocol, flow.source, flow.destination) else { continue };
        let result = existed(connection.change(request).await);
        deleted += usize::from(result.context(|| format!("delete the flow from {}", flow.source))?);
    }
    Ok(deleted)
}

fn header(family: Family) -> Nfgenmsg {
    Nfgenmsg { nfgen_family: wire::family(family), ..Nfgenmsg::new() }
}

/// Filters again, because kernels before 5.15 ignore the status in a request.
fn flow(entry: &[u8], protocol: u8, without_status: u32) -> Option<Flow> {
    let (_, attrs) = OpGetDump::decode_reply(entry);
    if attrs.get_status().ok()? & without_status != 0 {
        return None;
    }
    let (source, destination) = ends(attrs.get_tuple_orig().ok()?, protocol)?;
    let (translated, _) = ends(attrs.get_tuple_reply().ok()?, protocol)?;
    Some(Flow { source, destination, translated })
}

/// Returns the source and the destination of a tuple of this protocol.
fn ends(tuple: IterableTupleAttrs, protocol: u8) -> Option<(SocketAddr, SocketAddr)> {
    let ports = tuple.get_tuple_proto().ok().filter(|proto| proto.get_proto_num().ok() == Some(protocol))?;
    let ips = tuple.get_tuple_ip().ok()?;
    let source = ips.get_ip_v4_src().map(IpAddr::V4).or_else(|_| ips.get_ip_v6_src().map(IpAddr::V6)).ok()?;
    let destination = ips.get_ip_v4_dst().map(IpAddr::V4).or_else(|_| ips.get_ip_v6_dst().map(IpAddr::V6)).ok()?;
    Some(((source, ports.get_proto_src_port().ok()?).into(), (destination, ports.get_proto_dst_port().ok()?).into()))
}

fn deletion(protocol: u8, source: SocketAddr, destination: SocketAddr) -> Option<Message> {
    let mut request = Request::new().op_get_do(&header(Family::of(source.ip())));
    let ips = request.encode().nested_tuple_orig().nested_tuple_ip();
    let ips = match (source.ip(), destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => ips.push_ip_v4_src(source).push_ip_v4_dst(destination),
        (IpAddr::V6(source), IpAddr::V6(destination)) => ips.push_ip_v6_src(source).push_ip_v6_dst(destination),
        _ => return None,
    };
    let proto = ips.end_nested().nested_tuple_proto().push_proto_num(protocol);
    proto.push_proto_src_port(source.port()).push_proto_dst_port(destination.port());
    Some(Message { kind: MESSAGE_DELETE, ..Message::of(&request) })
}
