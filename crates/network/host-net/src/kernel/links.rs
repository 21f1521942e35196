//! Links, addresses and routes of the host's own namespace.

use std::fs::File;
use std::net::IpAddr;

use coracle_plan_host::mtu::IPV6_MIN;
use ipnet::IpNet;

use crate::error::Context;
use crate::host::{BridgeSpec, DeviceRoute, PodAttachment, Port, VethSpec};
use crate::netlink::route::{IpRoute, Link, NewLink, Route, Setting};
use crate::netlink::wire::Attrs;
use crate::{Error, Result, bridges};

pub(super) async fn ensure_bridge(route: &Route, spec: &BridgeSpec) -> Result<()> {
    let index = match link(route, &spec.name).await? {
        Some(link) if link.kind == "bridge" => {
            // Pods have static neighbor entries for this address.
            if link.mac != Some(bridge_mac(spec)) {
                let set = route.set_link(link.index, Setting::Mac(bridge_mac(spec))).await;
                set.context(|| format!("set the link-layer address of {}", spec.name))?;
            }
            // An earlier release may have lowered it so far that the bridge takes no IPv6 address.
            if link.mtu < IPV6_MIN && spec.addresses.iter().any(|address| address.addr().is_ipv6()) {
                set_mtu(route, &link, IPV6_MIN).await?;
            }
            link.index
        }
        Some(_) => return Err(Error::Invalid(format!("link {} exists and is not a bridge", spec.name))),
        None => {
            // By default a bridge takes the lowest MAC address of its ports, and changes with them.
            let settings = [Setting::Name(&spec.name), Setting::Mtu(spec.mtu), Setting::Mac(bridge_mac(spec))];
            let added = route.add_link(NewLink("bridge", Attrs::new()), &settings).await;
            added.context(|| format!("create bridge {}", spec.name))?;
            skip_duplicate_detection(&spec.name);
            index(route, &spec.name).await?
        }
    };
    for address in &spec.addresses {
        route.replace_address(index, *address).await.context(|| format!("set address {address} on {}", spec.name))?;
    }
    remove_other_addresses(route, index, spec).await?;
    route.set_link(index, Setting::Up).await.context(|| format!("bring {} up", spec.name))
}

/// Otherwise the bridge's link-local address, which neighbor discovery uses, is unusable for the first second. Without
/// IPv6 the setting neither exists nor matters.
fn skip_duplicate_detection(bridge: &str) {
    if let Err(error) = std::fs::write(format!("/proc/sys/net/ipv6/conf/{bridge}/accept_dad"), "0") {
        tracing::debug!(%error, bridge, "failed to disable duplicate address detection");
    }
}

/// A port of a bridge needs no address, and browsers cancel their requests whenever the host gains one. Without IPv6 the
/// setting neither exists nor matters.
fn skip_link_local_address(port: &str) {
    /// Source: linux/if_link.h `IN6_ADDR_GEN_MODE_NONE`.
    const NONE: &str = "1";

    if let Err(error) = std::fs::write(format!("/proc/sys/net/ipv6/conf/{port}/addr_gen_mode"), NONE) {
        tracing::debug!(%error, port, "failed to turn off the link-local address");
    }
}

fn bridge_mac(spec: &BridgeSpec) -> [u8; 6] {
    bridges::mac(spec.addresses.first().map(IpNet::addr))
}

async fn remove_other_addresses(route: &Route, index: u32, spec: &BridgeSpec) -> Result<()> {
    let existing = route.addresses_of(index).await.context(|| format!("list addresses of {}", spec.name))?;
    for net in existing {
        if !spec.addresses.contains(&net) && !is_link_local(net.addr()) {
            let deleted = route.delete_address(index, net).await;
            deleted.context(|| format!("remove address {} from {}", net.addr(), spec.name))?;
        }
    }
    Ok(())
}

pub(super) fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

pub(super) async fn add_veth(route: &Route, spec: &VethSpec) -> Result<()> {
    let netns = File::open(&spec.netns).context(|| format!("open namespace {}", spec.netns.display()))?;
    route.delete_link(spec.name.as_str()).await.context(|| format!("replace link {}", spec.name))?;
    let mtu = Setting::Mtu(spec.mtu);
    let peer = [Setting::Name(&spec.peer_name), mtu, Setting::Mac(spec.peer_mac), Setting::Namespace(&netns)];
    let added = route.add_link(NewLink::veth(&peer), &[Setting::Name(&spec.name), mtu]).await;
    added.context(|| format!("create veth {} into {}", spec.name, spec.netns.display()))?;
    skip_link_local_address(&spec.name);
    let result = attach(route, &spec.name, &spec.bridge).await;
    if result.is_err() {
        // Best-effort cleanup; the first error is the one to report.
        let _ = route.delete_link(spec.name.as_str()).await;
    }
    result
}

