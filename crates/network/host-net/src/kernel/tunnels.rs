//! Tunnel devices, and the static entries of VXLAN devices. Source: `linux/if_link.h`, `if_tunnel.h`, `neighbour.h`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use nlink::netlink::link::{IpipLink, VxlanLink, WireguardLink};
use nlink::netlink::messages::LinkMessage;
use nlink::netlink::neigh::{Neighbor, NeighborConfig};
use nlink::netlink::{InterfaceRef, MessageBuilder};

use super::wire::attribute;
use super::{Kernel, links, peer_routes};
use crate::error::Context;
use crate::{Error, Mac, Result, RouteEntry, TunnelKind, TunnelSpec, VxlanPeers};

const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;
const IFLA_IPTUN_LOCAL: u16 = 2;
const AF_BRIDGE: u8 = 7;

impl Kernel {
    /// Adds or replaces a route to the pods of another node. `source` is an address of the cluster's bridge.
    pub async fn replace_peer_route(&self, entry: &RouteEntry, source: IpAddr) -> Result<()> {
        peer_routes::replace(&self.route, entry, source).await
    }

    /// The MTU of the interface that has the address; `None` if no interface has it.
    pub async fn mtu_at(&self, address: IpAddr) -> Result<Option<u32>> {
        let messages = self.route.get_addresses().await.context(|| "list addresses".to_owned())?;
        let Some(found) = messages.iter().find(|message| message.primary_address() == Some(&address)) else {
            return Ok(None);
        };
        let link = self.route.get_link_by_index(found.ifindex()).await;
        Ok(link.context(|| format!("look up the link of {address}"))?.and_then(|link| link.mtu()))
    }

    /// Lowers the MTU of a link to `mtu` if it is higher.
    pub async fn limit_mtu(&self, name: &str, mtu: u32) -> Result<()> {
        match links::link(&self.route, name).await? {
            Some(link) if link.mtu() > Some(mtu) => self.set_mtu(&link, mtu).await,
            _ => Ok(()),
        }
    }

    /// The settings of a tunnel device; `None` if there is no such tunnel.
    pub async fn tunnel(&self, name: &str) -> Result<Option<TunnelKind>> {
        Ok(links::link(&self.route, name).await?.as_ref().and_then(kind_of))
    }

    /// Creates or updates a tunnel device and brings it up. One with other settings is replaced and loses its routes.
    pub async fn ensure_tunnel(&self, spec: &TunnelSpec) -> Result<()> {
        let name = spec.name.as_str();
        if self.tunnel(name).await? != Some(spec.kind) {
            self.route.del_link_if_exists(name).await.context(|| format!("replace link {name}"))?;
            self.add_tunnel(name, spec.kind).await?;
        }
        let link = links::link(&self.route, name).await?.ok_or_else(|| Error::Invalid(format!("no link {name}")))?;
        if link.mtu() != Some(spec.mtu) {
            self.set_mtu(&link, spec.mtu).await?;
        }
        let index = link.ifindex();
        let existing = links::link_addresses(&self.route, index).await?;
        for address in spec.addresses.iter().filter(|address| !existing.contains(address)) {
            let added = links::add_address(&self.route, index, (*address).into()).await;
            added.context(|| format!("set address {address} on {name}"))?;
        }
        if !link.is_up() {
            self.route.set_link_up_by_index(index).await.context(|| format!("bring {name} up"))?;
        }
        Ok(())
    }

    /// Fails if the kernel cannot create such a device.
    pub async fn check_tunnel_support(&self, kind: TunnelKind) -> Result<()> {
        const PROBE: &str = "coracle-probe";
        let what = || format!("delete link {PROBE}");
        self.route.del_link_if_exists(PROBE).await.context(what)?;
        self.add_tunnel(PROBE, kind).await?;
        self.route.del_link_if_exists(PROBE).await.map(drop).context(what)
    }

    /// Gives a VXLAN device exactly these entries. The port of an existing FDB entry is not compared.
    pub async fn set_vxlan_peers(&self, name: &str, desired: &VxlanPeers) -> Result<()> {
        let index = links::index(&self.route, name).await?;
        let what = || format!("update the neighbor and FDB entries of {name}");
        let fdb = self.route.get_fdb_by_index(index).await.context(what)?;
        let fdb: BTreeMap<Mac, IpAddr> = fdb.iter().filter_map(|entry| Some((entry.mac(), entry.dst()?))).collect();
        let entry = |mac: &Mac, endpoint| FdbEntry { device: InterfaceRef::Index(index), mac: *mac, endpoint };
        for (mac, endpoint) in desired.fdb.iter().filter(|(mac, endpoint)| fdb.get(*mac) != Some(&endpoint.ip())) {
            self.route.replace_neighbor(entry(mac, Some(*endpoint))).await.context(what)?;
        }
        let neighbors = self.route.get_neighbors_by_index(index).await.context(what)?;
        let neighbors: BTreeMap<IpAddr, &[u8]> = (neighbors.iter().filter(|neighbor| neighbor.is_permanent()))
            .filter_map(|neighbor| Some((*neighbor.destination()?, neighbor.lladdr()?)))
            .collect();
        for (address, mac) in &desired.neighbors {
            if neighbors.get(address).is_none_or(|existing| *existing != mac) {
                let neighbor = Neighbor::with_index(index, *address).lladdr(*mac).permanent();
                self.route.replace_neighbor(neighbor).await.context(what)?;
            }
        }
        for address in neighbors.keys().filter(|address| !desired.neighbors.contains_key(address)) {
            self.route.del_neighbor_if_exists(Neighbor::with_index(index, *address)).await.context(what)?;
        }
        for mac in fdb.keys().filter(|mac| !desired.fdb.contains_key(*mac)) {
            self.route.del_neighbor_if_exists(entry(mac, None)).await.context(what)?;
        }
        Ok(())
    }

