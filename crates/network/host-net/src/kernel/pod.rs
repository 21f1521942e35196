//! Configures a pod's network namespace.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use super::links;
use crate::Result;
use crate::error::Context;
use crate::host::PodInterface;
use crate::netlink;
use crate::netlink::route::{IpRoute, Route, Setting};

pub(super) fn open(netns: &Path) -> Result<Route> {
    run_in(netns, Route::open).context(|| format!("open namespace {}", netns.display()))
}

pub(super) async fn enable_loopback(route: &Route, netns: &Path) -> Result<()> {
    let index = links::index(route, "lo").await?;
    route.set_link(index, Setting::Up).await.context(|| format!("bring lo up in {}", netns.display()))
}

/// All gateways have the MAC address `gateway_mac`.
pub(super) async fn configure(netns: &Path, interface: &PodInterface, gateway_mac: Option<[u8; 6]>) -> Result<()> {
    let route = open(netns)?;
    let what = |step: &str| format!("{step} {} in {}", interface.name, netns.display());
    enable_loopback(&route, netns).await?;
    let index = links::index(&route, &interface.name).await?;
    ignore_routers(netns, &interface.name)?;
    for address in &interface.addresses {
        route.replace_address(index, (*address).into()).await.context(|| what(&format!("set {address} on")))?;
    }
    route.set_link(index, Setting::Up).await.context(|| what("bring up"))?;
    for gateway in &interface.gateways {
        add_routes(&route, index, *gateway).await.context(|| what(&format!("add routes via {gateway} on")))?;
    }
    add_gateway_neighbors(&route, index, interface, gateway_mac).await
}

pub(super) async fn pin_gateways(netns: &Path, interface: &PodInterface, gateway_mac: Option<[u8; 6]>) -> Result<()> {
    let route = open(netns)?;
    let index = links::index(&route, &interface.name).await?;
    ignore_routers(netns, &interface.name)?;
    add_gateway_neighbors(&route, index, interface, gateway_mac).await
}

/// Static entries, because any other pod could answer ARP and NDP requests.
async fn add_gateway_neighbors(
    route: &Route,
    index: u32,
    interface: &PodInterface,
    gateway_mac: Option<[u8; 6]>,
) -> Result<()> {
    let Some(mac) = gateway_mac else { return Ok(()) };
    for gateway in &interface.gateways {
        let added = route.replace_neighbor(index, *gateway, mac).await;
        added.context(|| format!("add the neighbor entry of {gateway} on {}", interface.name))?;
    }
    Ok(())
}

/// Otherwise any pod could intercept traffic with router advertisements or ICMP redirects (CVE-2020-10749).
fn ignore_routers(netns: &Path, interface: &str) -> Result<()> {
    let keys = [
        "net/ipv4/conf/all/accept_redirects".to_owned(),
        format!("net/ipv4/conf/{interface}/accept_redirects"),
        format!("net/ipv6/conf/{interface}/accept_ra"),
        format!("net/ipv6/conf/{interface}/accept_redirects"),
    ];
    match run_in(netns, || keys.iter().try_for_each(|key| std::fs::write(format!("/proc/sys/{key}"), "0"))) {
        // Without IPv6 there is no such setting.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done
            .context(|| format!("disable router advertisements and redirects on {interface} in {}", netns.display())),
    }
}

fn run_in<T: Send>(netns: &Path, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    coracle_host::netns::run_in(netns, work).map_err(io::Error::other)?
}

async fn add_routes(route: &Route, index: u32, gateway: IpAddr) -> netlink::Result<()> {
    route.replace_route(IpRoute::new(gateway.into(), index)).await?;
    route.replace_route(IpRoute::default_via(gateway, index)).await
}

pub(super) async fn addresses(netns: &Path, interface: &str) -> Result<Option<Vec<IpAddr>>> {
    let route = open(netns)?;
    let Some(link) = links::link(&route, interface).await? else { return Ok(None) };
    let nets = route
        .addresses_of(link.index)
        .await
        .context(|| format!("list addresses of {interface} in {}", netns.display()))?;
    Ok(Some(nets.iter().map(|net| net.addr()).filter(|address| !links::is_link_local(*address)).collect()))
}