pub(super) async fn attach(route: &Route, name: &str, bridge: &str) -> Result<()> {
    let port = index(route, name).await?;
    let bridge_index = index(route, bridge).await?;
    let what = || format!("attach {name} to {bridge}");
    route.set_link(port, Setting::Master(bridge_index)).await.context(what)?;
    // With br_netfilter, a pod that calls itself through a Service leaves by the port that it came in on.
    route.set_link(port, Setting::Hairpin).await.context(what)?;
    route.set_link(port, Setting::Up).await.context(|| format!("bring {name} up"))
}

pub(super) async fn bind(route: &Route, attachment: &PodAttachment) -> Result<()> {
    let port = index(route, &attachment.port).await?;
    let bridge = index(route, &attachment.bridge).await?;
    let what = || format!("add static entries for the pod at {}", attachment.port);
    route.replace_bridge_entry(port, attachment.mac).await.context(what)?;
    // Stops the bridge from learning source addresses, which a pod could spoof.
    route.set_link(port, Setting::NoLearning).await.context(what)?;
    for address in &attachment.addresses {
        route.replace_neighbor(bridge, *address, attachment.mac).await.context(what)?;
    }
    Ok(())
}

pub(super) async fn unbind(route: &Route, bridge: &str, addresses: &[IpAddr]) -> Result<()> {
    let Some(link) = link(route, bridge).await? else { return Ok(()) };
    for address in addresses {
        let result = route.delete_neighbor(link.index, *address).await;
        result.context(|| format!("delete the neighbor entry of {address}"))?;
    }
    Ok(())
}

pub(super) async fn link(route: &Route, name: &str) -> Result<Option<Link>> {
    route.link_named(name).await.context(|| format!("look up link {name}"))
}

pub(super) async fn index(route: &Route, name: &str) -> Result<u32> {
    match link(route, name).await? {
        Some(link) => Ok(link.index),
        None => Err(Error::Invalid(format!("no link {name}"))),
    }
}

pub(super) async fn mac(route: &Route, name: &str) -> Result<Option<[u8; 6]>> {
    Ok(link(route, name).await?.and_then(|link| link.mac))
}

pub(super) async fn bridge_ports(route: &Route, bridge: &str) -> Result<Vec<Port>> {
    let Some(bridge) = link(route, bridge).await? else { return Ok(Vec::new()) };
    let links = route.links().await.context(|| "list links".to_owned())?;
    let ports = links.iter().filter(|link| link.master == Some(bridge.index));
    Ok(ports.map(|link| Port { name: link.name.clone() }).collect())
}

pub(super) async fn set_mtu(route: &Route, link: &Link, mtu: u32) -> Result<()> {
    route.set_link(link.index, Setting::Mtu(mtu)).await.context(|| format!("set the MTU of {} to {mtu}", link.name))
}

pub(super) async fn addresses(route: &Route) -> Result<Vec<IpAddr>> {
    let addresses = route.addresses().await.context(|| "list addresses".to_owned())?;
    Ok(addresses.iter().map(|address| address.net.addr()).collect())
}

pub(super) async fn link_addresses(route: &Route, index: u32) -> Result<Vec<IpAddr>> {
    let addresses = route.addresses_of(index).await.context(|| format!("list addresses of link {index}"))?;
    Ok(addresses.iter().map(IpNet::addr).collect())
}

pub(super) async fn routes(route: &Route) -> Result<Vec<DeviceRoute>> {
    let names = route.link_names().await.context(|| "list links".to_owned())?;
    let routes = route.routes().await.context(|| "list routes".to_owned())?;
    let unicast = routes.iter().filter(|route| route.is_in_main_table() && route.net.prefix_len() > 0);
    let to = unicast.filter_map(|route| {
        let device = names.get(&route.link)?.clone();
        (!is_link_local(route.net.addr())).then_some(DeviceRoute { net: route.net, device })
    });
    Ok(to.collect())
}

pub(super) async fn replace_route(route: &Route, net: IpNet, device: &str, source: IpAddr) -> Result<()> {
    let index = index(route, device).await?;
    if net.addr().is_ipv4() != source.is_ipv4() {
        return Err(Error::Invalid(format!("route {net}: source {source} has a different address family")));
    }
    let desired = IpRoute { source: Some(source), ..IpRoute::new(net, index) };
    route.replace_route(desired).await.context(|| format!("route {net} to {device}"))
}

pub(super) async fn delete_route(route: &Route, net: IpNet, device: &str) -> Result<()> {
    let Some(link) = link(route, device).await? else { return Ok(()) };
    route.delete_route(IpRoute::new(net, link.index)).await.context(|| format!("remove route {net} from {device}"))
}
