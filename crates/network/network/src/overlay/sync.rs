//! Brings the kernel in line with the plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use coracle_host_net::tunnel_socket::Sources;
use coracle_host_net::{
    HostAccess, HostNet, Kernel, Opening, RouteEntry, RulesetEvent, TunnelKind, TunnelSpec, VxlanPeers,
};
use coracle_nft::{Change, Family, Parts};
use coracle_plan_host::mtu::Mtu;
use ipnet::IpNet;

use super::bgp::withdrawal::Sessions;
use super::heartbeat::Heartbeat;
use super::names::Names;
use super::nodes::{NodeInfo, Published};
use super::plan::{self, Plan};
use super::prober::{Prober, Targets};
use super::reachability::{self, Peer};
use super::status::Links;
use super::{Backend, Config, bgp, devices, firewall, mesh, rules, udp, wireguard};
use crate::pool::Pool;
use crate::{Error, Network};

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
    /// What the tunnels in user space send from.
    sources: Sources,
    /// The addresses that the packets of the kernel's WireGuard were last given.
    translated_to: Vec<IpAddr>,
    forwarder: Option<udp::Forwarder>,
    speaker: Option<bgp::Driver>,
    /// As last saved.
    sessions: Option<Sessions>,
    liveness: mesh::Liveness,
    /// The kind of device that `mesh` uses.
    wireguard_kind: TunnelKind,
    wireguard: Option<wireguard::Device>,
    prober: Prober,
    heartbeat: Heartbeat,
    /// As of the last sync.
    pub(super) links: Links,
    /// As of the last sync.
    pub(super) mtu: Mtu,
}

/// The API objects that a sync reads.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) local: &'a NodeInfo,
    /// Sorted by name.
    pub(super) peers: &'a [&'a NodeInfo],
    /// Present for the backends that use BGP.
    pub(super) bgp: Option<&'a bgp::Settings>,
}

/// The result of a sync.
pub(super) struct Synced {
    /// What the local Node's annotations must say.
    pub(super) published: Published,
    pub(super) problems: BTreeSet<String>,
    /// Why the pods of Ready nodes cannot be reached.
    pub(super) outages: Vec<String>,
}

impl Overlay {
    pub(super) async fn new(config: Config, network: Arc<Network>, kernel: Kernel) -> Overlay {
        let wireguard_kind = match config.backend {
            Backend::Mesh => devices::wireguard_kind(&kernel).await,
            _ => TunnelKind::Wireguard,
        };
        Overlay {
            config,
            names: Names::of(network.config()),
            heartbeat: Heartbeat::start(network.unreachable.clone()),
            network,
            kernel,
            port: None,
            tables: BTreeMap::new(),
            opened: None,
            firewall_problems: Vec::new(),
            translated_to: Vec::new(),
            forwarder: None,
            speaker: None,
            sessions: None,
            liveness: mesh::Liveness::default(),
            wireguard_kind,
            wireguard: None,
            prober: Prober::start(),
            links: Links::default(),
            mtu: Mtu::default(),
            sources: Sources::default(),
        }
    }

    /// Makes the next sync restore what another program may have changed.
    pub(super) fn note_ruleset_event(&mut self, event: &RulesetEvent) {
        self.tables.retain(|family, _| *event != RulesetEvent::Unknown && !event.affects(*family, &self.names.table));
        self.opened = None;
    }

    /// Waits until BGP or the heartbeat has news. Cancel safe.
    pub(super) async fn changed(&mut self) {
        match &mut self.speaker {
            Some(speaker) => tokio::select! {
                () = speaker.changed() => {}
                () = self.heartbeat.changed() => {}
            },
            None => self.heartbeat.changed().await,
        }
    }

    /// Withdraws the load balancers' addresses from BGP. The pods keep running, and their routes stay.
    pub(super) async fn stop(&mut self) {
        if let Some(speaker) = self.speaker.take() {
            speaker.finish(&self.network.pod_cidrs()).await;
        }
    }

