//! Routes to the pods of other nodes.
//!
//! Such a route has Coracle's protocol number, and an address of the cluster's bridge as its source. The source tells
//! the clusters of one host apart, and makes replies to the host's own packets return by the pod network.

use std::net::IpAddr;

use super::links;
use crate::error::Context;
use crate::netlink::route::{IpRoute, Route};
use crate::{Result, RouteEntry, RouteTable};

/// Not assigned in `linux/rtnetlink.h`.
pub(crate) const PROTOCOL: u8 = 67;

pub(super) async fn table(route: &Route, bridge: &str) -> Result<RouteTable> {
    let sources = match links::link(route, bridge).await? {
        Some(link) => links::link_addresses(route, link.index).await?,
        None => Vec::new(),
    };
    let names = route.link_names().await.context(|| "list links".to_owned())?;
    let mut table = RouteTable::default();
    let routes = route.routes().await.context(|| "list routes".to_owned())?;
    for found in routes.into_iter().filter(IpRoute::is_in_main_table) {
        let device = names.get(&found.link).cloned().unwrap_or_default();
        let entry = RouteEntry { net: found.net, gateway: found.gateway, device, onlink: found.onlink };
        // An IPv6 route loses its source when the address is removed.
        let ours = found.protocol == PROTOCOL && found.source.is_none_or(|source| sources.contains(&source));
        if ours { table.peers.push(entry) } else { table.foreign.push(entry) }
    }
    Ok(table)
}

pub(super) async fn replace(route: &Route, entry: &RouteEntry, source: IpAddr) -> Result<()> {
    let index = links::index(route, &entry.device).await?;
    if entry.net.addr().is_ipv4() != source.is_ipv4() {
        return Err(crate::Error::Invalid(format!("route {entry}: source {source} has another address family")));
    }
    let result = route.replace_route(IpRoute { source: Some(source), ..build(entry, index) }).await;
    result.context(|| format!("add route {entry}"))
}

pub(super) async fn delete(route: &Route, entry: &RouteEntry) -> Result<()> {
    let Some(link) = links::link(route, &entry.device).await? else { return Ok(()) };
    route.delete_route(build(entry, link.index)).await.context(|| format!("delete route {entry}"))
}

fn build(entry: &RouteEntry, index: u32) -> IpRoute {
    let gateway = entry.gateway.filter(|gateway| gateway.is_ipv4() == entry.net.addr().is_ipv4());
    IpRoute { gateway, onlink: entry.onlink, protocol: PROTOCOL, ..IpRoute::new(entry.net, index) }
}