    async fn set_mtu(&self, link: &LinkMessage, mtu: u32) -> Result<()> {
        let result = self.route.set_link_mtu_by_index(link.ifindex(), mtu).await;
        result.context(|| format!("set the MTU of {} to {mtu}", link.name_or("a link")))
    }

    async fn add_tunnel(&self, name: &str, kind: TunnelKind) -> Result<()> {
        match kind {
            TunnelKind::Vxlan { vni, port, local, mac } => {
                let link = VxlanLink::new(name, vni).port(port).address(mac).learning(false);
                let link = match local {
                    IpAddr::V4(local) => link.local(local),
                    IpAddr::V6(local) => link.local6(local),
                };
                self.route.add_link(link).await.context(|| format!("create VXLAN device {name}"))
            }
            TunnelKind::Ipip { local } => {
                let link = IpipLink::new(name).local(local);
                self.route.add_link(link).await.context(|| format!("create IP-in-IP device {name}"))
            }
            TunnelKind::Wireguard => self
                .route
                .add_link(WireguardLink::new(name))
                .await
                .context(|| format!("create WireGuard device {name}")),
            TunnelKind::Tun => Err(Error::Invalid(format!("TUN device {name} was deleted"))),
        }
    }
}

fn kind_of(link: &LinkMessage) -> Option<TunnelKind> {
    let data = link.link_info()?.data().unwrap_or_default();
    let ipv4 = |kind| Some(Ipv4Addr::from(*attribute(data, kind)?.first_chunk::<4>()?));
    let ipv6 = |kind| Some(IpAddr::from(*attribute(data, kind)?.first_chunk::<16>()?));
    match link.kind()? {
        "vxlan" => Some(TunnelKind::Vxlan {
            vni: u32::from_ne_bytes(*attribute(data, IFLA_VXLAN_ID)?.first_chunk()?),
            port: u16::from_be_bytes(*attribute(data, IFLA_VXLAN_PORT)?.first_chunk()?),
            local: ipv4(IFLA_VXLAN_LOCAL).map(IpAddr::V4).or_else(|| ipv6(IFLA_VXLAN_LOCAL6))?,
            mac: link.address()?.try_into().ok()?,
        }),
        "ipip" => Some(TunnelKind::Ipip { local: ipv4(IFLA_IPTUN_LOCAL)? }),
        "wireguard" => Some(TunnelKind::Wireguard),
        "tun" => Some(TunnelKind::Tun),
        _ => None,
    }
}

/// A permanent entry in a VXLAN device's own FDB. The library's builder cannot set the port.
struct FdbEntry {
    device: InterfaceRef,
    mac: Mac,
    endpoint: Option<SocketAddr>,
}

impl NeighborConfig for FdbEntry {
    fn interface_ref(&self) -> &InterfaceRef {
        &self.device
    }

    fn family(&self) -> u8 {
        AF_BRIDGE
    }

    fn write_add(&self, builder: &mut MessageBuilder, index: u32) -> nlink::Result<()> {
        const NUD_PERMANENT: u16 = 0x80;
        const NTF_SELF: u8 = 2;
        const NDA_DST: u16 = 1;
        const NDA_LLADDR: u16 = 2;
        const NDA_PORT: u16 = 6;
        let ndmsg = [&[AF_BRIDGE, 0, 0, 0][..], &index.to_ne_bytes(), &NUD_PERMANENT.to_ne_bytes(), &[NTF_SELF, 0]];
        builder.append_bytes(&ndmsg.concat());
        builder.append_attr(NDA_LLADDR, &self.mac);
        if let Some(endpoint) = self.endpoint {
            match endpoint.ip() {
                IpAddr::V4(address) => builder.append_attr(NDA_DST, &address.octets()),
                IpAddr::V6(address) => builder.append_attr(NDA_DST, &address.octets()),
            }
            builder.append_attr_u16_be(NDA_PORT, endpoint.port());
        }
        Ok(())
    }

    fn write_delete(&self, builder: &mut MessageBuilder, index: u32) -> nlink::Result<()> {
        self.write_add(builder, index)
    }
}
