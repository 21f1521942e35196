//! The tunnel devices of each backend, and their port.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

use coracle_host_net::{Kernel, TunnelKind};
use coracle_nft::Family;

use super::names::Names;
use super::nodes::{VNI, vtep_mac};
use super::{Backend, Config};
use crate::Error;

/// How many consecutive ports are tried, from the backend's default.
const PORTS_MAX: u16 = 16;

/// The node's address of each family.
pub(super) type Underlay = BTreeMap<Family, IpAddr>;

/// The devices that the node needs, by name.
pub(super) fn tunnels(
    config: &Config,
    names: &Names,
    underlay: &Underlay,
    port: Option<u16>,
    wireguard: TunnelKind,
) -> BTreeMap<String, TunnelKind> {
    match (config.backend, port, underlay.get(&Family::Ip)) {
        (Backend::Vxlan, Some(port), _) => {
            let kind = |local| TunnelKind::Vxlan { vni: VNI, port, local, mac: vtep_mac(&config.node_name, port) };
            underlay.iter().map(|(family, local)| (names.vxlan(*family), kind(*local))).collect()
        }
        (Backend::Ipip, _, Some(IpAddr::V4(local))) => [(names.ipip(), TunnelKind::Ipip { local: *local })].into(),
        (Backend::Udp, ..) => [(names.tun(), TunnelKind::Tun)].into(),
        (Backend::Mesh, ..) => [(names.wireguard(), wireguard)].into(),
        _ => BTreeMap::new(),
    }
}

/// The kernel's WireGuard device if it has one, and a TUN device for WireGuard in user space otherwise.
pub(super) async fn wireguard_kind(kernel: &Kernel) -> TunnelKind {
    match kernel.check_tunnel_support(TunnelKind::Wireguard).await {
        Ok(()) => TunnelKind::Wireguard,
        Err(error) => {
            tracing::info!(
                error = error.chain(),
                "WireGuard runs in user space, which is slower; `modprobe wireguard` may help"
            );
            TunnelKind::Tun
        }
    }
}

/// Fails if the host has none of the node's addresses.
pub(super) fn check_underlay(underlay: &Underlay, own: &[IpAddr]) -> Result<(), Error> {
    if underlay.values().any(|address| own.contains(address)) {
        return Ok(());
    }
    let addresses: Vec<String> = underlay.values().map(IpAddr::to_string).collect();
    Err(Error::Overlay(format!("no interface has the node's address {}: set --node-ip", addresses.join(" or "))))
}

/// Keeps the port of the previous run. Otherwise takes the first free one, since clusters may share the host.
pub(super) async fn choose_port(
    kernel: &Kernel,
    backend: Backend,
    names: &Names,
    published: Option<u16>,
) -> Result<Option<u16>, Error> {
    let Some(first) = backend.default_port() else { return Ok(None) };
    let last = first + PORTS_MAX - 1;
    for device in names.devices() {
        let port = match (backend, kernel.tunnel(&device).await?) {
            (Backend::Vxlan, Some(TunnelKind::Vxlan { port, .. })) => Some(port),
            (Backend::Mesh, Some(TunnelKind::Wireguard)) => kernel.wireguard_port(&device).await?,
            _ => None,
        };
        if port.is_some_and(|port| (first..=last).contains(&port)) {
            return Ok(port);
        }
    }
    let is_free = |port: &u16| match backend.uses_bgp() {
        true => TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port)).is_ok(),
        false => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, *port)).is_ok(),
    };
    let port = published.filter(|port| (first..=last).contains(port)).into_iter().chain(first..=last).find(is_free);
    port.map(Some)
        .ok_or_else(|| Error::Overlay(format!("ports {first} to {last} are in use: free one for the pod network")))
}
