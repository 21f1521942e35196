//! Combines the rules of all Services into one table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_budget::{Cost, Fault};
use coracle_nft::{Change, Data, Elements, Family, Key, Parts, Value};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::base::{CLUSTER_IPS, FIREWALL_IPS, NO_ENDPOINT_SERVICES, OTHER_NODES, SERVICE_IPS, base};
use crate::ipvs::VIRTUAL_SERVERS;
use crate::memory::Accounts;
use crate::ports::{self, ServicePort};
use crate::service::ServiceView;
use crate::service_rules::{NAMESPACE_COMBINATIONS_MAX, ServiceRules};
use crate::{Guard, ServiceName, Settings, Withheld};

/// The response on a Service's health check node port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    /// The Service, which the response's body names.
    pub service: ServiceName,
    /// Ready endpoints on this node.
    pub local_endpoints: usize,
}

/// Set and key of an element.
type ElementKey = (String, Key);

/// The contents of the table, by Service.
#[derive(Debug, Clone)]
pub struct Planner {
    settings: Settings,
    guard: Guard,
    unreachable_nodes: BTreeSet<String>,
    by_service: BTreeMap<ServiceName, ServiceRules>,
    /// The Services that use combinations of their namespace or have skipped ports, with how many they use.
    large: BTreeMap<ServiceName, usize>,
    accounts: Accounts,
    /// The Services that claim each element, by name. The first wins, except at ClusterIPs. Most elements have one claim,
    /// for which a map would allocate a kilobyte.
    claims: BTreeMap<ElementKey, Vec<(ServiceName, Option<Data>)>>,
    /// The valid targets of each UDP destination, by Service.
    udp: BTreeMap<(Option<IpAddr>, u16), BTreeMap<ServiceName, Arc<BTreeSet<SocketAddr>>>>,
    udp_generation: u64,
}

impl Planner {
    /// Creates a planner that knows no Services.
    pub fn new(settings: Settings) -> Planner {
        let by_service = BTreeMap::new();
        let claims = BTreeMap::new();
        let udp = BTreeMap::new();
        Planner {
            settings,
            guard: Guard::default(),
            unreachable_nodes: BTreeSet::new(),
            large: BTreeMap::new(),
            accounts: Accounts::unlimited(),
            by_service,
            claims,
            udp,
            udp_generation: 0,
        }
    }

    /// Returns the settings that the rules are planned with.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Sets what Services must leave alone. It applies to each Service from its next [`Self::set`]. Returns the changes to
    /// the part of the table that belongs to no Service.
    pub fn set_guard(&mut self, guard: Guard) -> Vec<Change> {
        let before = self.other_nodes_part();
        self.guard = guard;
        before.changes_to(&self.other_nodes_part())
    }

    pub(crate) fn other_nodes(&self) -> impl Iterator<Item = IpAddr> {
        self.guard.other_nodes.iter().copied().filter(|address| Family::of(*address) == self.settings.family)
    }

    fn other_nodes_part(&self) -> Parts {
        let mut parts = Parts::default();
        self.other_nodes().for_each(|address| parts.element(OTHER_NODES, vec![Value::Address(address)], None));
        parts
    }

    /// Sets the nodes whose endpoints are left out, unless a port has no others. It applies to each Service from its next
    /// [`Self::set`].
    pub fn set_unreachable_nodes(&mut self, names: BTreeSet<String>) {
        self.unreachable_nodes = names;
    }

    /// Limits the memory of each namespace's rules. It applies to each Service from its next [`Self::set`].
    pub fn set_namespace_bytes_max(&mut self, bytes_max: usize) {
        self.accounts.bytes_max = bytes_max;
    }

    /// Whether that limit is why the Service has [skipped ports](Self::skipped_ports).
    pub fn lacks_memory(&self, name: &ServiceName) -> bool {
        self.by_service.get(name).is_some_and(|service_rules| service_rules.memory.wanted_bytes > 0)
    }

    /// The Services of a namespace to [`Self::set`] again, because others have freed the memory that they lack.
    pub fn with_room(&self, namespace: &str) -> Vec<ServiceName> {
        self.accounts.with_room(namespace)
    }