    pub(super) async fn sync(&mut self, view: &View<'_>) -> Result<Synced, Error> {
        let backend = self.config.backend;
        let underlay = view.local.primary_addresses();
        let own_addresses = self.kernel.addresses().await?;
        devices::check_underlay(&underlay, &own_addresses)?;
        let addresses: Vec<IpAddr> = underlay.values().copied().collect();
        self.mtu = self.network.set_underlay(backend.underlay(addresses.clone())).await?;
        self.sources.set(addresses.clone());
        if self.port.is_none() {
            self.port = devices::choose_port(&self.kernel, backend, &self.names, view.local.published.port).await?;
        }
        // The filter and the exemption from masquerading must precede the first packet.
        self.sync_tables(view, &addresses).await?;
        let mut plan = self.plan(view).await?;
        self.network.set_peer_cidrs(plan.peer_cidrs.iter().chain(plan.routes.keys()).copied().collect()).await?;
        self.network.set_peer_pod_cidrs(&plan.peer_cidrs);
        self.heartbeat.set_targets(heartbeat_targets(view, &plan));
        self.sync_forwarder(&plan).await?;
        self.sync_wireguard().await?;
        let tunnels = devices::tunnels(&self.config, &self.names, &underlay, self.port, self.wireguard_kind);
        self.sync_tunnels(&tunnels, self.mtu.tunnels, &plan.vxlan).await?;
        self.sync_routes(&mut plan).await?;
        self.sync_firewall(tunnels.keys().cloned().collect(), &plan).await?;
        plan.problems.extend(self.firewall_problems.iter().cloned());
        let mut outages = self.unreachable_nodes(view, &plan);
        outages.extend(backend.check_mtu(&addresses, &self.mtu).err().map(|error| error.to_string()));
        plan.problems.extend(outages.iter().cloned());
        outages.extend(unrouted_nodes(view, &plan));
        plan.problems.extend(plan::shared_addresses(view.peers, &own_addresses));
        let vtep = |kind: &TunnelKind| match *kind {
            TunnelKind::Vxlan { vni, local, mac, .. } => Some((Family::of(local), (vni, mac))),
            _ => None,
        };
        let mut published = Published {
            backend: Some(backend.to_string()),
            addresses: view.local.tunnel_addresses(&self.config),
            vteps: tunnels.values().filter_map(vtep).collect(),
            port: self.port.filter(|port| Some(*port) != backend.default_port()),
            suspected_nodes: self.heartbeat.suspects(),
            ..Published::default()
        };
        self.sync_mesh(view, &plan, &mut published).await?;
        self.links = plan.links;
        Ok(Synced { published, problems: plan.problems, outages })
    }

    async fn plan(&mut self, view: &View<'_>) -> Result<Plan, Error> {
        let pod_cidrs = self.network.pod_cidrs();
        let View { local, peers, .. } = *view;
        let routes = self.kernel.route_table(&self.names.bridge).await?;
        let mut status = bgp::Status::default();
        let mut retained = Vec::new();
        if let Some(mut config) = view.bgp.map(|settings| settings.speaker(local, &pod_cidrs, peers)) {
            config.networks.extend(self.network.advertised.borrow().iter().copied().map(ipnet::IpNet::from));
            retained.extend(routes.peers.iter().filter(|route| config.accepts(&route.net)));
            self.record_sessions(Sessions::of(&config, |peer| view.bgp.is_some_and(|it| it.is_router(peer))));
            status = self.sync_speaker(config, !routes.peers.is_empty()).await?;
        }
        let config = &self.config;
        let names = &self.names;
        let learned = &status.routes;
        let (pod_cidrs, routes, prefers_ipv4) = (&pod_cidrs, &routes, self.mtu.is_ipv6_underlay_too_small);
        let mut plan =
            plan::plan(&plan::Inputs { config, names, local, pod_cidrs, peers, routes, learned, prefers_ipv4 });
        // After a restart, the previous routes carry the traffic until BGP has learned them again.
        for route in retained.into_iter().filter(|_| !status.converged) {
            plan.routes.entry(route.net).or_insert_with(|| route.clone());
        }
        plan.links.bgp_sessions = status.sessions.into_iter().collect();
        plan.problems.extend(status.problems);
        Ok(plan)
    }

    fn record_sessions(&mut self, sessions: Sessions) {
        if self.sessions.as_ref() == Some(&sessions) {
            return;
        }
        match sessions.save(&self.names) {
            Ok(()) => self.sessions = Some(sessions),
            Err(error) => coracle_tasks::warn_limited!(%error, "failed to record the BGP routers for a reset"),
        }
    }

