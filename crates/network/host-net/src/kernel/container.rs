//! Configures the interfaces of a container outside of pods, which may have several and shares each link with its peers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use ipnet::IpNet;
use nlink::netlink::link::{BridgePortConfig, MacvlanLink, MacvlanMode};
use nlink::netlink::namespace::Netns;
use nlink::{Ipv4Route, Ipv6Route};

use super::{Kernel, links, pod};
use crate::error::Context;
use crate::{Error, Result};

impl Kernel {
    /// Returns whether the host has an interface of this name.
    pub async fn has_interface(&self, name: &str) -> Result<bool> {
        Ok(links::link(&self.route, name).await?.is_some())
    }

    /// Creates a macvlan interface on `parent`, in one of the modes of ip-link(8).
    pub async fn add_macvlan(&self, name: &str, parent: &str, mode: &str, mac: [u8; 6]) -> Result<()> {
        let mode = match mode {
            "bridge" => MacvlanMode::Bridge,
            "private" => MacvlanMode::Private,
            "vepa" => MacvlanMode::Vepa,
            "passthru" => MacvlanMode::Passthru,
            _ => return Err(Error::Invalid(format!("unknown macvlan mode {mode}"))),
        };
        let link = MacvlanLink::with_parent_index(name, links::index(&self.route, parent).await?);
        self.route.add_link(link.mode(mode).address(mac)).await.context(|| format!("create a macvlan on {parent}"))
    }

    /// Moves an interface of the host into the namespace, and names it `interface` there.
    pub async fn move_interface(&self, name: &str, netns: &Path, interface: &str) -> Result<()> {
        let what = || format!("move {name} into {}", netns.display());
        let namespace = Netns::from_path(netns).context(what)?;
        let index = links::index(&self.route, name).await?;
        self.route.set_link_netns_fd_by_index(index, &namespace).await.context(what)?;

        let route = pod::open(netns)?;
        route.set_link_name_by_index(links::index(&route, name).await?, interface).await.context(what)
    }

    /// Keeps a port of a bridge from exchanging frames with the other isolated ports.
    pub async fn isolate_port(&self, name: &str) -> Result<()> {
        let index = links::index(&self.route, name).await?;
        let isolated = self.route.set_bridge_port_by_index(index, BridgePortConfig::new().isolated(true)).await;
        isolated.context(|| format!("isolate {name}"))
    }

    /// Brings an interface of the namespace up with these addresses, whose networks are on its link.
    pub async fn configure_interface(netns: &Path, interface: &str, addresses: &[IpNet]) -> Result<()> {
        let route = pod::open(netns)?;
        let index = links::index(&route, interface).await?;
        for address in addresses {
            links::add_address(&route, index, *address).await.context(|| format!("set {address} on {interface}"))?;
        }
        route.set_link_up_by_index(index).await.context(|| format!("bring {interface} up"))
    }

    /// Sets the namespace's default route of the gateway's family.
    pub async fn set_default_route(netns: &Path, interface: &str, gateway: IpAddr) -> Result<()> {
        let route = pod::open(netns)?;
        let index = links::index(&route, interface).await?;
        let result = match gateway {
            IpAddr::V4(v4) => {
                route.replace_route(Ipv4Route::new(Ipv4Addr::UNSPECIFIED, 0).gateway(v4).dev_index(index)).await
            }
            IpAddr::V6(v6) => {
                route.replace_route(Ipv6Route::new(Ipv6Addr::UNSPECIFIED, 0).gateway(v6).dev_index(index)).await
            }
        };
        result.context(|| format!("add the default route via {gateway} on {interface}"))
    }
}
