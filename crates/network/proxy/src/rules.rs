//! Joins Services with their slices and syncs the resulting table.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_budget::Fault;
use coracle_host_net::{Flow, HostNet, RulesetEvent};
use coracle_nft::{Change, Family, Parts};
use coracle_plan_network::{HealthCheck, Node, Planner, ServiceName, Settings, Withheld, namespace_bytes_max};
use ipnet::IpNet;

use crate::cluster::Cluster;
use crate::exposure::Exposure;
use crate::iptables::IptablesRules;
use crate::ipvs::VirtualServers;
use crate::{Config, Error, Mode, modes};

/// Source: `LabelServiceName` of discovery/v1.
const LABEL_SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Source: `IsHeadlessService` of core/v1: slices that no proxy needs.
const LABEL_HEADLESS: &str = "service.kubernetes.io/headless";
const TCP_BE_LIBERAL: &str = "net/netfilter/nf_conntrack_tcp_be_liberal";

/// The desired state of the node's table.
pub struct Rules {
    host: Arc<dyn HostNet>,
    table: String,
    mode: Mode,
    /// Whether what other modes left on the host has been removed.
    cleaned_up: bool,
    families: Vec<FamilyRules>,
    /// The configured service CIDRs.
    service_cidrs: Vec<IpNet>,
    services: BTreeMap<ServiceName, Arc<Service>>,
    /// The slices of each Service, by their names.
    slices: BTreeMap<ServiceName, BTreeMap<String, Arc<EndpointSlice>>>,
    /// Services to replan in the next `sync`.
    dirty: BTreeSet<ServiceName>,
    /// See [`Rules::take_skipped_ports`].
    skipped_ports: Vec<(Arc<Service>, String)>,
    namespace_bytes_max: usize,
    set_aside: Vec<(Arc<Service>, Fault)>,
    exposure: Exposure,
    unreachable_nodes: BTreeSet<String>,
    /// The endpoints of the nodes that became unreachable since the last sync.
    lost_endpoints: BTreeSet<IpAddr>,
    /// See [`Rules::take_withheld`].
    withheld: Vec<(Arc<Service>, Vec<Withheld>)>,
}

struct FamilyRules {
    planner: Planner,
    /// Set in iptables mode, which has no table.
    iptables: Option<IptablesRules>,
    /// Set in IPVS mode.
    ipvs: Option<VirtualServers>,
    /// Whether the kernel's table matches the planner's state.
    installed: bool,
    /// What a new guard has changed in the table since the last sync.
    guard_changes: Vec<Change>,
    /// The `udp_generation` of the last check for stale flows; 0 after the rules were rebuilt, because the flows that
    /// began without rules are untranslated.
    flows_checked: u64,
}

impl Rules {
    /// Does not touch the host before the first [`Rules::sync`].
    pub fn new(config: &Config, host: Arc<dyn HostNet>) -> Rules {
        let mut families: Vec<Family> = config.service_cidrs.iter().map(|net| Family::of(net.addr())).collect();
        families.dedup();
        if families.is_empty() {
            families.push(Family::Ip);
        }
        let service_cidrs: Vec<IpNet> = config.service_cidrs.iter().map(IpNet::trunc).collect();
        let families = families.into_iter().map(|family| {
            let node = Node { name: config.node_name.clone(), pod_cidrs: config.pod_cidrs.clone(), ..Node::default() };
            let service_cidrs = of_family(&service_cidrs, family);
            let host_sockets = config.host_sockets.clone();
            let settings = Settings { mode: config.mode, family, node, service_cidrs, host_sockets };
            let iptables = (config.mode == Mode::Iptables).then(|| IptablesRules::new(family, &config.table));
            let ipvs = (config.mode == Mode::Ipvs).then(|| VirtualServers::new(family, config));
            let planner = Planner::new(settings);
            FamilyRules { planner, iptables, ipvs, installed: false, guard_changes: Vec::new(), flows_checked: 0 }
        });
        let machine = rustix::system::sysinfo();
        Rules {
            namespace_bytes_max: namespace_bytes_max(machine.totalram.saturating_mul(machine.mem_unit.into())),
            host,
            table: config.table.clone(),
            mode: config.mode,
            cleaned_up: false,
            families: families.collect(),
            service_cidrs,
            services: BTreeMap::new(),
            slices: BTreeMap::new(),
            dirty: BTreeSet::new(),
            skipped_ports: Vec::new(),
            set_aside: Vec::new(),
            exposure: Exposure::new(config),
            unreachable_nodes: BTreeSet::new(),
            lost_endpoints: BTreeSet::new(),
            withheld: Vec::new(),
        }
    }

