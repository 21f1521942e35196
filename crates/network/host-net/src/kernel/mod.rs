//! [`HostNet`] over netlink, in the network namespace of the thread that created it.

mod conntrack;
mod container;
mod destinations;
mod expr;
pub(crate) mod firewall;
mod links;
mod monitor;
pub(crate) mod peer_routes;
mod pod;
mod port_guard;
mod shaping;
mod tables;
mod tunnels;
mod wireguard;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use coracle_nft::{Change, Family, Proto, TableNames};
use coracle_plan_host::Host;
use coracle_plan_host::forwarding::{Chain, Exceptions, Policy};
use coracle_tasks::Task;
use ipnet::IpNet;
use nix::sys::socket::{SockProtocol, setsockopt, sockopt};

use crate::error::Context;
use crate::host::{
    Admitted, BridgeSpec, DeviceRoute, FirewallFinding, Flow, HostNet, PodAttachment, PodInterface, Port, VethSpec,
};
use crate::netlink::{Connection, Nftables, Route, Socket};
use crate::{Error, HostAccess, Opening, PortFinding, Result, RouteEntry, RouteTable, RulesetEvents, TrackedFlow};

/// A transaction is sent as one datagram, so the send buffer must hold all of it.
const TRANSACTION_BYTES_MAX: usize = 256 << 20;

/// The network namespace of the thread that called [`Kernel::new`].
pub struct Kernel {
    route: Route,
    nftables: Nftables,
    conntrack: Connection,
    /// The port ID of `nftables`, which identifies our own transactions in notifications.
    port_id: u32,
    /// Taken by the first subscriber.
    notifications: Mutex<Option<OwnedFd>>,
}

impl Kernel {
    /// Opens the netlink sockets.
    pub fn new() -> Result<Kernel> {
        let route = Route::open().context(|| "open a route netlink socket".to_owned())?;
        let netfilter = || Socket::open(SockProtocol::NetlinkNetFilter);
        let nftables = netfilter().context(|| "open an nftables netlink socket".to_owned())?;
        let conntrack = netfilter().context(|| "open a conntrack netlink socket".to_owned())?;
        let enlarged = if coracle_host::rootless::is_active() {
            // The kernel caps this at `net.core.wmem_max`.
            setsockopt(&nftables, sockopt::SndBuf, &TRANSACTION_BYTES_MAX)
        } else {
            setsockopt(&nftables, sockopt::SndBufForce, &TRANSACTION_BYTES_MAX)
        };
        enlarged.map_err(|errno| Error::Io {
            what: "enlarge the nftables send buffer, which takes CAP_NET_ADMIN on the host: run as its root".to_owned(),
            source: errno.into(),
        })?;
        let port_id = nftables.port_id;
        let notifications = Mutex::new(Some(monitor::open()?));
        Ok(Kernel {
            route,
            nftables: Nftables::new(nftables),
            conntrack: Connection::new(conntrack),
            port_id,
            notifications,
        })
    }

    /// Brings `lo` up inside a namespace.
    pub async fn enable_loopback(netns: &Path) -> Result<()> {
        pod::enable_loopback(&pod::open(netns)?, netns).await
    }

    /// Returns those of the TCP ports that a firewall closes, or may close, to clients outside of `pod_cidrs`.
    /// The clients arrive on the interface of `address`, or on that of a default route.
    #[coracle_tasks::boxed]
    pub async fn port_findings(&self, address: IpAddr, ports: &[u16], pod_cidrs: &[IpNet]) -> Result<Vec<PortFinding>> {
        firewall::port_findings(&self.nftables, &self.route, address, ports, pod_cidrs).await
    }

    /// Reports the firewalls that would block pods, and whether Coracle handles each. Changes nothing.
    pub async fn firewall_findings(&self) -> Result<Vec<FirewallFinding>> {
        firewall::findings(&self.nftables).await
    }

    /// Sends the forwarded traffic of an admitted interface through the chain `DOCKER-USER` first, if the host has it.
    /// Withdrawing the interface undoes that.
    pub async fn apply_docker_user(&self, interface: &str) -> Result<()> {
        firewall::docker_user::add_jumps(&self.nftables, interface).await
    }