    /// The first few addresses and node ports that the Service does not get.
    pub fn withheld(&self, name: &ServiceName) -> &[Withheld] {
        self.by_service.get(name).map_or(&[], |service_rules| &service_rules.withheld)
    }

    /// Updates one Service, given exactly its slices; `None` when it was deleted. Returns the changes to the table,
    /// which may be none.
    pub fn set(&mut self, name: &ServiceName, service: Option<&Service>, slices: &[&EndpointSlice]) -> Vec<Change> {
        let view = service.and_then(|service| ServiceView::new(service, self.settings.family));
        let old = self.by_service.remove(name).unwrap_or_default();
        self.accounts.remove(name, old.memory);
        self.large.remove(name);

        let new = view.map(|view| self.rules_of(name, &view, slices)).unwrap_or_default();
        self.accounts.add(name, new.memory);
        if new.shared_combinations > 0 || (new.skipped_ports > 0 && new.memory.wanted_bytes == 0) {
            self.large.insert(name.clone(), new.shared_combinations);
        }

        let mut others = self.at_cluster_ips(&old.parts.elements);
        others.extend(self.at_cluster_ips(&new.parts.elements));
        let own = old.parts.elements.keys().chain(new.parts.elements.keys());
        let keys: BTreeSet<&ElementKey> = own.chain(&others).collect();
        let before = self.effective(&keys);
        for key in old.parts.elements.keys() {
            self.unclaim(key, name);
        }
        for (key, data) in &new.parts.elements {
            let claims = self.claims.entry(key.clone()).or_insert_with(|| Vec::with_capacity(1));
            claims.insert(claims.partition_point(|(other, _)| other < name), (name.clone(), data.clone()));
        }
        let after = self.effective(&keys);
        if old.udp != new.udp {
            self.udp_generation += 1;
            for destination in old.udp.keys() {
                let Some(services) = self.udp.get_mut(destination) else { continue };
                services.remove(name);
                if services.is_empty() {
                    self.udp.remove(destination);
                }
            }
            for (destination, targets) in &new.udp {
                self.udp.entry(*destination).or_default().insert(name.clone(), targets.clone());
            }
        }
        let old_parts = Parts { elements: before, ..old.parts };
        let new_parts = Parts { elements: after, ..new.parts.clone() };
        let changes = old_parts.changes_to(&new_parts);
        if new != ServiceRules::default() {
            self.by_service.insert(name.clone(), new);
        }
        changes
    }

    fn rules_of(&self, name: &ServiceName, view: &ServiceView, slices: &[&EndpointSlice]) -> ServiceRules {
        let used: usize = self.large_in(&name.namespace).map(|(_, used)| used).sum();
        let left = NAMESPACE_COMBINATIONS_MAX.saturating_sub(used);
        let room = self.accounts.room_for(name);
        let rules =
            || ServiceRules::new(&self.settings, &self.guard, &self.unreachable_nodes, view, slices, left, room);
        coracle_budget::run(Cost::OBJECT_MAX, rules).unwrap_or_else(|fault| ServiceRules::set_aside(view, fault))
    }

    fn large_in(&self, namespace: &str) -> impl Iterator<Item = (&ServiceName, &usize)> {
        let first = ServiceName { namespace: namespace.to_owned(), name: String::new() };
        self.large.range(first..).take_while(move |(name, _)| name.namespace == namespace)
    }

    /// The Services to [`Self::set`] again after this one, because it may leave room for their skipped ports.
    pub fn waiting_for(&self, name: &ServiceName) -> Vec<ServiceName> {
        if self.large.get(name).is_none_or(|used| *used == 0) {
            return Vec::new();
        }
        let others = self.large_in(&name.namespace).map(|(other, _)| other);
        others.filter(|other| *other != name && self.skipped_ports(other) > 0).cloned().collect()
    }

    /// Why the Service is set aside, if it is.
    pub fn fault(&self, name: &ServiceName) -> Option<&Fault> {
        self.by_service.get(name)?.fault.as_ref()
    }