    /// Fails if the host cannot run the configured mode.
    pub async fn check_mode(&mut self) -> Result<(), Error> {
        for family in &mut self.families {
            if let Some(iptables) = &family.iptables {
                iptables.check().await?;
            }
            if let Some(ipvs) = &mut family.ipvs {
                ipvs.connect().await?;
            }
        }
        Ok(())
    }

    /// Records a Service; `None` when it was deleted.
    pub fn set_service(&mut self, namespace: &str, name: &str, service: Option<Arc<Service>>) {
        let name = ServiceName::new(namespace, name);
        self.dirty.insert(name.clone());
        self.exposure.set_service(&name, service.as_deref());
        match service {
            Some(service) => self.services.insert(name, service),
            None => self.services.remove(&name),
        };
    }

    /// Records a change of an EndpointSlice. `old` names the Service that it belonged to.
    pub fn set_slice(&mut self, old: Option<&EndpointSlice>, new: Option<&Arc<EndpointSlice>>) {
        if let Some((service, slice)) = old.and_then(owner) {
            if let Some(slices) = self.slices.get_mut(&service) {
                slices.remove(&slice);
                if slices.is_empty() {
                    self.slices.remove(&service);
                }
            }
            self.dirty.insert(service);
        }
        if let Some(new) = new
            && let Some((service, slice)) = owner(new)
        {
            self.slices.entry(service.clone()).or_default().insert(slice, new.clone());
            self.dirty.insert(service);
        }
    }

    /// Sets the nodes whose endpoints are left out.
    pub fn set_unreachable_nodes(&mut self, names: &BTreeSet<String>) {
        let changed: BTreeSet<&String> = names.symmetric_difference(&self.unreachable_nodes).collect();
        for (service, slices) in &self.slices {
            for endpoint in slices.values().flat_map(|slice| slice.endpoints.iter().flatten()) {
                let Some(node) = endpoint.node_name.as_ref().filter(|node| changed.contains(node)) else { continue };
                self.dirty.insert(service.clone());
                if names.contains(node) {
                    self.lost_endpoints.extend(endpoint.addresses.first().and_then(|text| text.parse::<IpAddr>().ok()));
                }
            }
        }
        self.unreachable_nodes.clone_from(names);
        self.families.iter_mut().for_each(|family| family.planner.set_unreachable_nodes(names.clone()));
    }

    pub(crate) fn set_cluster(&mut self, cluster: Cluster) {
        self.exposure.set_cluster(cluster);
    }

    /// Whether a Service has a node port or an external address.
    pub(crate) fn is_exposed(&self) -> bool {
        self.exposure.services().next().is_some()
    }

    pub(crate) fn has_external_addresses(&self) -> bool {
        self.exposure.has_addresses()
    }

    /// Looks at the host's listeners and addresses again. Returns whether a sync is needed.
    pub(crate) async fn rescan(&mut self) -> Result<bool, Error> {
        self.exposure.rescan();
        self.update_guard().await
    }

    async fn update_guard(&mut self) -> Result<bool, Error> {
        let before = (self.mode == Mode::Ipvs).then(|| self.exposure.guard.interfaces.clone());
        let has_changed = self.exposure.update(&*self.host).await?;
        if let Some(before) = before {
            self.replan_endpoints_at(&(&before ^ &self.exposure.guard.interfaces));
        }
        if has_changed {
            for family in &mut self.families {
                family.guard_changes.extend(family.planner.set_guard(self.exposure.guard.clone()));
            }
            self.dirty.extend(self.exposure.services().cloned());
        }
        Ok(has_changed)
    }

