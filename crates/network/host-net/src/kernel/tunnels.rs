//! Tunnel devices, and the static entries of VXLAN devices. Source: `linux/if_link.h`, `if_tunnel.h`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use super::{Kernel, links, peer_routes};
use crate::error::Context;
use crate::netlink::route::{Link, NewLink, Setting};
use crate::netlink::wire::{Attrs, attribute, octets};
use crate::{Error, Mac, Result, RouteEntry, TunnelKind, TunnelSpec, VxlanPeers};

const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;
const IFLA_IPTUN_LOCAL: u16 = 2;

impl Kernel {
    /// Adds or replaces a route to the pods of another node. `source` is an address of the cluster's bridge.
    pub async fn replace_peer_route(&self, entry: &RouteEntry, source: IpAddr) -> Result<()> {
        peer_routes::replace(&self.route, entry, source).await
    }

    /// Returns the name of the link on which the kernel would forward a packet that arrives on `input`, by all its rules
    /// and tables. Returns `None` if the kernel would drop the packet.
    pub async fn output_link(&self, input: &str, from: IpAddr, to: IpAddr) -> Result<Option<String>> {
        let what = || format!("look up the route from {from} to {to}");
        let input = links::index(&self.route, input).await?;
        let Some(index) = self.route.output_link(input, from, to).await.context(what)? else { return Ok(None) };
        Ok(self.route.link_at(index).await.context(what)?.map(|link| link.name))
    }

    /// The settings of a tunnel device; `None` if there is no such tunnel.
    pub async fn tunnel(&self, name: &str) -> Result<Option<TunnelKind>> {
        Ok(links::link(&self.route, name).await?.as_ref().and_then(kind_of))
    }

    /// Creates or updates a tunnel device and brings it up. One with other settings is replaced and loses its routes.
    pub async fn ensure_tunnel(&self, spec: &TunnelSpec) -> Result<()> {
        let name = spec.name.as_str();
        if self.tunnel(name).await? != Some(spec.kind) {
            self.route.delete_link(name).await.context(|| format!("replace link {name}"))?;
            self.add_tunnel(name, spec.kind).await?;
        }
        let link = links::link(&self.route, name).await?.ok_or_else(|| Error::Invalid(format!("no link {name}")))?;
        if link.mtu != spec.mtu {
            links::set_mtu(&self.route, &link, spec.mtu).await?;
        }
        let index = link.index;
        let existing = links::link_addresses(&self.route, index).await?;
        for address in spec.addresses.iter().filter(|address| !existing.contains(address)) {
            let added = self.route.replace_address(index, (*address).into()).await;
            added.context(|| format!("set address {address} on {name}"))?;
        }
        if !link.is_up {
            self.route.set_link(index, Setting::Up).await.context(|| format!("bring {name} up"))?;
        }
        Ok(())
    }

    /// Fails if the kernel cannot create such a device.
    pub async fn check_tunnel_support(&self, kind: TunnelKind) -> Result<()> {
        const PROBE: &str = "coracle-probe";
        let what = || format!("delete link {PROBE}");
        self.route.delete_link(PROBE).await.context(what)?;
        self.add_tunnel(PROBE, kind).await?;
        self.route.delete_link(PROBE).await.map(drop).context(what)
    }

    /// Gives a VXLAN device exactly these entries. The port of an existing FDB entry is not compared.
    pub async fn set_vxlan_peers(&self, name: &str, desired: &VxlanPeers) -> Result<()> {
        let index = links::index(&self.route, name).await?;
        let what = || format!("update the neighbor and FDB entries of {name}");
        let fdb = self.route.vxlan_entries(index).await.context(what)?;
        let fdb: BTreeMap<Mac, IpAddr> = fdb.iter().filter_map(|entry| Some((entry.mac?, entry.ip))).collect();
        for (mac, endpoint) in desired.fdb.iter().filter(|(mac, endpoint)| fdb.get(*mac) != Some(&endpoint.ip())) {
            self.route.replace_vxlan_entry(index, *mac, *endpoint).await.context(what)?;
        }
        let neighbors = self.route.neighbors(index).await.context(what)?;
        let neighbors: BTreeMap<IpAddr, Mac> = (neighbors.iter().filter(|neighbor| neighbor.is_permanent))
            .filter_map(|neighbor| Some((neighbor.ip, neighbor.mac?)))
            .collect();
        for (address, mac) in &desired.neighbors {
            if neighbors.get(address) != Some(mac) {
                self.route.replace_neighbor(index, *address, *mac).await.context(what)?;
            }
        }
        for address in neighbors.keys().filter(|address| !desired.neighbors.contains_key(address)) {
            self.route.delete_neighbor(index, *address).await.context(what)?;
        }
        for mac in fdb.keys().filter(|mac| !desired.fdb.contains_key(*mac)) {
            self.route.delete_vxlan_entry(index, *mac).await.context(what)?;
        }
        Ok(())
    }

    async fn add_tunnel(&self, name: &str, kind: TunnelKind) -> Result<()> {
        match kind {
            TunnelKind::Vxlan { vni, port, local, mac } => {
                let data = Attrs::new()
                    .bytes(IFLA_VXLAN_ID, &vni.to_ne_bytes())
                    .bytes(if local.is_ipv4() { IFLA_VXLAN_LOCAL } else { IFLA_VXLAN_LOCAL6 }, &octets(local))
                    .bytes(IFLA_VXLAN_PORT, &port.to_be_bytes())
                    .bytes(IFLA_VXLAN_LEARNING, &[0]);
                let added =
                    self.route.add_link(NewLink("vxlan", data), &[Setting::Name(name), Setting::Mac(mac)]).await;
                added.context(|| format!("create VXLAN device {name}"))
            }
            TunnelKind::Ipip { local } => {
                let data = Attrs::new().bytes(IFLA_IPTUN_LOCAL, &local.octets());
                let added = self.route.add_link(NewLink("ipip", data), &[Setting::Name(name)]).await;
                added.context(|| format!("create IP-in-IP device {name}"))
            }
            TunnelKind::Wireguard => {
                let added = self.route.add_link(NewLink("wireguard", Attrs::new()), &[Setting::Name(name)]).await;
                added.context(|| format!("create WireGuard device {name}"))
            }
            TunnelKind::Tun => Err(Error::Invalid(format!("TUN device {name} was deleted"))),
        }
    }
}

fn kind_of(link: &Link) -> Option<TunnelKind> {
    let data = &link.data;
    let ipv4 = |kind| Some(Ipv4Addr::from(*attribute(data, kind)?.first_chunk::<4>()?));
    let ipv6 = |kind| Some(IpAddr::from(*attribute(data, kind)?.first_chunk::<16>()?));
    match link.kind.as_str() {
        "vxlan" => Some(TunnelKind::Vxlan {
            vni: u32::from_ne_bytes(*attribute(data, IFLA_VXLAN_ID)?.first_chunk()?),
            port: u16::from_be_bytes(*attribute(data, IFLA_VXLAN_PORT)?.first_chunk()?),
            local: ipv4(IFLA_VXLAN_LOCAL).map(IpAddr::V4).or_else(|| ipv6(IFLA_VXLAN_LOCAL6))?,
            mac: link.mac?,
        }),
        "ipip" => Some(TunnelKind::Ipip { local: ipv4(IFLA_IPTUN_LOCAL)? }),
        "wireguard" => Some(TunnelKind::Wireguard),
        "tun" => Some(TunnelKind::Tun),
        _ => None,
    }
}