    /// Returns whether [`Self::apply_docker_user`] is due again, as after a reload of the firewall.
    pub async fn bypasses_docker_user(&self, interface: &str) -> Result<bool> {
        firewall::docker_user::lacks_jumps(&self.nftables, interface).await
    }

    /// Brings an interface that was admitted with [`HostAccess::Marked`] up to date with the ports that firewalld opens.
    /// Unlike admitting it again, this runs no program.
    pub async fn follow_firewalld(&self, interface: &str) -> Result<()> {
        firewall::sync_guard(&self.nftables, interface).await
    }
}

#[async_trait]
impl HostNet for Kernel {
    async fn ensure_bridge(&self, spec: &BridgeSpec) -> Result<()> {
        links::ensure_bridge(&self.route, spec).await
    }

    async fn delete_link(&self, name: &str) -> Result<bool> {
        self.route.delete_link(name).await.context(|| format!("delete link {name}"))
    }

    async fn add_veth(&self, spec: &VethSpec) -> Result<()> {
        links::add_veth(&self.route, spec).await
    }

    async fn attach(&self, name: &str, bridge: &str) -> Result<bool> {
        if links::link(&self.route, name).await?.is_none_or(|link| link.master.is_some()) {
            return Ok(false);
        }
        links::attach(&self.route, name, bridge).await.map(|()| true)
    }

    async fn bind(&self, attachment: &PodAttachment) -> Result<()> {
        links::bind(&self.route, attachment).await
    }

    async fn unbind(&self, bridge: &str, addresses: &[IpAddr]) -> Result<()> {
        links::unbind(&self.route, bridge, addresses).await
    }

    async fn configure_pod(&self, netns: &Path, interface: &PodInterface) -> Result<()> {
        pod::configure(netns, interface, links::mac(&self.route, &interface.bridge).await?).await
    }

    async fn pin_gateways(&self, netns: &Path, interface: &PodInterface) -> Result<()> {
        pod::pin_gateways(netns, interface, links::mac(&self.route, &interface.bridge).await?).await
    }

    async fn pod_addresses(&self, netns: &Path, interface: &str) -> Result<Option<Vec<IpAddr>>> {
        pod::addresses(netns, interface).await
    }

    async fn limit_rate(&self, netns: Option<&Path>, link: &str, bits_per_second: u64) -> Result<()> {
        match netns {
            Some(netns) => shaping::limit_rate_in(netns, link, bits_per_second).await,
            None => shaping::limit_rate(&self.route, link, bits_per_second).await,
        }
    }

    async fn bridge_ports(&self, bridge: &str) -> Result<Vec<Port>> {
        links::bridge_ports(&self.route, bridge).await
    }

    async fn snapshot(&self) -> Result<Host> {
        crate::snapshot::read(&self.route).await
    }

    async fn set_mtu(&self, name: &str, mtu: u32) -> Result<()> {
        match links::link(&self.route, name).await? {
            Some(link) if link.mtu != mtu => links::set_mtu(&self.route, &link, mtu).await,
            _ => Ok(()),
        }
    }

    async fn raise_veth_mtu(&self, port: &str, netns: &Path, interface: &str, mtu: u32) -> Result<()> {
        let Some(outer) = links::link(&self.route, port).await?.filter(|link| link.mtu < mtu) else { return Ok(()) };
        let inside = pod::open(netns)?;
        match links::link(&inside, interface).await? {
            Some(inner) if inner.mtu == outer.mtu => links::set_mtu(&inside, &inner, mtu).await?,
            // An earlier call was interrupted.
            Some(inner) if inner.mtu == mtu => {}
            _ => return Ok(()),
        }
        links::set_mtu(&self.route, &outer, mtu).await
    }

    async fn addresses(&self) -> Result<Vec<IpAddr>> {
        links::addresses(&self.route).await
    }

    async fn listeners(&self, protocol: Proto) -> Result<Vec<SocketAddr>> {
        crate::listening_sockets(protocol).await
    }

    async fn routes(&self) -> Result<Vec<DeviceRoute>> {
        links::routes(&self.route).await
    }