    /// Makes the next sync plan the Services that have an endpoint at one of these addresses.
    fn replan_endpoints_at(&mut self, changed: &BTreeSet<IpAddr>) {
        if changed.is_empty() {
            return;
        }
        for (service, slices) in &self.slices {
            let endpoints = slices.values().flat_map(|slice| slice.endpoints.iter().flatten());
            let mut addresses = endpoints.filter_map(|endpoint| endpoint.addresses.first()?.parse::<IpAddr>().ok());
            if addresses.any(|address| changed.contains(&address)) {
                self.dirty.insert(service.clone());
            }
        }
    }

    pub(crate) fn set_pod_cidrs(&mut self, cidrs: &[IpNet]) {
        self.set(|settings| settings.node.pod_cidrs = cidrs.to_vec());
    }

    /// Sets the node's zone.
    pub fn set_zone(&mut self, zone: Option<String>) {
        self.set(|settings| settings.node.zone.clone_from(&zone));
    }

    /// Sets the service CIDRs that exist in addition to the configured ones.
    pub fn set_service_cidrs(&mut self, more: &[IpNet]) {
        let mut cidrs = self.service_cidrs.clone();
        for cidr in more.iter().map(IpNet::trunc) {
            if !cidrs.contains(&cidr) {
                cidrs.push(cidr);
            }
        }
        self.set(|settings| settings.service_cidrs = of_family(&cidrs, settings.family));
    }

    /// Changes the settings, and replans every Service if they differ.
    fn set(&mut self, change: impl Fn(&mut Settings)) {
        for family in &mut self.families {
            let mut settings = family.planner.settings().clone();
            change(&mut settings);
            if settings == *family.planner.settings() {
                continue;
            }
            family.planner = Planner::new(settings);
            family.planner.set_guard(self.exposure.guard.clone());
            family.planner.set_unreachable_nodes(self.unreachable_nodes.clone());
            family.installed = false;
            family.flows_checked = 0;
            self.dirty.extend(self.services.keys().cloned());
        }
    }

    /// Returns the Services to plan: those that changed, and then those for which they may leave room.
    fn take_dirty(&mut self) -> Vec<ServiceName> {
        let dirty = std::mem::take(&mut self.dirty);
        let mut waiting = BTreeSet::new();
        for family in &self.families {
            waiting.extend(dirty.iter().flat_map(|name| family.planner.waiting_for(name)));
        }

        let mut ordered = Vec::from_iter(dirty.difference(&waiting).cloned());
        ordered.extend(waiting);
        ordered
    }

    /// Returns the Services that were set aside since the last call.
    pub(crate) fn take_set_aside(&mut self) -> Vec<(Arc<Service>, Fault)> {
        std::mem::take(&mut self.set_aside)
    }

    /// Applies the pending changes to the table, then deletes stale flows.
    pub async fn sync(&mut self) -> Result<(), Error> {
        let is_liberal = self.host.sysctl(TCP_BE_LIBERAL).await?.is_some_and(|value| value != "0");
        self.set(|settings| settings.node.has_liberal_conntrack = is_liberal);
        self.update_guard().await?;
        let mut dirty = self.take_dirty();
        let mut changes = Vec::from_iter(self.families.iter_mut().map(|it| std::mem::take(&mut it.guard_changes)));
        self.plan(&dirty, &mut changes);

        let mut with_room = BTreeSet::new();
        for namespace in BTreeSet::from_iter(dirty.iter().map(|name| &name.namespace)) {
            with_room.extend(self.families.iter().flat_map(|family| family.planner.with_room(namespace)));
        }
        dirty.retain(|name| !with_room.contains(name));
        let with_room = Vec::from_iter(with_room);
        self.plan(&with_room, &mut changes);
        self.skipped_ports = dirty.iter().chain(&with_room).filter_map(|name| self.with_skipped_ports(name)).collect();

        // Changes are planned only once, so a failure in one family must not skip the other.
        let mut result = Ok(());
        for (index, changes) in changes.into_iter().enumerate() {
            result = result.and(self.install(index, &changes).await);
        }
        result?;
        if !self.cleaned_up {
            modes::remove_all_except(Some(self.mode), &self.table, &*self.host).await?;
            self.cleaned_up = true;
        }
        self.delete_unanswered_flows().await;
        for index in 0..self.families.len() {
            self.delete_stale_flows(index).await?;
        }
        Ok(())
    }