    fn effective(&self, keys: &BTreeSet<&ElementKey>) -> Elements {
        keys.iter().filter_map(|key| Some(((*key).clone(), self.winner(key)?.clone()))).collect()
    }

    /// Returns the claim that goes into the table. Only its own Service may claim a ClusterIP: otherwise a user who can
    /// set `externalIPs` in one namespace could intercept the traffic of all others.
    fn winner(&self, key: &ElementKey) -> Option<&Option<Data>> {
        let claims = self.claims.get(key)?;
        let (_, fields) = key;
        let owners = fields.first().and_then(|address| self.claims.get(&(CLUSTER_IPS.to_owned(), vec![*address])));
        let may_claim = |name: &ServiceName| owners.is_none_or(|owners| owners.iter().any(|(owner, _)| owner == name));
        claims.iter().find(|(name, _)| may_claim(name)).map(|(_, data)| data)
    }

    /// Returns the keys of all claims on the ClusterIPs among the elements.
    fn at_cluster_ips(&self, elements: &Elements) -> Vec<ElementKey> {
        let mut found = Vec::new();
        for (_, address) in elements.keys().filter(|(set, _)| set == CLUSTER_IPS) {
            for set in [SERVICE_IPS, NO_ENDPOINT_SERVICES, FIREWALL_IPS, VIRTUAL_SERVERS] {
                let keys = self.claims.range((set.to_owned(), address.clone())..).map(|(key, _)| key);
                found.extend(keys.take_while(|(of, key)| of == set && key.starts_with(address)).cloned());
            }
        }
        found
    }

    fn unclaim(&mut self, key: &ElementKey, name: &ServiceName) {
        if let Some(claims) = self.claims.get_mut(key)
            && let Ok(position) = claims.binary_search_by(|(other, _)| other.cmp(name))
        {
            claims.remove(position);
            if claims.is_empty() {
                self.claims.remove(key);
            }
        }
    }

    /// The whole table.
    pub fn full_table(&self) -> Parts {
        let mut table = base(&self.settings);
        table.extend(self.other_nodes_part());
        for service_rules in self.by_service.values() {
            table.chains.extend(service_rules.parts.chains.clone());
            table.sets.extend(service_rules.parts.sets.clone());
        }
        let winners = self.claims.keys().filter_map(|key| Some((key.clone(), self.winner(key)?.clone())));
        table.elements.extend(winners);
        table
    }

    /// The ports of all Services, each with the addresses that it wins. Empty in nftables mode.
    pub fn ports(&self) -> Vec<ServicePort> {
        ports::without_conflicts(self.by_service.values().flat_map(|rules| &rules.ports).cloned().collect())
    }

    /// The Services that are in the table.
    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.by_service.keys()
    }

    /// The number of the Service's ports that are not served because it exceeds the size limit.
    pub fn skipped_ports(&self, name: &ServiceName) -> usize {
        self.by_service.get(name).map_or(0, |service_rules| service_rules.skipped_ports)
    }

    /// A counter that increases whenever UDP flows may have become stale.
    pub fn udp_generation(&self) -> u64 {
        self.udp_generation
    }

    /// Whether a UDP flow is stale: it goes to a removed endpoint or a deleted Service, or is untranslated although the
    /// Service has endpoints. `on_this_host` is whether the destination is a local address.
    pub fn is_stale_udp(&self, destination: SocketAddr, translated: SocketAddr, on_this_host: bool) -> bool {
        let by_address = (Some(destination.ip()), destination.port());
        let by_port = (None, destination.port());
        let at_node_port = || if on_this_host { self.udp.get(&by_port) } else { None };
        let services = self.udp.get(&by_address).or_else(at_node_port);
        match services {
            Some(services) if translated == destination => services.values().any(|targets| !targets.is_empty()),
            Some(services) => !services.values().any(|targets| targets.contains(&translated)),
            None => self.settings.service_cidrs.iter().any(|net| net.contains(&destination.ip())),
        }
    }

    /// The health checks, by node port.
    pub fn health_checks(&self) -> BTreeMap<u16, HealthCheck> {
        self.by_service.values().filter_map(|service_rules| service_rules.health_check.clone()).collect()
    }
}
