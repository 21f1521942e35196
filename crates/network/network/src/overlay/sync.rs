//! Brings the kernel in line with the plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::Arc;

use coracle_host_net::{HostNet, Kernel, Opening, RouteEntry, RulesetEvent, Tun, TunnelKind, TunnelSpec, VxlanPeers};
use coracle_nft::{Change, Family, Parts};
use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::names::Names;
use super::nodes::{NodeInfo, Published, VNI, vtep_mac};
use super::plan::{self, Plan};
use super::{Backend, Config, firewall, rules, udp};
use crate::{Error, Network};

/// How many consecutive ports are tried, from the backend's default.
const PORTS_MAX: u16 = 16;

/// The overlay of a node that has peers.
pub(super) struct Overlay {
    config: Config,
    names: Names,
    network: Arc<Network>,
    kernel: Kernel,
    /// The port on which this node listens, once chosen.
    port: Option<u16>,
    /// The contents of the kernel's tables; absent where they are unknown.
    tables: BTreeMap<Family, Parts>,
    /// What the firewalls were last opened for; `None` if they need a check.
    opened: Option<(Vec<String>, Vec<Opening>)>,
    firewall_problems: Vec<String>,
    forwarder: Option<Forwarder>,
}

/// The task that forwards the packets of the TUN device.
struct Forwarder {
    routes: watch::Sender<udp::Routes>,
    task: AbortOnDropHandle<()>,
}

/// The result of a sync.
pub(super) struct Synced {
    /// What the local Node's annotations must say.
    pub(super) published: Published,
    pub(super) problems: BTreeSet<String>,
}

impl Overlay {
    pub(super) fn new(config: Config, network: Arc<Network>, kernel: Kernel) -> Overlay {
        Overlay {
            config,
            names: Names::of(network.config()),
            network,
            kernel,
            port: None,
            tables: BTreeMap::new(),
            opened: None,
            firewall_problems: Vec::new(),
            forwarder: None,
        }
    }

    /// Makes the next sync restore what another program may have changed.
    pub(super) fn note_ruleset_event(&mut self, event: &RulesetEvent) {
        self.tables.retain(|family, _| *event != RulesetEvent::Unknown && !event.affects(*family, &self.names.table));
        self.opened = None;
    }

    pub(super) async fn sync(&mut self, local: &NodeInfo, peers: &[&NodeInfo]) -> Result<Synced, Error> {
        let (backend, pod_cidrs) = (self.config.backend, self.network.pod_cidrs());
        let underlay = local.primary_addresses();
        let mtu = self.pod_mtu(&underlay).await?;
        self.choose_port(local).await?;
        let routes = self.kernel.route_table(&self.names.bridge).await?;
        let (config, names) = (&self.config, &self.names);
        let mut plan =
            plan::plan(&plan::Inputs { config, names, local, pod_cidrs: &pod_cidrs, peers, routes: &routes });
        // The filter and the exemption from masquerading must precede the first packet.
        self.sync_tables(&peers.iter().copied().chain([local]).flat_map(NodeInfo::sources).collect()).await?;
        self.network.set_peer_cidrs(plan.peer_cidrs.iter().chain(plan.routes.keys()).copied().collect()).await?;
        self.network.limit_mtu(mtu);
        self.kernel.limit_mtu(&self.names.bridge, mtu).await?;
        if backend == Backend::Udp {
            self.sync_forwarder(udp::Routes { local: pod_cidrs.clone(), remote: plan.endpoints.clone() }).await?;
        }
        let tunnels = self.tunnels(&underlay);
        self.sync_tunnels(&tunnels, mtu, &pod_cidrs, &plan.vxlan).await?;
        self.sync_routes(&mut plan).await?;
        self.sync_firewall(tunnels.iter().map(|(name, _)| name.clone()).collect(), &plan).await?;
        plan.problems.extend(self.firewall_problems.iter().cloned());
        let vtep = |(_, kind): &(String, TunnelKind)| match *kind {
            TunnelKind::Vxlan { vni, local, mac, .. } => Some((Family::of(local), (vni, mac))),
            _ => None,
        };
        let published = Published {
            backend: Some(backend.to_string()),
            addresses: underlay,
            vteps: tunnels.iter().filter_map(vtep).collect(),
            port: self.port.filter(|port| Some(*port) != backend.default_port()),
        };
        Ok(Synced { published, problems: plan.problems })
    }

    /// The largest packet that fits through every underlay interface.
    async fn pod_mtu(&self, underlay: &BTreeMap<Family, IpAddr>) -> Result<u32, Error> {
        let mut mtus = Vec::new();
        for (family, address) in underlay {
            let mtu = self.kernel.mtu_at(*address).await?;
            mtus.extend(mtu.map(|mtu| mtu.saturating_sub(self.config.backend.overhead(*family))));
        }
        mtus.into_iter().min().ok_or_else(|| {
            let addresses: Vec<String> = underlay.values().map(IpAddr::to_string).collect();
            Error::Overlay(format!("no interface has the node's address {}: set --node-ip", addresses.join(" or ")))
        })
    }

