//! The pod network: gives sandboxes their interface, addresses, routes and host ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use coracle_cri::{NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus};
use coracle_host_net::{
    Admitted, BridgeSpec, FirewallFinding, Flow, HostNet, Listener, PodAttachment, PodInterface, RulesetEvent,
    RulesetEvents, VethSpec,
};
use coracle_nft::{Change, Family, Parts, Proto};
use coracle_tasks::{Task, warn_limited};
use ipnet::IpNet;

use crate::bandwidth::Bandwidth;
use crate::conntrack::CLOSE_WAIT;
use crate::host_ports::{host_ports, is_addressed_to, is_received_by, is_translated_to};
use crate::journal::Journal;
use crate::names::{VETH_PREFIX, pod_mac, veth_name};
use crate::overlay::names::Names;
use crate::pool::Pool;
use crate::rules::{self, HostPort};
use crate::{Config, Error, forwarding};

mod closed;
mod flows;
mod guard;
mod mtu;
mod peers;

/// The name of a pod's interface.
pub(crate) const POD_INTERFACE: &str = "eth0";
/// Interval of the periodic check of the rules, in addition to the kernel's notifications.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// Interval of the check of the bridge's routes and of the host's listeners.
const BRIDGE_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The pod network of a node. It repairs the host's state in the background until it is dropped.
pub struct Network {
    config: Config,
    /// The lock serializes changes of the MTU, and keeps a pod from being attached with an outdated one.
    mtu: tokio::sync::RwLock<mtu::State>,
    host: Arc<dyn HostNet>,
    state: Mutex<State>,
    /// The current contents of the kernel's tables. The lock serializes transactions, so that each diff has the right
    /// base.
    tables: tokio::sync::Mutex<BTreeMap<Family, Parts>>,
    /// Read while a pod's link is made or deleted. It is off the bridge for a moment then, which needs no repair.
    links: tokio::sync::RwLock<()>,
    /// Whether background repair has been stopped. Held during a repair.
    stopped: tokio::sync::Mutex<bool>,
    /// See [`Network::advertise`].
    pub(crate) advertised: tokio::sync::watch::Sender<std::collections::BTreeSet<IpAddr>>,
    /// See [`Network::peer_pod_cidrs`].
    pub(crate) peer_pod_cidrs: tokio::sync::watch::Sender<BTreeSet<IpNet>>,
    /// See [`Network::unreachable_nodes`].
    pub(crate) unreachable: tokio::sync::watch::Sender<BTreeSet<String>>,
    access: tokio::sync::Mutex<guard::AccessTables>,
    conflicts: tokio::sync::Mutex<guard::Conflicts>,
}

#[derive(Default)]
struct State {
    pools: Vec<Pool>,
    /// By sandbox.
    sandboxes: BTreeMap<String, Sandbox>,
    /// Service CIDRs added to the configured ones by ServiceCIDR objects.
    extra_service_cidrs: Vec<IpNet>,
    /// The networks behind other nodes, aggregated.
    peer_cidrs: Vec<IpNet>,
    /// The sockets of the host that a host port would take if it were not kept from them.
    spared_sockets: BTreeSet<Listener>,
    /// See [`Network::is_host_guarded`].
    is_host_guarded: bool,
    links: closed::Links,
    /// Already logged.
    unhandled_firewalls: Vec<FirewallFinding>,
}

#[derive(Debug, Clone, Default)]
struct Sandbox {
    /// `namespace/name`.
    pod: String,
    netns: PathBuf,
    ips: Vec<IpAddr>,
    host_ports: Vec<HostPort>,
    /// Creation order: greater than that of every older sandbox.
    number: u64,
}

impl State {
    fn add(&mut self, request: &PodNetworkRequest, ips: Vec<IpAddr>, host_ports: Vec<HostPort>) {
        let number = self.sandboxes.values().map(|sandbox| sandbox.number + 1).max().unwrap_or(0);
        let pod = format!("{}/{}", request.pod_namespace, request.pod_name);
        let netns = PathBuf::from(&request.netns_path);
        self.sandboxes.insert(request.sandbox_id.clone(), Sandbox { pod, netns, ips, host_ports, number });
    }
}

