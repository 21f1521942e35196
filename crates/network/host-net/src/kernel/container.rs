//! Configures the interfaces of a container outside of pods, which may have several and shares each link with its peers.

use std::fs::File;
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;

use super::{Kernel, links, pod};
use crate::error::Context;
use crate::netlink::route::{IpRoute, NewLink, Setting};
use crate::netlink::wire::Attrs;
use crate::{Error, Result};

impl Kernel {
    /// Returns whether the host has an interface of this name.
    pub async fn has_interface(&self, name: &str) -> Result<bool> {
        Ok(links::link(&self.route, name).await?.is_some())
    }

    /// Creates a macvlan interface on `parent`, in one of the modes of ip-link(8).
    pub async fn add_macvlan(&self, name: &str, parent: &str, mode: &str, mac: [u8; 6]) -> Result<()> {
        const IFLA_MACVLAN_MODE: u16 = 1;
        // Source: `enum macvlan_mode`.
        let mode: u32 = match mode {
            "private" => 1,
            "vepa" => 2,
            "bridge" => 4,
            "passthru" => 8,
            _ => return Err(Error::Invalid(format!("unknown macvlan mode {mode}"))),
        };
        let link = NewLink("macvlan", Attrs::new().bytes(IFLA_MACVLAN_MODE, &mode.to_ne_bytes()));
        let settings =
            [Setting::Name(name), Setting::Mac(mac), Setting::Parent(links::index(&self.route, parent).await?)];
        self.route.add_link(link, &settings).await.context(|| format!("create a macvlan on {parent}"))
    }

    /// Moves an interface of the host into the namespace, and names it `interface` there.
    pub async fn move_interface(&self, name: &str, netns: &Path, interface: &str) -> Result<()> {
        let what = || format!("move {name} into {}", netns.display());
        let namespace = File::open(netns).context(what)?;
        let index = links::index(&self.route, name).await?;
        self.route.set_link(index, Setting::Namespace(&namespace)).await.context(what)?;

        let route = pod::open(netns)?;
        route.set_link(links::index(&route, name).await?, Setting::Name(interface)).await.context(what)
    }

    /// Keeps a port of a bridge from exchanging frames with the other isolated ports.
    pub async fn isolate_port(&self, name: &str) -> Result<()> {
        let index = links::index(&self.route, name).await?;
        let isolated = self.route.set_link(index, Setting::Isolated).await;
        isolated.context(|| format!("isolate {name}"))
    }

    /// Brings an interface of the namespace up with these addresses, whose networks are on its link.
    pub async fn configure_interface(netns: &Path, interface: &str, addresses: &[IpNet]) -> Result<()> {
        let route = pod::open(netns)?;
        let index = links::index(&route, interface).await?;
        for address in addresses {
            route.replace_address(index, *address).await.context(|| format!("set {address} on {interface}"))?;
        }
        route.set_link(index, Setting::Up).await.context(|| format!("bring {interface} up"))
    }

    /// Sets the namespace's default route of the gateway's family.
    pub async fn set_default_route(netns: &Path, interface: &str, gateway: IpAddr) -> Result<()> {
        let route = pod::open(netns)?;
        let index = links::index(&route, interface).await?;
        let result = route.replace_route(IpRoute::default_via(gateway, index)).await;
        result.context(|| format!("add the default route via {gateway} on {interface}"))
    }
}
