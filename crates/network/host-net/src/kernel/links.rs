//! Links, addresses and routes of the host's own namespace.

use std::net::IpAddr;

use ipnet::IpNet;
use nlink::netlink::fdb::FdbEntryBuilder;
use nlink::netlink::link::{BridgeLink, BridgePortConfig, VethLink};
use nlink::netlink::messages::LinkMessage;
use nlink::netlink::namespace::Netns;
use nlink::netlink::neigh::Neighbor;
use nlink::netlink::{Connection, Route};
use nlink::{Ipv4Address, Ipv4Route, Ipv6Address, Ipv6Route};

use crate::error::Context;
use crate::host::{BridgeSpec, DeviceRoute, PodAttachment, Port, VethSpec};
use crate::{Error, Result};

pub(super) async fn ensure_bridge(route: &Connection<Route>, spec: &BridgeSpec) -> Result<()> {
    let index = match link(route, &spec.name).await? {
        Some(link) if link.kind() == Some("bridge") => {
            // Pods have static neighbor entries for this address.
            if link.address() != Some(&bridge_mac(spec)[..]) {
                let set = route.set_link_address_by_index(link.ifindex(), bridge_mac(spec)).await;
                set.context(|| format!("set the link-layer address of {}", spec.name))?;
            }
            link.ifindex()
        }
        Some(_) => return Err(Error::Invalid(format!("link {} exists and is not a bridge", spec.name))),
        None => {
            // By default a bridge takes the lowest MAC address of its ports, and changes with them.
            let bridge = BridgeLink::new(spec.name.as_str()).mtu(spec.mtu).address(bridge_mac(spec)).stp(false);
            route.add_link(bridge).await.context(|| format!("create bridge {}", spec.name))?;
            skip_duplicate_detection(&spec.name);
            index(route, &spec.name).await?
        }
    };
    for address in &spec.addresses {
        add_address(route, index, *address).await.context(|| format!("set address {address} on {}", spec.name))?;
    }
    remove_other_addresses(route, index, spec).await?;
    route.set_link_up_by_index(index).await.context(|| format!("bring {} up", spec.name))
}

/// Otherwise the bridge's link-local address, which neighbor discovery uses, is unusable for the first second. Without
/// IPv6 the setting neither exists nor matters.
fn skip_duplicate_detection(bridge: &str) {
    if let Err(error) = std::fs::write(format!("/proc/sys/net/ipv6/conf/{bridge}/accept_dad"), "0") {
        tracing::debug!(%error, bridge, "failed to disable duplicate address detection");
    }
}

pub(super) async fn add_address(route: &Connection<Route>, index: u32, net: IpNet) -> nlink::Result<()> {
    match net {
        IpNet::V4(net) => route.replace_address(Ipv4Address::with_index(index, net.addr(), net.prefix_len())).await,
        // Skips duplicate address detection: pods need the address at once, and no other host is on the bridge.
        IpNet::V6(net) => {
            route.replace_address(Ipv6Address::with_index(index, net.addr(), net.prefix_len()).nodad()).await
        }
    }
}

/// A locally administered MAC address, derived from the bridge's first address.
fn bridge_mac(spec: &BridgeSpec) -> [u8; 6] {
    match spec.addresses.first().map(IpNet::addr) {
        Some(IpAddr::V4(v4)) => {
            let [a, b, c, d] = v4.octets();
            [0x0a, 0xc0, a, b, c, d]
        }
        _ => [0x0a, 0xc0, 0, 0, 0, 1],
    }
}

async fn remove_other_addresses(route: &Connection<Route>, index: u32, spec: &BridgeSpec) -> Result<()> {
    let existing = route.get_addresses_by_index(index).await.context(|| format!("list addresses of {}", spec.name))?;
    for message in existing {
        let Some(address) = message.primary_address().copied() else { continue };
        let link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let prefix = message.prefix_len();
        let desired = spec.addresses.iter().any(|net| net.addr() == address && net.prefix_len() == prefix);
        if !desired && !link_local {
            route
                .del_address_by_index(index, address, prefix)
                .await
                .context(|| format!("remove address {address} from {}", spec.name))?;
        }
    }
    Ok(())
}