    /// Plans these Services, and appends to the changes of each family.
    fn plan(&mut self, names: &[ServiceName], changes: &mut [Vec<Change>]) {
        for (family, changes) in self.families.iter_mut().zip(changes) {
            family.planner.set_namespace_bytes_max(self.namespace_bytes_max);
            for name in names {
                let service = self.services.get(name).map(Arc::as_ref);
                let slices: Vec<&EndpointSlice> =
                    self.slices.get(name).into_iter().flat_map(BTreeMap::values).map(Arc::as_ref).collect();
                let before = family.planner.withheld(name).to_vec();
                changes.extend(family.planner.set(name, service, &slices));
                if let Some((service, fault)) = self.services.get(name).zip(family.planner.fault(name)) {
                    self.set_aside.push((service.clone(), fault.clone()));
                }
                let withheld = family.planner.withheld(name);
                if !withheld.is_empty() && withheld != before {
                    self.withheld.extend(self.services.get(name).map(|service| (service.clone(), withheld.to_vec())));
                }
            }
        }
    }

    fn with_skipped_ports(&self, name: &ServiceName) -> Option<(Arc<Service>, String)> {
        let planners = self.families.iter().map(|family| &family.planner);
        let planner = planners.max_by_key(|planner| planner.skipped_ports(name))?;
        let ports = Some(planner.skipped_ports(name)).filter(|ports| *ports > 0)?;

        let cause = if planner.lacks_memory(name) {
            let node = &planner.settings().node.name;
            format!("the Service rules of a namespace may take {} MiB on node {node}", self.namespace_bytes_max >> 20)
        } else {
            "all ports together have too many endpoints and addresses".to_owned()
        };
        Some((self.services.get(name)?.clone(), format!("{ports} ports are not served: {cause}")))
    }

    /// Takes the Services of the last `sync` that exceed a size limit, each with a message that names it.
    pub fn take_skipped_ports(&mut self) -> Vec<(Arc<Service>, String)> {
        std::mem::take(&mut self.skipped_ports)
    }

    /// Takes the Services from which something else is withheld than before.
    pub fn take_withheld(&mut self) -> Vec<(Arc<Service>, Vec<Withheld>)> {
        std::mem::take(&mut self.withheld)
    }

    async fn install(&mut self, index: usize, changes: &[Change]) -> Result<(), Error> {
        let Some(family) = self.families.get_mut(index) else { return Ok(()) };
        if let Some(iptables) = &mut family.iptables {
            if iptables.sync(&family.planner, &*self.host).await? {
                family.flows_checked = 0;
            }
            return Ok(());
        }
        // The table first: its changes are planned only once, whereas IPVS catches up after a failure.
        family.install_table(&*self.host, &self.table, changes).await?;
        match &mut family.ipvs {
            Some(ipvs) => ipvs.sync(&family.planner, &*self.host).await,
            None => Ok(()),
        }
    }

    /// Rebuilds the table if another program changed or deleted it.
    pub async fn repair(&mut self, ruleset_event: &RulesetEvent) -> Result<(), Error> {
        for family in &mut self.families {
            let of = family.planner.settings().family;
            if self.mode != Mode::Nftables && !modes::is_marked(self.mode, of, &self.table, &*self.host).await? {
                family.iptables.iter_mut().for_each(IptablesRules::verify_on_next_sync);
                family.ipvs.iter_mut().for_each(VirtualServers::verify_on_next_sync);
            } else if *ruleset_event == RulesetEvent::Unknown {
                if let Some(iptables) = &mut family.iptables {
                    iptables.check_periodically().await;
                }
                family.ipvs.iter_mut().for_each(VirtualServers::verify_on_next_sync);
            }
            let changed_externally = ruleset_event.affects(of, &self.table);
            if family.installed && (changed_externally || !self.host.has_table(of, &self.table).await?) {
                tracing::warn!(
                    table = self.table,
                    "the Service rules were changed by another program; rebuilding them"
                );
                family.installed = false;
            }
        }
        self.sync().await
    }