impl Network {
    /// Prepares the host: forwarding, the bridge, the firewall and the routes to Services. An existing table is kept,
    /// so that the host ports of running pods keep working until `reconcile` lists them.
    #[coracle_tasks::boxed]
    pub async fn start(config: Config, host: Arc<dyn HostNet>) -> Result<Arc<Network>, Error> {
        let pools = pools(&config.pod_cidrs)?;
        // Running pods must keep their source addresses until the overlay has listed the Nodes.
        let peer_routes = host.route_table(&config.bridge).await?.peers;
        let peer_cidrs = peers::exemptions(&config, peer_routes.iter().map(|route| route.net).collect());
        let state = Mutex::new(State { pools, peer_cidrs, ..State::default() });
        let network = Network {
            config,
            mtu: tokio::sync::RwLock::default(),
            host,
            state,
            tables: tokio::sync::Mutex::default(),
            links: tokio::sync::RwLock::default(),
            stopped: tokio::sync::Mutex::default(),
            advertised: tokio::sync::watch::Sender::default(),
            peer_pod_cidrs: tokio::sync::watch::Sender::new(peer_routes.iter().map(|route| route.net).collect()),
            unreachable: tokio::sync::watch::Sender::default(),
            access: tokio::sync::Mutex::default(),
            conflicts: tokio::sync::Mutex::default(),
        };
        network.prepare_host().await?;
        network.follow_links().await?;
        if !network.families().is_empty() {
            network.repair_forward_policy().await?;
            network.admit().await?;
        }
        for family in network.families() {
            if !network.host.has_table(family, &network.config.table).await? {
                network.replace_table(family).await?;
            }
        }
        let network = Arc::new(network);
        Task::finite("network repair", repair_loop(Arc::downgrade(&network), network.host.ruleset_events())).spawn();
        Ok(network)
    }

