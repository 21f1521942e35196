//! Routes to the pods of other nodes.
//!
//! Such a route has Coracle's protocol number, and an address of the cluster's bridge as its source. The source tells
//! the clusters of one host apart, and makes replies to the host's own packets return by the pod network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nix::errno::Errno;
use nlink::netlink::types::route::RouteProtocol;
use nlink::netlink::{Connection, Route};
use nlink::{Ipv4Route, Ipv6Route};

use super::links;
use crate::error::Context;
use crate::{Result, RouteEntry, RouteTable};

/// Not assigned in `linux/rtnetlink.h`.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(67);
const MAIN_TABLE: u32 = 254;

pub(super) async fn table(route: &Connection<Route>, bridge: &str) -> Result<RouteTable> {
    let sources = match links::link(route, bridge).await? {
        Some(link) => links::link_addresses(route, link.ifindex()).await?,
        None => Vec::new(),
    };
    let names = route.get_interface_names().await.context(|| "list links".to_owned())?;
    let mut table = RouteTable::default();
    for message in route.get_routes().await.context(|| "list routes".to_owned())? {
        if message.table_id() != MAIN_TABLE || !(message.is_ipv4() || message.is_ipv6()) {
            continue;
        }
        let any = if message.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let Ok(net) = IpNet::new(message.destination().copied().unwrap_or(any), message.dst_len()) else { continue };
        let device = message.oif().and_then(|index| names.get(&index)).cloned().unwrap_or_default();
        let entry = RouteEntry { net, gateway: message.gateway().copied(), device, onlink: message.is_onlink() };
        // An IPv6 route loses its source when the address is removed.
        let ours = message.protocol() == PROTOCOL && message.prefsrc().is_none_or(|source| sources.contains(source));
        if ours { table.peers.push(entry) } else { table.foreign.push(entry) }
    }
    Ok(table)
}

pub(super) async fn replace(route: &Connection<Route>, entry: &RouteEntry, source: IpAddr) -> Result<()> {
    let index = links::index(route, &entry.device).await?;
    let result = match (build(entry, index), source) {
        (Built::V4(built), IpAddr::V4(source)) => route.replace_route(built.prefsrc(source)).await,
        (Built::V6(built), IpAddr::V6(source)) => route.replace_route(built.prefsrc(source)).await,
        _ => return Err(crate::Error::Invalid(format!("route {entry}: source {source} has another address family"))),
    };
    result.context(|| format!("add route {entry}"))
}

pub(super) async fn delete(route: &Connection<Route>, entry: &RouteEntry) -> Result<()> {
    let Some(link) = links::link(route, &entry.device).await? else { return Ok(()) };
    let result = match build(entry, link.ifindex()) {
        Built::V4(built) => route.del_route_if_exists(built).await,
        Built::V6(built) => route.del_route_if_exists(built).await,
    };
    match result {
        Err(error) if error.errno() == Some(Errno::ESRCH as i32) => Ok(()),
        result => result.map(drop).context(|| format!("delete route {entry}")),
    }
}

enum Built {
    V4(Ipv4Route),
    V6(Ipv6Route),
}

fn build(entry: &RouteEntry, index: u32) -> Built {
    match entry.net {
        IpNet::V4(net) => {
            let mut built = Ipv4Route::new(net.network(), net.prefix_len()).dev_index(index).protocol(PROTOCOL);
            if let Some(IpAddr::V4(gateway)) = entry.gateway {
                built = built.gateway(gateway);
            }
            Built::V4(if entry.onlink { built.onlink() } else { built })
        }
        IpNet::V6(net) => {
            let mut built = Ipv6Route::new(net.network(), net.prefix_len()).dev_index(index).protocol(PROTOCOL);
            if let Some(IpAddr::V6(gateway)) = entry.gateway {
                built = built.gateway(gateway);
            }
            Built::V6(if entry.onlink { built.onlink() } else { built })
        }
    }
}