    /// Keeps the port of the previous run. Otherwise takes the first free one, since clusters may share the host.
    async fn choose_port(&mut self, local: &NodeInfo) -> Result<(), Error> {
        let (None, Some(default)) = (self.port, self.config.backend.default_port()) else { return Ok(()) };
        for family in [Family::Ip, Family::Ip6] {
            if let Some(TunnelKind::Vxlan { port, .. }) = self.kernel.tunnel(&self.names.vxlan(family)).await?
                && self.config.backend == Backend::Vxlan
            {
                self.port = Some(port);
                return Ok(());
            }
        }
        let is_free = |port: &u16| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, *port)).is_ok();
        let last = default + PORTS_MAX - 1;
        let port = local.published.port.into_iter().chain(default..=last).find(is_free);
        let in_use = || Error::Overlay(format!("ports {default} to {last} are in use: free one for the pod network"));
        self.port = Some(port.ok_or_else(in_use)?);
        Ok(())
    }

    fn tunnels(&self, underlay: &BTreeMap<Family, IpAddr>) -> Vec<(String, TunnelKind)> {
        match (self.config.backend, self.port) {
            (Backend::Vxlan, Some(port)) => {
                let mac = vtep_mac(&self.config.node_name, port);
                let kind = |local| TunnelKind::Vxlan { vni: VNI, port, local, mac };
                underlay.iter().map(|(family, local)| (self.names.vxlan(*family), kind(*local))).collect()
            }
            (Backend::Udp, _) => vec![(self.names.tun(), TunnelKind::Tun)],
            _ => Vec::new(),
        }
    }

    async fn sync_tables(&mut self, sources: &BTreeSet<IpAddr>) -> Result<(), Error> {
        let openings = self.config.backend.openings(self.port);
        for family in [Family::Ip, Family::Ip6] {
            let desired = match openings.is_empty() {
                true => Parts::default(),
                false => rules::table(family, &self.names.bridge, &openings, sources),
            };
            let changes = match self.tables.remove(&family) {
                Some(current) => current.changes_to(&desired),
                None if openings.is_empty() => vec![Change::DeleteTable],
                None => [vec![Change::ReplaceTable], desired.changes_from_empty()].concat(),
            };
            if !changes.is_empty() {
                self.kernel.apply(family, &self.names.table, &changes).await?;
            }
            self.tables.insert(family, desired);
        }
        Ok(())
    }

    async fn sync_forwarder(&mut self, routes: udp::Routes) -> Result<(), Error> {
        if let Some(forwarder) = self.forwarder.as_ref().filter(|forwarder| !forwarder.task.is_finished()) {
            forwarder.routes.send_replace(routes);
            return Ok(());
        }
        let port = self.port.take().unwrap_or(0);
        let socket = udp::Socket::bind(port).await;
        let socket = socket.map_err(|error| Error::Overlay(format!("failed to listen on UDP port {port}: {error}")))?;
        self.port = Some(port);
        let tun = Tun::open(&self.names.tun())?;
        let (routes, receiver) = watch::channel(routes);
        let task = tokio::spawn(async move {
            if let Err(error) = udp::forward(tun, socket, receiver).await {
                tracing::warn!(%error, "the tunnel failed; opening it again");
            }
        });
        self.forwarder = Some(Forwarder { routes, task: AbortOnDropHandle::new(task) });
        Ok(())
    }

    /// Each device gets the network addresses of the pod CIDRs, which masqueraded packets take as their source.
    async fn sync_tunnels(
        &self,
        tunnels: &[(String, TunnelKind)],
        mtu: u32,
        pod_cidrs: &[IpNet],
        vxlan: &BTreeMap<Family, VxlanPeers>,
    ) -> Result<(), Error> {
        for device in self.names.devices().iter().filter(|device| tunnels.iter().all(|(name, _)| name != *device)) {
            firewall::remove_device(&self.kernel, device).await?;
        }
        for (name, kind) in tunnels {
            let addresses = pod_cidrs.iter().map(IpNet::network).collect();
            self.kernel.ensure_tunnel(&TunnelSpec { name: name.clone(), kind: *kind, mtu, addresses }).await?;
            if let TunnelKind::Vxlan { local, .. } = kind {
                let none = VxlanPeers::default();
                self.kernel.set_vxlan_peers(name, vxlan.get(&Family::of(*local)).unwrap_or(&none)).await?;
            }
        }
        Ok(())
    }

    /// A route that the kernel rejects becomes a problem of the plan.
    async fn sync_routes(&self, plan: &mut Plan) -> Result<(), Error> {
        // Read again, because a replaced device has lost its routes.
        let existing = self.kernel.route_table(&self.names.bridge).await?.peers;
        let existing: BTreeMap<IpNet, RouteEntry> = existing.into_iter().map(|route| (route.net, route)).collect();
        let gateways = self.network.gateways();
        for route in plan.routes.values().filter(|route| existing.get(&route.net) != Some(route)) {
            let Some(source) = gateways.iter().find(|source| source.is_ipv4() == route.net.addr().is_ipv4()) else {
                continue;
            };
            match self.kernel.replace_peer_route(route, *source).await {
                Ok(()) => tracing::debug!(%route, "added a route to another node"),
                Err(error) => drop(plan.problems.insert(format!("Failed to {}", error.chain()))),
            }
        }
        for route in existing.values().filter(|route| !plan.routes.contains_key(&route.net)) {
            self.kernel.delete_peer_route(route).await?;
        }
        Ok(())
    }

    async fn sync_firewall(&mut self, devices: Vec<String>, plan: &Plan) -> Result<(), Error> {
        let plain = plan.routes.values().filter(|route| !devices.contains(&route.device)).map(|route| route.net);
        let mut openings = self.config.backend.openings(self.port);
        openings.extend(IpNet::aggregate(&plain.collect()).into_iter().map(Opening::Network));
        let desired = (devices, openings);
        if self.opened.as_ref() != Some(&desired) {
            let admitted = firewall::open(&self.kernel, &self.names, &desired.0, &desired.1).await?;
            if admitted.changes > 0 {
                tracing::info!(changes = admitted.changes, "allowed traffic between nodes in the host's firewall");
            }
            let problem = |finding| format!("Other nodes may be unreachable: {finding}");
            self.firewall_problems = admitted.unhandled.iter().map(problem).collect();
            self.opened = Some(desired);
        }
        Ok(())
    }
}