    /// Stops repairing the host's state, which is about to be removed.
    pub async fn stop_repairing(&self) {
        *self.stopped.lock().await = true;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn families(&self) -> Vec<Family> {
        self.state().pools.iter().map(|pool| Family::of(pool.gateway())).collect()
    }

    /// The bridge's addresses: the pods' gateways, on which the host can also serve them.
    pub fn gateways(&self) -> Vec<IpAddr> {
        self.state().pools.iter().map(Pool::gateway).collect()
    }

    /// Whether a firewall drops packets to the host by default.
    pub fn is_host_guarded(&self) -> bool {
        self.state().is_host_guarded
    }

    async fn prepare_host(&self) -> Result<(), Error> {
        let pools = self.state().pools.clone();
        if pools.is_empty() {
            return Ok(());
        }
        self.check_route_conflicts(&pools).await?;
        let addresses =
            pools.iter().filter_map(|pool| IpNet::new(pool.gateway(), pool.cidr().prefix_len()).ok()).collect();
        let bridge = &self.config.bridge;
        let mtu = self.mtu_for_new_link().await?;
        self.host.ensure_bridge(&BridgeSpec { name: bridge.clone(), addresses, mtu: *mtu }).await?;
        drop(mtu);
        self.set_sysctls(&pools).await?;
        self.route_services(&self.config.service_cidrs).await?;
        let extra = self.state().extra_service_cidrs.clone();
        self.route_services(&extra).await
    }

    async fn route_services(&self, cidrs: &[IpNet]) -> Result<(), Error> {
        for gateway in self.gateways() {
            for net in cidrs.iter().filter(|net| net.addr().is_ipv4() == gateway.is_ipv4()) {
                self.host.replace_route(*net, &self.config.bridge, gateway).await?;
            }
        }
        Ok(())
    }

    /// Sets the additional service CIDRs and routes them to the bridge. One that overlaps another route of the host is
    /// skipped.
    pub async fn set_service_cidrs(&self, cidrs: &[IpNet]) -> Result<(), Error> {
        let routes = self.host.routes().await?;
        let mut extra = Vec::new();
        for cidr in cidrs.iter().map(IpNet::trunc) {
            if self.config.service_cidrs.iter().any(|known| known.trunc() == cidr) {
                continue;
            }
            match routes.iter().find(|route| route.device != self.config.bridge && cidr.contains(&route.net)) {
                Some(conflict) => {
                    tracing::warn!(%cidr, conflict = %conflict.net, device = conflict.device, "service CIDR overlaps a route of the host; only pods can reach its Services");
                }
                None => extra.push(cidr),
            }
        }
        let before = std::mem::replace(&mut self.state().extra_service_cidrs, extra.clone());
        for removed in before.iter().filter(|cidr| !extra.contains(cidr)) {
            self.host.delete_route(*removed, &self.config.bridge).await?;
        }
        self.update_closed_chains().await?;
        extra.retain(|cidr| !before.contains(cidr));
        self.route_services(&extra).await
    }

    /// Fails if another device has a route into our CIDRs. A wider route that contains them is harmless.
    async fn check_route_conflicts(&self, pools: &[Pool]) -> Result<(), Error> {
        let pods = pools.iter().map(|pool| ("pod CIDR", pool.cidr()));
        let services = self.config.service_cidrs.iter().map(|net| ("service CIDR", net.trunc()));
        let ours: Vec<(&str, IpNet)> = pods.chain(services).collect();
        let tunnels = Names::of(&self.config).devices();
        for route in self.host.routes().await? {
            if route.device == self.config.bridge || tunnels.contains(&route.device) {
                continue;
            }
            // A narrower route keeps its traffic, as that of a VPN which has come since the first start.
            let is_in_the_way =
                |cidr: &IpNet| *cidr == route.net || (!self.config.has_run && cidr.contains(&route.net));
            if let Some((what, cidr)) = ours.iter().find(|(_, cidr)| is_in_the_way(cidr)) {
                return Err(Error::CidrInUse { what, cidr: *cidr, conflict: route.net, device: route.device });
            }
        }
        Ok(())
    }

    /// A bridge loses its routes when it is set down, and its ports too when it is deleted. Neither comes back by
    /// itself.
    async fn repair_bridge(&self) -> Result<(), Error> {
        self.repair_forwarding().await?;
        let pools: Vec<IpNet> = self.state().pools.iter().map(Pool::cidr).collect();
        // A bridge without ports shows no IPv6 routes, so only IPv4 is checked. Both families are restored together.
        let mut desired = pools.iter().chain(&self.config.service_cidrs).filter(|net| net.addr().is_ipv4());
        if !pools.iter().any(|net| net.addr().is_ipv4()) {
            // An IPv6-only network is therefore restored unconditionally.
            if !pools.is_empty() {
                self.prepare_host().await?;
                self.reattach_ports().await?;
            }
            return Ok(());
        }
        let routes = self.host.routes().await?;
        let is_routed =
            |net: &IpNet| routes.iter().any(|route| route.device == self.config.bridge && route.net == net.trunc());
        if desired.all(is_routed) {
            return Ok(());
        }
        tracing::warn!(bridge = self.config.bridge, "the bridge's routes were removed; restoring them");
        self.prepare_host().await?;
        // The kernel adds the route of an address only when the address is new or its link comes up.
        let routes = self.host.routes().await?;
        let is_lost = |net: &IpNet| net.addr().is_ipv4() && routes.iter().all(|route| route.net != net.trunc());
        self.route_services(&Vec::from_iter(pools.iter().copied().filter(is_lost))).await?;
        self.reattach_ports().await?;
        // Setting a bridge down flushes its neighbor entries.
        for (sandbox, ips) in self.addresses() {
            self.bind(&sandbox, &ips).await;
        }
        Ok(())
    }

    /// Some programs reset the host's sysctls; without forwarding, pods reach no Service.
    async fn repair_forwarding(&self) -> Result<(), Error> {
        let pools = self.state().pools.clone();
        for pool in &pools {
            let key = forwarding::sysctl(Family::of(pool.gateway()));
            if self.host.sysctl(key).await?.is_some_and(|value| value != "1") {
                tracing::warn!(key, "IP forwarding was disabled; enabling it again");
                return self.set_sysctls(&pools).await;
            }
        }
        Ok(())
    }

    async fn reattach_ports(&self) -> Result<(), Error> {
        let bridge = &self.config.bridge;
        let existing: BTreeSet<String> =
            self.host.bridge_ports(bridge).await?.into_iter().map(|port| port.name).collect();
        for (sandbox, ips) in self.addresses() {
            let port = veth_name(&sandbox);
            if existing.contains(&port) {
                continue;
            }
            let _unchanging = self.links.write().await;
            // A sandbox that is being set up has no link yet.
            if self.host.attach(&port, bridge).await? {
                self.bind(&sandbox, &ips).await;
                tracing::warn!(port, bridge, "reattached a pod to the bridge");
            }
        }
        Ok(())
    }

    /// The addresses of each sandbox.
    fn addresses(&self) -> Vec<(String, Vec<IpAddr>)> {
        self.state().sandboxes.iter().map(|(id, sandbox)| (id.clone(), sandbox.ips.clone())).collect()
    }

    /// A failure is only logged: the entries protect against spoofing, and traffic works without them.
    async fn bind(&self, sandbox_id: &str, ips: &[IpAddr]) {
        let bridge = self.config.bridge.clone();
        let port = veth_name(sandbox_id);
        let attachment = PodAttachment { bridge, port, mac: pod_mac(ips), addresses: ips.to_vec() };
        if let Err(error) = self.host.bind(&attachment).await {
            tracing::warn!(error = error.chain(), "failed to add static neighbor entries for a pod");
        }
    }

    async fn admit(&self) -> Result<(), Error> {
        let admitted = self.host.admit(&self.config.bridge, self.config.open_to_pods.access()).await?;
        self.sync_access_tables(Some(&admitted)).await?;
        self.state().is_host_guarded = admitted.guards_host;
        let Admitted { changes, unhandled, .. } = admitted;
        if changes > 0 {
            tracing::info!(changes, bridge = self.config.bridge, "allowed pod traffic in the host's firewall");
        }
        let reported = std::mem::replace(&mut self.state().unhandled_firewalls, unhandled.clone());
        for finding in unhandled.iter().filter(|finding| !reported.contains(finding)) {
            tracing::warn!("pods may have no network: {finding}");
        }
        Ok(())
    }

    /// Restores what other programs removed: firewalls flush all tables when they restart.
    async fn repair(&self, ruleset_event: &RulesetEvent) -> Result<(), Error> {
        if self.state().pools.is_empty() {
            return Ok(());
        }
        if matches!(ruleset_event, RulesetEvent::Unknown) {
            self.reattach_ports().await?;
            self.update_mtu().await?;
            if self.families().contains(&Family::Ip6) {
                let mut journal = Journal::open(self.config.state_dir.as_deref()).await?;
                forwarding::keep_own_sources(&*self.host, &mut journal).await?;
            }
        }
        for family in self.families() {
            let ours = self.tables.lock().await.contains_key(&family);
            let table = &self.config.table;
            if ours && (ruleset_event.affects(family, table) || !self.host.has_table(family, table).await?) {
                tracing::warn!(table, "the pod network's rules were changed by another program; rebuilding them");
                self.replace_table(family).await?;
                self.delete_untranslated_flows(family).await;
            }
        }
        self.repair_forward_policy().await?;
        self.follow_links().await?;
        self.forget_access_tables(ruleset_event).await;
        // Last, as it may run a slow program.
        self.admit().await
    }

    async fn set_sysctls(&self, pools: &[Pool]) -> Result<(), Error> {
        let families: Vec<Family> = pools.iter().map(|pool| Family::of(pool.gateway())).collect();
        let Config { bridge, state_dir, drops_forwarded, .. } = &self.config;
        forwarding::enable_forwarding(&*self.host, bridge, &families, state_dir.as_deref(), *drops_forwarded).await
    }

    fn desired_table(&self, family: Family) -> Parts {
        let state = self.state();
        let Some(pool) = state.pools.iter().find(|pool| Family::of(pool.gateway()) == family) else {
            return Parts::default();
        };
        let mut sandboxes: Vec<&Sandbox> = state.sandboxes.values().collect();
        sandboxes.sort_by_key(|sandbox| std::cmp::Reverse(sandbox.number));
        let host_ports: Vec<HostPort> = sandboxes.into_iter().flat_map(|sandbox| sandbox.host_ports.clone()).collect();
        let mut parts = rules::table(&rules::Inputs {
            bridge: &self.config.bridge,
            pod_cidr: pool.cidr(),
            non_masquerade_cidrs: &[&self.config.non_masquerade_cidrs[..], &state.peer_cidrs].concat(),
            host_sockets: &Vec::from_iter(self.config.host_sockets.iter().chain(&state.spared_sockets).copied()),
            host_ports: &host_ports,
        });
        self.add_forwarded_chains(&state, family, &mut parts);
        parts
    }

    async fn replace_table(&self, family: Family) -> Result<(), Error> {
        let mut tables = self.tables.lock().await;
        let desired = self.desired_table(family);
        let mut changes = vec![Change::ReplaceTable];
        changes.extend(desired.changes_from_empty());
        self.host.apply(family, &self.config.table, &changes).await?;
        tables.insert(family, desired);
        let mut journal = Journal::open(self.config.state_dir.as_deref()).await?;
        // While the table was missing, the reset of another cluster may have restored the sysctls.
        forwarding::enable_on_host(&*self.host, &[family], &mut journal, self.config.drops_forwarded).await?;
        // The table has loaded conntrack, and with it this setting. A container may not be allowed to change it.
        if let Err(error) = journal.replace_default(&*self.host, &CLOSE_WAIT).await {
            tracing::info!(%error, "failed to raise the conntrack timeout of half-closed connections");
        }
        Ok(())
    }

    /// Applies the difference between the current and the desired tables.
    async fn update_tables(&self) -> Result<(), Error> {
        for family in self.families() {
            let mut tables = self.tables.lock().await;
            let Some(current) = tables.get(&family) else {
                drop(tables);
                self.replace_table(family).await?;
                continue;
            };
            let desired = self.desired_table(family);
            let changes = current.changes_to(&desired);
            if !changes.is_empty() {
                self.host.apply(family, &self.config.table, &changes).await?;
                tables.insert(family, desired);
            }
        }
        Ok(())
    }

    /// Returns the sandbox's addresses, allocating them if it has none.
    fn allocate(&self, request: &PodNetworkRequest) -> Result<Vec<IpAddr>, Error> {
        let mut state = self.state();
        let id = &request.sandbox_id;
        if let Some(known) = state.sandboxes.get(id) {
            return Ok(known.ips.clone());
        }
        if state.pools.is_empty() {
            return Err(Error::NoPodCidr);
        }
        let before: Vec<IpAddr> = request.ips.iter().filter_map(|ip| ip.parse().ok()).collect();
        let mut ips = Vec::new();
        for pool in &mut state.pools {
            let kept = before.iter().find(|ip| pool.reserve(**ip, id)).copied();
            match kept.or_else(|| pool.allocate(id)) {
                Some(ip) => ips.push(ip),
                None => {
                    let cidr = pool.cidr();
                    state.pools.iter_mut().for_each(|pool| pool.release(id));
                    return Err(Error::Exhausted(cidr));
                }
            }
        }
        let host_ports = match host_ports(request, &ips) {
            Ok(host_ports) => host_ports,
            Err(error) => {
                state.pools.iter_mut().for_each(|pool| pool.release(id));
                return Err(error);
            }
        };
        state.add(request, ips.clone(), host_ports);
        Ok(ips)
    }

    /// Frees the sandbox's addresses and returns its host ports.
    fn release(&self, sandbox_id: &str) -> Vec<HostPort> {
        let mut state = self.state();
        state.pools.iter_mut().for_each(|pool| pool.release(sandbox_id));
        state.sandboxes.remove(sandbox_id).map(|sandbox| sandbox.host_ports).unwrap_or_default()
    }

    fn ips_of(&self, sandbox_id: &str) -> Vec<IpAddr> {
        self.state().sandboxes.get(sandbox_id).map(|sandbox| sandbox.ips.clone()).unwrap_or_default()
    }

    fn host_ports_of(&self, sandbox_id: &str) -> Vec<HostPort> {
        self.state().sandboxes.get(sandbox_id).map(|sandbox| sandbox.host_ports.clone()).unwrap_or_default()
    }

    /// Deletes stale conntrack entries: an active UDP flow keeps its translation, even to a deleted pod, or its lack of
    /// one.
    async fn delete_stale_flows(&self, changed: &[HostPort]) -> Result<(), Error> {
        let udp: Vec<&HostPort> = changed.iter().filter(|port| port.protocol == Proto::Udp).collect();
        if udp.is_empty() {
            return Ok(());
        }
        let own = self.host.addresses().await?;
        let current: Vec<HostPort> =
            self.state().sandboxes.values().flat_map(|sandbox| sandbox.host_ports.clone()).collect();
        let spared = self.state().spared_sockets.clone();
        for family in self.families() {
            let is_stale = |flow: &Flow| {
                if spared.iter().any(|socket| is_received_by(socket, flow, &own)) {
                    return flow.translated != flow.destination;
                }
                let affected = udp.iter().any(|port| is_addressed_to(port, flow, &own));
                affected
                    && !current.iter().any(|port| is_addressed_to(port, flow, &own) && is_translated_to(port, flow))
            };
            let stale: Vec<Flow> = self.host.udp_flows(family).await?.into_iter().filter(is_stale).collect();
            if !stale.is_empty() {
                self.host.delete_udp_flows(&stale).await?;
            }
        }
        Ok(())
    }

    async fn connect(&self, request: &PodNetworkRequest, ips: &[IpAddr]) -> Result<(), Error> {
        let netns = Path::new(&request.netns_path);
        let bandwidth = Bandwidth::of(&request.annotations)?;
        let existing = self.host.pod_addresses(netns, POD_INTERFACE).await?;
        let connected = existing.is_some_and(|existing| ips.iter().all(|ip| existing.contains(ip)));
        if !connected {
            let mtu = self.mtu_for_new_link().await?;
            let veth = VethSpec {
                name: veth_name(&request.sandbox_id),
                bridge: self.config.bridge.clone(),
                mtu: *mtu,
                netns: PathBuf::from(netns),
                peer_name: POD_INTERFACE.to_owned(),
                peer_mac: pod_mac(ips),
            };
            let _changing = self.links.read().await;
            self.host.add_veth(&veth).await?;
        }
        self.bind(&request.sandbox_id, ips).await;
        self.host.configure_pod(netns, &self.interface(ips)).await?;
        // Each end of the veth limits what it sends.
        if let Some(rate) = bandwidth.ingress {
            self.host.limit_rate(None, &veth_name(&request.sandbox_id), rate).await?;
        }
        if let Some(rate) = bandwidth.egress {
            self.host.limit_rate(Some(netns), POD_INTERFACE, rate).await?;
        }
        let host_ports = self.host_ports_of(&request.sandbox_id);
        if !host_ports.is_empty() {
            self.find_conflicts().await?;
            self.update_tables().await?;
            self.delete_stale_flows(&host_ports).await?;
        }
        Ok(())
    }

    fn interface(&self, ips: &[IpAddr]) -> PodInterface {
        PodInterface {
            name: POD_INTERFACE.to_owned(),
            bridge: self.config.bridge.clone(),
            addresses: ips.to_vec(),
            gateways: self.gateways(),
        }
    }

    async fn disconnect(&self, sandbox_id: &str) -> Result<(), Error> {
        let changing = self.links.read().await;
        self.host.delete_link(&veth_name(sandbox_id)).await?;
        drop(changing);
        let ips = self.ips_of(sandbox_id);
        self.host.unbind(&self.config.bridge, &ips).await?;
        self.delete_flows_of(&ips).await;
        // The address may be reused only after its link and its flows are gone.
        let host_ports = self.release(sandbox_id);
        if !host_ports.is_empty() {
            self.update_tables().await?;
            self.delete_stale_flows(&host_ports).await?;
        }
        Ok(())
    }

    async fn adopt(&self, live: &[PodNetworkRequest]) -> Result<(), Error> {
        self.restore_allocations(live)?;
        let names: BTreeSet<String> = live.iter().map(|request| veth_name(&request.sandbox_id)).collect();
        let existing = self.host.bridge_ports(&self.config.bridge).await?;
        for port in existing.iter().filter(|port| port.name.starts_with(VETH_PREFIX) && !names.contains(&port.name)) {
            self.host.delete_link(&port.name).await?;
        }
        let existing: BTreeSet<&str> = existing.iter().map(|port| port.name.as_str()).collect();
        // Sandboxes without a link did not survive a reboot.
        for request in live.iter().filter(|request| existing.contains(veth_name(&request.sandbox_id).as_str())) {
            let ips = self.ips_of(&request.sandbox_id);
            if !ips.is_empty() {
                self.bind(&request.sandbox_id, &ips).await;
                self.pin_gateways(request, &ips).await;
            }
        }
        self.find_conflicts().await?;
        for family in self.families() {
            self.replace_table(family).await?;
            self.delete_flows_from_before_start(family).await;
        }
        self.apply_mtu_again().await
    }

    /// Needed for pods that an older release set up, and after a change of the bridge's address.
    async fn pin_gateways(&self, request: &PodNetworkRequest, ips: &[IpAddr]) {
        let result = self.host.pin_gateways(Path::new(&request.netns_path), &self.interface(ips)).await;
        if let Err(error) = result {
            let pod = &request.pod_name;
            let namespace = &request.pod_namespace;
            tracing::warn!(
                object = pod,
                namespace,
                error = error.chain(),
                "failed to add static neighbor entries for the pod's gateways"
            );
        }
    }

    pub(crate) fn restore_allocations(&self, live: &[PodNetworkRequest]) -> Result<(), Error> {
        let mut state = self.state();
        let fresh: Vec<Option<Pool>> = state.pools.iter().map(|pool| Pool::new(pool.cidr())).collect();
        state.pools = fresh.into_iter().flatten().collect();
        state.sandboxes.clear();
        for request in live {
            let mut ips: Vec<IpAddr> = request.ips.iter().filter_map(|ip| ip.parse().ok()).collect();
            ips.retain(|ip| state.pools.iter_mut().any(|pool| pool.reserve(*ip, &request.sandbox_id)));
            if ips.is_empty() {
                // The sandbox was never set up, or belongs to another pod CIDR.
                continue;
            }
            let host_ports = host_ports(request, &ips)?;
            state.add(request, ips, host_ports);
        }
        Ok(())
    }

    async fn change_pod_cidrs(&self, text: &str) -> Result<(), Error> {
        let mut cidrs = Vec::new();
        for cidr in text.split(',').map(str::trim).filter(|cidr| !cidr.is_empty()) {
            let parsed = cidr.parse::<IpNet>();
            cidrs.push(parsed.map_err(|error| invalid_cidr(cidr, error))?.trunc());
        }
        let new = pools(&cidrs)?;
        {
            let mut state = self.state();
            let old: Vec<IpNet> = state.pools.iter().map(Pool::cidr).collect();
            if old == cidrs {
                return Ok(());
            }
            let pods = state.pools.iter().map(Pool::len).max().unwrap_or(0);
            if pods > 0 {
                let old = old.iter().map(IpNet::to_string).collect::<Vec<_>>().join(",");
                return Err(Error::PodCidrInUse { old, new: text.to_owned(), pods });
            }
            state.pools = new;
        }
        self.prepare_host().await?;
        self.admit().await?;
        for family in self.families() {
            self.replace_table(family).await?;
        }
        Ok(())
    }
}

/// Repairs the host's state until the network is dropped.
async fn repair_loop(network: Weak<Network>, mut ruleset_events: RulesetEvents) {
    let mut ticks = tokio::time::interval(REPAIR_INTERVAL);
    ticks.tick().await;
    let mut links = tokio::time::interval(BRIDGE_CHECK_INTERVAL);
    links.tick().await;
    loop {
        let ruleset_event = tokio::select! {
            _ = ticks.tick() => Some(RulesetEvent::Unknown),
            ruleset_event = ruleset_events.next() => Some(ruleset_event),
            _ = links.tick() => None,
        };
        let Some(network) = network.upgrade() else { return };
        let stopped = network.stopped.lock().await;
        if *stopped {
            return;
        }
        let Some(ruleset_event) = ruleset_event else {
            if let Err(error) = network.repair_bridge().await {
                warn_limited!(%error, "failed to repair the bridge");
            }
            if let Err(error) = network.follow_links().await {
                warn_limited!(%error, "failed to let the host's other bridges reach the pods");
            }
            if let Err(error) = network.follow_listeners().await {
                warn_limited!(%error, "failed to check the host ports against the host's listeners");
            }
            continue;
        };
        if let Err(error) = network.repair(&ruleset_event).await {
            warn_limited!(%error, "failed to repair the pod network's rules");
        }
    }
}

fn invalid_cidr(cidr: &str, reason: impl ToString) -> Error {
    Error::InvalidPodCidr { cidr: cidr.to_owned(), reason: reason.to_string() }
}

fn pools(cidrs: &[IpNet]) -> Result<Vec<Pool>, Error> {
    let mut pools: Vec<Pool> = Vec::new();
    for cidr in cidrs {
        let pool =
            Pool::new(*cidr).ok_or_else(|| invalid_cidr(&cidr.to_string(), "too small for a gateway and a pod"))?;
        if pools.iter().any(|other| other.gateway().is_ipv4() == pool.gateway().is_ipv4()) {
            return Err(invalid_cidr(&cidr.to_string(), "only one CIDR per address family is allowed"));
        }
        pools.push(pool);
    }
    Ok(pools)
}

#[async_trait]
impl PodNetwork for Network {
    async fn ready(&self) -> Result<(), NotReady> {
        if self.state().pools.is_empty() { Err(NotReady(Error::NoPodCidr.to_string())) } else { Ok(()) }
    }

    async fn setup(&self, request: &PodNetworkRequest) -> coracle_cri::Result<PodNetworkStatus> {
        let ips = self.allocate(request)?;
        if let Err(error) = self.connect(request, &ips).await {
            if let Err(undo) = self.disconnect(&request.sandbox_id).await {
                tracing::warn!(object = request.sandbox_id, error = %undo, "failed to clean up after a failed pod network setup");
            }
            return Err(error.into());
        }
        Ok(PodNetworkStatus { ips: ips.iter().map(IpAddr::to_string).collect() })
    }

    async fn teardown(&self, request: &PodNetworkRequest) -> coracle_cri::Result<()> {
        Ok(self.disconnect(&request.sandbox_id).await?)
    }

    async fn reconcile(&self, live: &[PodNetworkRequest]) -> coracle_cri::Result<()> {
        Ok(self.adopt(live).await?)
    }

    async fn set_pod_cidr(&self, pod_cidr: &str) -> coracle_cri::Result<()> {
        Ok(self.change_pod_cidrs(pod_cidr).await?)
    }
}