pub(super) async fn add_veth(route: &Connection<Route>, spec: &VethSpec) -> Result<()> {
    let netns = Netns::from_path(&spec.netns).context(|| format!("open namespace {}", spec.netns.display()))?;
    route.del_link_if_exists(spec.name.as_str()).await.context(|| format!("replace link {}", spec.name))?;
    let veth = VethLink::new(spec.name.as_str(), spec.peer_name.as_str())
        .mtu(spec.mtu)
        .peer_address(spec.peer_mac)
        .peer_netns_fd(&netns);
    route.add_link(veth).await.context(|| format!("create veth {} into {}", spec.name, spec.netns.display()))?;
    let result = attach(route, &spec.name, &spec.bridge).await;
    if result.is_err() {
        // Best-effort cleanup; the first error is the one to report.
        let _ = route.del_link_if_exists(spec.name.as_str()).await;
    }
    result
}

pub(super) async fn attach(route: &Connection<Route>, name: &str, bridge: &str) -> Result<()> {
    let (port, bridge_index) = (index(route, name).await?, index(route, bridge).await?);
    let what = || format!("attach {name} to {bridge}");
    route.set_link_master_by_index(port, bridge_index).await.context(what)?;
    // With br_netfilter, a pod that calls itself through a Service leaves by the port that it came in on.
    route.set_bridge_port_by_index(port, BridgePortConfig::new().hairpin(true)).await.context(what)?;
    route.set_link_up_by_index(port).await.context(|| format!("bring {name} up"))
}

pub(super) async fn bind(route: &Connection<Route>, attachment: &PodAttachment) -> Result<()> {
    let (port, bridge) = (index(route, &attachment.port).await?, index(route, &attachment.bridge).await?);
    let what = || format!("add static entries for the pod at {}", attachment.port);
    route.replace_fdb(FdbEntryBuilder::new(attachment.mac).ifindex(port).static_()).await.context(what)?;
    // Stops the bridge from learning source addresses, which a pod could spoof.
    route.set_bridge_port_by_index(port, BridgePortConfig::new().learning(false)).await.context(what)?;
    for address in &attachment.addresses {
        let neighbor = Neighbor::with_index(bridge, *address).lladdr(attachment.mac).permanent();
        route.replace_neighbor(neighbor).await.context(what)?;
    }
    Ok(())
}

pub(super) async fn unbind(route: &Connection<Route>, bridge: &str, addresses: &[IpAddr]) -> Result<()> {
    let Some(link) = link(route, bridge).await? else { return Ok(()) };
    for address in addresses {
        let result = route.del_neighbor_if_exists(Neighbor::with_index(link.ifindex(), *address)).await;
        result.context(|| format!("delete the neighbor entry of {address}"))?;
    }
    Ok(())
}

pub(super) async fn link(route: &Connection<Route>, name: &str) -> Result<Option<LinkMessage>> {
    match route.get_link_by_name(name).await {
        Ok(link) => Ok(link),
        Err(error) if error.is_not_found() || error.is_no_device() => Ok(None),
        Err(error) => Err(error).context(|| format!("look up link {name}")),
    }
}

pub(super) async fn index(route: &Connection<Route>, name: &str) -> Result<u32> {
    match link(route, name).await? {
        Some(link) => Ok(link.ifindex()),
        None => Err(Error::Invalid(format!("no link {name}"))),
    }
}

pub(super) async fn mac(route: &Connection<Route>, name: &str) -> Result<Option<[u8; 6]>> {
    Ok(link(route, name).await?.and_then(|link| <[u8; 6]>::try_from(link.address()?).ok()))
}