    async fn sync_speaker(&mut self, config: coracle_bgp::Config, restarted: bool) -> Result<bgp::Status, Error> {
        if let Some(speaker) = &mut self.speaker {
            speaker.configure(config);
            return Ok(speaker.status());
        }
        // After a failure, the next sync chooses a port again.
        let Some(port) = self.port.take() else { return Ok(bgp::Status::default()) };
        let speaker = bgp::Driver::start(config, port, restarted).await;
        let speaker =
            speaker.map_err(|error| Error::Overlay(format!("failed to listen on TCP port {port}: {error}")))?;
        self.port = Some(port);
        Ok(self.speaker.insert(speaker).status())
    }

    /// Has the Ready nodes probed, and returns a problem for each that failed.
    fn unreachable_nodes(&self, view: &View<'_>, plan: &Plan) -> Vec<String> {
        let gateway = |node: &NodeInfo| Some((node.name.clone(), routed_gateway(node, plan)?));
        let peers = view.peers.iter().filter(|node| node.ready && node.published.backend.is_some());
        let targets = Targets { gateways: peers.filter_map(|node| gateway(node)).collect(), mtu: self.mtu.pods };
        let openings: Vec<String> = self.config.backend.openings(self.port).iter().map(Opening::to_string).collect();
        let needed =
            if openings.is_empty() { "packets with the pods' addresses".to_owned() } else { openings.join(" and ") };
        let problem = |(node, reason): (String, String)| {
            let has_nat =
                view.local.is_behind_nat || view.peers.iter().any(|peer| peer.name == node && peer.is_behind_nat);
            let remedy = match has_nat && self.config.backend != Backend::Mesh {
                true => "Nodes behind NAT need `coracle init --network mesh`".to_owned(),
                false => format!("The path must pass {needed}"),
            };
            format!("Probing the pod network of node {node} failed: {reason}. {remedy}")
        };
        self.prober.update(targets).into_iter().map(problem).collect()
    }

    async fn sync_wireguard(&mut self) -> Result<(), Error> {
        if self.wireguard_kind != TunnelKind::Tun || self.wireguard.as_ref().is_some_and(wireguard::Device::is_running)
        {
            return Ok(());
        }
        // After a failure, the next sync chooses a port again.
        if let Some(port) = self.port.take() {
            self.wireguard = Some(wireguard::Device::start(&self.names.wireguard(), port, self.sources.clone()).await?);
            self.port = Some(port);
        }
        Ok(())
    }

    async fn sync_mesh(&mut self, view: &View<'_>, plan: &Plan, published: &mut Published) -> Result<(), Error> {
        let (Backend::Mesh, Some(port)) = (self.config.backend, self.port) else { return Ok(()) };
        let state = match &self.wireguard {
            Some(device) => device.set_peers(&plan.wireguard),
            None => self.kernel.set_wireguard(&self.names.wireguard(), port, &plan.wireguard).await?,
        };
        let verdict = self.liveness.update(view.local, view.peers, &state.received_bytes, Instant::now());
        verdict.probes.into_iter().for_each(mesh::probe);
        (published.public_key, published.silent_nodes) = (Some(state.public_key), verdict.silent);
        Ok(())
    }