    async fn replace_route(&self, net: IpNet, device: &str, source: IpAddr) -> Result<()> {
        links::replace_route(&self.route, net, device, source).await
    }

    async fn delete_route(&self, net: IpNet, device: &str) -> Result<()> {
        links::delete_route(&self.route, net, device).await
    }

    async fn route_table(&self, bridge: &str) -> Result<RouteTable> {
        peer_routes::table(&self.route, bridge).await
    }

    async fn delete_peer_route(&self, entry: &RouteEntry) -> Result<()> {
        peer_routes::delete(&self.route, entry).await
    }

    async fn sysctl(&self, key: &str) -> Result<Option<String>> {
        match std::fs::read_to_string(sysctl_path(key)?) {
            Ok(value) => Ok(Some(value.trim().to_owned())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).context(|| format!("read sysctl {key}")),
        }
    }

    async fn set_sysctl(&self, key: &str, value: &str) -> Result<()> {
        std::fs::write(sysctl_path(key)?, value).context(|| format!("set sysctl {key} to {value}"))
    }

    async fn apply(&self, family: Family, table: &str, changes: &[Change]) -> Result<()> {
        tables::apply(&self.nftables, family, table, changes).await
    }

    async fn tables(&self, family: Family) -> Result<Vec<String>> {
        tables::names(&self.nftables, family).await
    }

    async fn table_names(&self, family: Family, table: &str) -> Result<Option<TableNames>> {
        tables::names_in(&self.nftables, family, table)
            .await
            .context(|| format!("list nftables table {family} {table}"))
    }

    fn ruleset_events(&self) -> RulesetEvents {
        let Some(notifications) = self.notifications.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return RulesetEvents::never();
        };
        let (sender, ruleset_events) = RulesetEvents::channel();
        let own = self.port_id;
        Task::finite("nftables monitor", async move {
            if let Err(error) = monitor::watch(notifications, own, sender).await {
                tracing::warn!(error = error.chain(), "stopped watching nftables for changes");
            }
        })
        .spawn();
        ruleset_events
    }

    async fn admit(&self, interface: &str, access: HostAccess) -> Result<Admitted> {
        firewall::admit(&self.nftables, interface, access).await
    }

    async fn withdraw(&self, interface: &str) -> Result<usize> {
        firewall::withdraw(&self.nftables, interface).await
    }

    async fn forward_chain(&self, family: Family) -> Result<Chain> {
        firewall::forward_policy::read(&self.nftables, family).await
    }

    async fn drop_forwarded(&self, family: Family, exceptions: &Exceptions) -> Result<()> {
        firewall::forward_policy::set_drop(&self.nftables, family, exceptions).await
    }

    async fn restore_forward_policy(&self, family: Family, found: Policy) -> Result<()> {
        firewall::forward_policy::restore(&self.nftables, family, found).await
    }

    async fn set_openings(&self, owner: &str, desired: &[Opening], previous: &[Opening]) -> Result<Admitted> {
        firewall::set_openings(&self.nftables, owner, desired, previous).await
    }

    async fn udp_flows(&self, family: Family) -> Result<Vec<Flow>> {
        conntrack::udp_flows(&self.conntrack, family).await
    }

    async fn delete_unanswered_tcp_flows(&self, endpoints: &BTreeSet<IpAddr>) -> Result<usize> {
        conntrack::delete_unanswered_tcp_flows(&self.conntrack, endpoints).await
    }

    async fn delete_flows(&self, family: Family, is_stale: &(dyn Fn(TrackedFlow) -> bool + Sync)) -> Result<usize> {
        conntrack::delete_flows(&self.conntrack, family, is_stale).await
    }

    async fn delete_udp_flows(&self, flows: &[Flow]) -> Result<usize> {
        conntrack::delete_udp_flows(&self.conntrack, flows).await
    }
}

/// `/proc/sys/net` shows the namespace of the thread that opens it, which is that of the runtime's threads.
fn sysctl_path(key: &str) -> Result<String> {
    if key.split('/').any(|part| part.is_empty() || part == "..") {
        return Err(Error::Invalid(format!("not a sysctl: {key}")));
    }
    Ok(format!("/proc/sys/{key}"))
}