pub(super) async fn bridge_ports(route: &Connection<Route>, bridge: &str) -> Result<Vec<Port>> {
    let Some(bridge) = link(route, bridge).await? else { return Ok(Vec::new()) };
    let links = route.get_links().await.context(|| "list links".to_owned())?;
    let ports = links.iter().filter(|link| link.master() == Some(bridge.ifindex()));
    Ok(ports.filter_map(|link| link.name().map(|name| Port { name: name.to_owned() })).collect())
}

pub(super) async fn default_mtu(route: &Connection<Route>) -> Result<Option<u32>> {
    let routes = route.get_routes().await.context(|| "list routes".to_owned())?;
    let default = routes.iter().find(|route| route.is_default() && route.oif().is_some());
    let Some(index) = default.and_then(|route| route.oif()) else { return Ok(None) };
    let link = route.get_link_by_index(index).await.context(|| format!("look up link {index}"))?;
    Ok(link.and_then(|link| link.mtu()))
}

pub(super) async fn addresses(route: &Connection<Route>) -> Result<Vec<IpAddr>> {
    let messages = route.get_addresses().await.context(|| "list addresses".to_owned())?;
    Ok(messages.iter().filter_map(|message| message.primary_address().copied()).collect())
}

pub(super) async fn link_addresses(route: &Connection<Route>, index: u32) -> Result<Vec<IpAddr>> {
    let messages = route.get_addresses_by_index(index).await.context(|| format!("list addresses of link {index}"))?;
    Ok(messages.iter().filter_map(|message| message.primary_address().copied()).collect())
}

pub(super) async fn routes(route: &Connection<Route>) -> Result<Vec<DeviceRoute>> {
    const MAIN_TABLE: u32 = 254;
    let names = route.get_interface_names().await.context(|| "list links".to_owned())?;
    let routes = route.get_routes().await.context(|| "list routes".to_owned())?;
    let unicast = routes.iter().filter(|route| route.table_id() == MAIN_TABLE && route.dst_len() > 0);
    let to = unicast.filter_map(|route| {
        let net = IpNet::new(*route.destination()?, route.dst_len()).ok()?;
        let link_local = matches!(net, IpNet::V6(net) if net.addr().is_unicast_link_local());
        let device = names.get(&route.oif()?)?.clone();
        (!link_local).then_some(DeviceRoute { net, device })
    });
    Ok(to.collect())
}

pub(super) async fn replace_route(route: &Connection<Route>, net: IpNet, device: &str, source: IpAddr) -> Result<()> {
    let index = index(route, device).await?;
    let what = || format!("route {net} to {device}");
    match (net, source) {
        (IpNet::V4(net), IpAddr::V4(source)) => {
            let desired = Ipv4Route::new(net.network(), net.prefix_len()).dev_index(index).prefsrc(source);
            route.replace_route(desired).await.context(what)
        }
        (IpNet::V6(net), IpAddr::V6(source)) => {
            let desired = Ipv6Route::new(net.network(), net.prefix_len()).dev_index(index).prefsrc(source);
            route.replace_route(desired).await.context(what)
        }
        _ => Err(Error::Invalid(format!("route {net}: source {source} has a different address family"))),
    }
}

pub(super) async fn delete_route(route: &Connection<Route>, net: IpNet, device: &str) -> Result<()> {
    let Some(link) = link(route, device).await? else { return Ok(()) };
    let result = match net {
        IpNet::V4(net) => {
            let old = Ipv4Route::new(net.network(), net.prefix_len()).dev_index(link.ifindex());
            route.del_route_if_exists(old).await
        }
        IpNet::V6(net) => {
            let old = Ipv6Route::new(net.network(), net.prefix_len()).dev_index(link.ifindex());
            route.del_route_if_exists(old).await
        }
    };
    result.map(|_| ()).context(|| format!("remove route {net} from {device}"))
}