    /// `own` are the node's addresses.
    async fn sync_tables(&mut self, view: &View<'_>, own: &[IpAddr]) -> Result<(), Error> {
        let backend = self.config.backend;
        let nodes = view.peers.iter().copied().chain([view.local]).flat_map(NodeInfo::sources);
        let routers = view.bgp.into_iter().flat_map(|settings| settings.routers(view.local));
        let sources = nodes.chain(routers).collect();
        let any_host = backend == Backend::Mesh && view.peers.iter().any(|peer| peer.is_behind_nat);

        // The kernel's WireGuard has no setting for its source address.
        let mut endpoints = BTreeSet::new();
        if backend == Backend::Mesh && self.wireguard_kind == TunnelKind::Wireguard {
            for peer in view.peers {
                let port = peer.published.port_for(backend);
                endpoints.extend(peer.published.addresses.values().map(|address| SocketAddr::new(*address, port)));
            }
        }

        let openings = backend.openings(self.port);
        for family in [Family::Ip, Family::Ip6] {
            let mut desired = match openings.is_empty() {
                true => Parts::default(),
                false => rules::table(family, &self.names, &openings, &sources, any_host),
            };
            if let Some(source) = own.iter().find(|address| Family::of(**address) == family)
                && !endpoints.is_empty()
            {
                desired.extend(rules::send_from(*source, &endpoints));
            }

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
        self.forget_translations(own, endpoints).await
    }

    /// A flow keeps the source address that it began with for as long as packets pass.
    async fn forget_translations(&mut self, own: &[IpAddr], endpoints: BTreeSet<SocketAddr>) -> Result<(), Error> {
        if endpoints.is_empty() || self.translated_to == own {
            return Ok(());
        }
        for family in own.iter().copied().map(Family::of) {
            let mut flows = self.kernel.udp_flows(family).await?;
            flows.retain(|flow| endpoints.contains(&flow.destination));
            self.kernel.delete_udp_flows(&flows).await?;
        }
        self.translated_to = own.to_vec();
        Ok(())
    }

    async fn sync_forwarder(&mut self, plan: &Plan) -> Result<(), Error> {
        if self.config.backend != Backend::Udp {
            return Ok(());
        }
        let routes = udp::Routes { local: self.network.pod_cidrs(), remote: plan.endpoints.clone() };
        if let Some(forwarder) = self.forwarder.as_ref().filter(|forwarder| forwarder.is_running()) {
            forwarder.set_routes(routes);
        } else if let Some(port) = self.port.take() {
            // After a failure, the next sync chooses a port again.
            self.forwarder = Some(udp::Forwarder::start(&self.names.tun(), port, self.sources.clone(), routes).await?);
            self.port = Some(port);
        }
        Ok(())
    }

    /// Each device gets the network addresses of the pod CIDRs, which masqueraded packets take as their source.
    async fn sync_tunnels(
        &self,
        tunnels: &BTreeMap<String, TunnelKind>,
        mtu: u32,
        vxlan: &BTreeMap<Family, VxlanPeers>,
    ) -> Result<(), Error> {
        for device in self.names.devices().iter().filter(|device| !tunnels.contains_key(*device)) {
            firewall::remove_device(&self.kernel, device).await?;
        }
        for (name, kind) in tunnels {
            let mut addresses: Vec<IpAddr> = self.network.pod_cidrs().iter().map(IpNet::network).collect();
            addresses.retain(|address| address.is_ipv4() || !matches!(kind, TunnelKind::Ipip { .. }));
            self.kernel.ensure_tunnel(&TunnelSpec { name: name.clone(), kind: *kind, mtu, addresses }).await?;
            // For node ports on 127.0.0.1. The table has the guard that this needs.
            self.kernel.set_sysctl(&format!("net/ipv4/conf/{name}/route_localnet"), "1").await?;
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
            // IPv6 rejects an on-link gateway that an existing route reaches through another device.
            let is_in_the_way = |old: &&RouteEntry| source.is_ipv6() && route.onlink && old.device != route.device;
            if let Some(old) = existing.get(&route.net).filter(is_in_the_way) {
                self.kernel.delete_peer_route(old).await?;
            }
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
        let access = self.network.config().open_to_pods.access();
        let opening = if access == HostAccess::All { Opening::Network } else { Opening::Pods };
        openings.extend(IpNet::aggregate(&plain.collect()).into_iter().map(opening));
        let desired = (devices, openings);
        if self.opened.as_ref() != Some(&desired) {
            let admitted = firewall::open(&self.kernel, &self.names, &desired.0, &desired.1, access).await?;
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

/// A pod gateway of the node to which the plan has a route.
fn routed_gateway(node: &NodeInfo, plan: &Plan) -> Option<IpAddr> {
    let cidr = node.pod_cidrs.iter().find(|cidr| plan.routes.contains_key(cidr))?;
    Some(Pool::new(*cidr)?.gateway())
}

fn heartbeat_targets(view: &View<'_>, plan: &Plan) -> reachability::Targets {
    let agents = view.peers.iter().filter(|node| node.published.backend.is_some());
    let peers = agents.map(|node| Peer {
        name: &node.name,
        gateway: routed_gateway(node, plan),
        suspects: &node.published.suspected_nodes,
    });
    reachability::targets(&view.local.name, &peers.collect::<Vec<_>>())
}

/// Returns a problem for each Ready node that takes part in the network, and cannot even be probed.
fn unrouted_nodes(view: &View<'_>, plan: &Plan) -> Vec<String> {
    // A router may carry the traffic without announcing the routes.
    if view.bgp.is_some_and(|settings| settings.routers(view.local).next().is_some()) {
        return Vec::new();
    }

    let peers = view.peers.iter().filter(|node| node.ready && node.published.backend.is_some());
    let unrouted = peers.filter(|node| !node.pod_cidrs.is_empty() && routed_gateway(node, plan).is_none());
    unrouted.map(|node| format!("The pods of node {} cannot be reached, for lack of a route", node.name)).collect()
}