    /// An unanswered SYN keeps its translation for two minutes. Its retransmissions, and any new connection from the same
    /// port, would still go to the dead node.
    async fn delete_unanswered_flows(&mut self) {
        if self.lost_endpoints.is_empty() {
            return;
        }
        // The flows expire anyway, so a failure does not make the proxy unhealthy.
        match self.host.delete_unanswered_tcp_flows(&std::mem::take(&mut self.lost_endpoints)).await {
            Ok(count) => tracing::debug!(count, "deleted unanswered TCP flows"),
            Err(error) => tracing::warn!(error = error.chain(), "failed to delete the flows to an unreachable node"),
        }
    }

    async fn delete_stale_flows(&mut self, index: usize) -> Result<(), Error> {
        let Some(family) = self.families.get_mut(index) else { return Ok(()) };
        let generation = family.planner.udp_generation();
        if generation == family.flows_checked {
            return Ok(());
        }
        let flows = self.host.udp_flows(family.planner.settings().family).await?;
        if !flows.is_empty() {
            let own: HashSet<IpAddr> = self.host.addresses().await?.into_iter().collect();
            let is_stale = |flow: &Flow| {
                let on_this_host = own.contains(&flow.destination.ip());
                family.planner.is_stale_udp(flow.destination, flow.translated, on_this_host)
            };
            let stale: Vec<Flow> = flows.into_iter().filter(is_stale).collect();
            if !stale.is_empty() {
                let count = self.host.delete_udp_flows(&stale).await?;
                tracing::debug!(count, "deleted stale UDP flows");
            }
        }
        family.flows_checked = generation;
        Ok(())
    }

    /// The health checks, by node port.
    pub fn health_checks(&self) -> BTreeMap<u16, HealthCheck> {
        self.families.iter().flat_map(|family| family.planner.health_checks()).collect()
    }
}

impl FamilyRules {
    async fn install_table(&mut self, host: &dyn HostNet, table: &str, changes: &[Change]) -> Result<(), Error> {
        let family = self.planner.settings().family;
        if self.installed {
            let Err(error) = host.apply(family, table, changes).await else { return Ok(()) };
            tracing::warn!(error = error.chain(), "failed to update the Service rules; rebuilding them");
            self.installed = false;
        }
        replace_table(host, family, table, &self.planner.full_table()).await?;
        self.installed = true;
        self.flows_checked = 0;
        Ok(())
    }
}

/// Keeps the sets of session affinity, and so the clients in them.
async fn replace_table(host: &dyn HostNet, family: Family, table: &str, desired: &Parts) -> Result<(), Error> {
    let has_affinity = desired.sets.values().any(|set| set.timeout_seconds.is_some());
    if has_affinity && let Some(existing) = host.table_names(family, table).await? {
        let Err(error) = host.apply(family, table, &desired.changes_over(&existing)).await else { return Ok(()) };
        tracing::warn!(error = error.chain(), "failed to keep the clients of session affinity; replacing the table");
    }

    let mut all = vec![Change::ReplaceTable];
    all.extend(desired.changes_from_empty());
    Ok(host.apply(family, table, &all).await?)
}

fn of_family(cidrs: &[IpNet], family: Family) -> Vec<IpNet> {
    cidrs.iter().filter(|net| Family::of(net.addr()) == family).copied().collect()
}

/// Returns the slice's Service and the slice's name.
fn owner(slice: &EndpointSlice) -> Option<(ServiceName, String)> {
    let labels = slice.metadata.labels.as_ref()?;
    if labels.contains_key(LABEL_HEADLESS) {
        return None;
    }
    let service = labels.get(LABEL_SERVICE_NAME)?;
    let namespace = slice.metadata.namespace.clone().unwrap_or_default();
    Some((ServiceName::new(namespace, service.as_str()), slice.metadata.name.clone()?))
}
