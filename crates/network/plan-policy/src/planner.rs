//! Tracks the inputs and turns their changes into changes of the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::k8s_openapi::api::core::v1::{Namespace, Service};
use coracle_api_types::k8s_openapi::api::networking::v1::NetworkPolicy;
use coracle_budget::SET_ASIDE;
use coracle_nft::{Change, Family, Key, Parts};
use ipnet::IpNet;

use crate::endpoint::{Endpoint, Labels, LocalPod, RemotePod};
use crate::layout::{Inputs, Layout, PodSet, Policies, SYSTEM_NAMESPACE};
use crate::policy::Policy;
use crate::{Settings, ingress, ingress_address};

/// A policy that allows less than it says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// The NetworkPolicy to report the Event for.
    pub policy: ObjectKey,
    /// The Event's reason, in upper camel case.
    pub reason: &'static str,
    /// The Event's message.
    pub message: String,
}

/// The table of one address family.
#[derive(Debug)]
pub struct Planner {
    settings: Settings,
    policies: Policies,
    namespaces: BTreeMap<String, Arc<Labels>>,
    local_pods: BTreeMap<IpAddr, LocalPod>,
    dns_servers: BTreeSet<IpAddr>,
    own_cidr: Option<IpNet>,
    peer_cidrs: Vec<IpNet>,
    /// The addresses of the other nodes' Ingress controllers.
    ingress_addresses: BTreeSet<IpAddr>,
    load_balancers: BTreeSet<Key>,
    /// The pods of other nodes whose status names each address.
    claims: BTreeMap<IpAddr, Vec<Arc<RemotePod>>>,
    /// The state of the last plan.
    layout: Layout,
    endpoints: BTreeMap<IpAddr, Endpoint>,
    /// The keys of `endpoints`, by namespace.
    by_namespace: BTreeMap<String, BTreeSet<IpAddr>>,
    /// What has changed since the last plan.
    layout_is_stale: bool,
    stale_addresses: BTreeSet<IpAddr>,
    warnings: Vec<Warning>,
}

impl Planner {
    /// Creates a planner that knows no policies or pods.
    pub fn new(settings: Settings) -> Planner {
        Planner {
            settings,
            policies: Policies::new(),
            namespaces: BTreeMap::new(),
            local_pods: BTreeMap::new(),
            dns_servers: BTreeSet::new(),
            own_cidr: None,
            peer_cidrs: Vec::new(),
            ingress_addresses: BTreeSet::new(),
            load_balancers: BTreeSet::new(),
            claims: BTreeMap::new(),
            layout: Layout::default(),
            endpoints: BTreeMap::new(),
            by_namespace: BTreeMap::new(),
            layout_is_stale: true,
            stale_addresses: BTreeSet::new(),
            warnings: Vec::new(),
        }
    }

    /// Returns the IP family that the rules are for.
    pub fn family(&self) -> Family {
        self.settings.family
    }

    fn is_own_family(&self, address: IpAddr) -> bool {
        Family::of(address) == self.settings.family
    }

    /// Records a NetworkPolicy; `None` when it was deleted.
    pub fn set_policy(&mut self, key: &ObjectKey, policy: Option<&NetworkPolicy>) {
        self.layout_is_stale |= self.local_pods.values().any(|pod| pod.namespace == key.namespace);
        let in_namespace = self.policies.entry(key.namespace.clone()).or_default();
        let Some(policy) = policy else {
            in_namespace.remove(&key.name);
            if in_namespace.is_empty() {
                self.policies.remove(&key.namespace);
            }
            return;
        };
        let policy = coracle_budget::contain(|| Policy::new(policy, self.settings.family)).unwrap_or_else(|fault| {
            let message = format!("the policy isolates all pods of its namespace and allows nothing: {fault}");
            self.warnings.push(Warning { policy: key.clone(), reason: SET_ASIDE, message });
            Policy::closed()
        });
        if let Some(cidr) = policy.invalid_cidrs.first() {
            let message = format!("the ipBlock with {cidr:?} matches nothing: write the CIDR in its standard form");
            self.warnings.push(Warning { policy: key.clone(), reason: "InvalidCIDR", message });
        }
        in_namespace.insert(key.name.clone(), policy);
    }

    /// Records a Namespace; `None` when it was deleted.
    pub fn set_namespace(&mut self, name: &str, namespace: Option<&Namespace>) {
        let labels = namespace.map(|namespace| Arc::new(namespace.metadata.labels.clone().unwrap_or_default()));
        if self.namespaces.get(name) == labels.as_ref() {
            return;
        }
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels),
            None => self.namespaces.remove(name),
        };
        self.stale_addresses.extend(self.by_namespace.get(name).into_iter().flatten());
        self.layout_is_stale |= name == SYSTEM_NAMESPACE;
    }

    /// Records a change of a pod on another node.
    pub fn set_pod(&mut self, old: Option<&RemotePod>, new: Option<&Arc<RemotePod>>) {
        let family = self.settings.family;
        if let Some(old) = old
            && let Some(address) = old.address(family)
            && let Some(claims) = self.claims.get_mut(&address)
            && let Some(position) = claims.iter().position(|claim| **claim == *old)
        {
            claims.swap_remove(position);
            if claims.is_empty() {
                self.claims.remove(&address);
            }
            self.stale_addresses.insert(address);
        }
        if let Some(new) = new
            && let Some(address) = new.address(family)
        {
            self.claims.entry(address).or_insert_with(|| Vec::with_capacity(1)).push(new.clone());
            self.stale_addresses.insert(address);
        }
    }

    /// Sets the sandboxes of this node, by address.
    pub fn set_local_pods(&mut self, pods: &BTreeMap<IpAddr, LocalPod>) {
        let mut pods = pods.clone();
        pods.retain(|address, _| self.is_own_family(*address));
        if pods != self.local_pods {
            let changed = |address: &&IpAddr| pods.get(address) != self.local_pods.get(address);
            self.stale_addresses.extend(pods.keys().chain(self.local_pods.keys()).filter(changed));
            self.local_pods = pods;
            self.layout_is_stale = true;
        }
    }

    /// Sets the addresses of the nodes' DNS servers.
    pub fn set_dns_servers(&mut self, addresses: &[IpAddr]) {
        let servers = addresses.iter().copied().filter(|address| self.is_own_family(*address)).collect();
        self.layout_is_stale |= servers != self.dns_servers;
        self.dns_servers = servers;
    }

    /// Sets the pod CIDRs of this node and of the others. Without them, the Ingress controller is no peer of any policy.
    pub fn set_pod_cidrs(&mut self, own: &[IpNet], others: &BTreeSet<IpNet>) {
        self.own_cidr = own.iter().copied().find(|cidr| self.is_own_family(cidr.addr()));
        self.peer_cidrs = others.iter().copied().filter(|cidr| self.is_own_family(cidr.addr())).collect();
        let addresses: BTreeSet<IpAddr> = self.peer_cidrs.iter().map(ingress_address).collect();
        self.stale_addresses.extend(addresses.symmetric_difference(&self.ingress_addresses));
        (self.ingress_addresses, self.layout_is_stale) = (addresses, true);
    }

    /// Sets the Services of type LoadBalancer, after the pod CIDRs. Addresses in those or in the service CIDRs are no load
    /// balancer's, whatever a status says.
    pub fn set_load_balancers(&mut self, services: &[Arc<Service>], service_cidrs: &[IpNet]) {
        let counts = |address: IpAddr| {
            let mut internal = service_cidrs.iter().chain(&self.peer_cidrs).chain(&self.own_cidr);
            self.is_own_family(address) && !internal.any(|net| net.contains(&address))
        };
        let keys = services.iter().flat_map(|service| ingress::frontends(service, counts)).collect();
        self.layout_is_stale |= keys != self.load_balancers;
        self.load_balancers = keys;
    }

    /// Returns the changes since the last call, for one transaction. The first call starts from an empty table.
    pub fn plan(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        let mut new_sets = BTreeSet::new();
        let replaced = self.update_endpoints();
        if std::mem::take(&mut self.layout_is_stale) || self.layout.is_outgrown(self.endpoints.len()) {
            let layout = self.next_layout();
            changes = self.layout.parts.changes_to(&layout.parts);
            new_sets.extend(layout.pod_sets.keys().filter(|name| !self.layout.pod_sets.contains_key(*name)).cloned());
            self.layout = layout;
        }
        let mut before = Parts::default();
        let mut after = Parts::default();
        for (address, old) in replaced {
            for (name, set) in self.layout.pod_sets.iter().filter(|(name, _)| !new_sets.contains(*name)) {
                for (parts, endpoint) in [(&mut before, old.as_ref()), (&mut after, self.endpoints.get(&address))] {
                    let keys = endpoint.map(|endpoint| set.keys(address, endpoint)).unwrap_or_default();
                    keys.into_iter().for_each(|key| parts.element(name, key, None));
                }
            }
        }
        for (name, set) in self.layout.pod_sets.iter().filter(|(name, _)| new_sets.contains(*name)) {
            self.fill(name, set, &mut after);
        }
        changes.extend(before.changes_to(&after));
        changes
    }

    /// Updates the endpoints at the stale addresses, and the sizes of their sets. Returns the previous endpoints.
    fn update_endpoints(&mut self) -> Vec<(IpAddr, Option<Endpoint>)> {
        let mut replaced = Vec::new();
        for address in std::mem::take(&mut self.stale_addresses) {
            let new = self.endpoint_at(address);
            let old = self.endpoints.get(&address);
            if new.as_ref() == old {
                continue;
            }

            for (set, size) in self.layout.pod_sets.values().zip(self.layout.sizes.values_mut()) {
                let [lost, gained] = [old, new.as_ref()].map(|it| it.map_or(0, |it| set.keys(address, it).len()));
                *size = *size + gained - lost;
                self.layout.growth += gained.saturating_sub(lost);
            }
            replaced.push((address, old.cloned()));
            self.replace_endpoint(address, new);
        }
        replaced
    }

    fn next_layout(&mut self) -> Layout {
        let layout = self.layout.next(&Inputs {
            settings: &self.settings,
            policies: &self.policies,
            local_pods: &self.local_pods,
            dns_servers: &self.dns_servers,
            system_labels: self.namespaces.get(SYSTEM_NAMESPACE).cloned(),
            own_cidr: self.own_cidr,
            peer_cidrs: &self.peer_cidrs,
            load_balancers: &self.load_balancers,
            pods: self.endpoints.len(),
            size_of: &|name, set| self.layout.sizes.get(name).copied().unwrap_or_else(|| self.keys_of(set).count()),
        });
        for (policy, fault) in layout.set_aside.iter().filter(|(key, _)| !self.layout.set_aside.contains_key(*key)) {
            let message = format!("nothing is allowed for some pods that this policy selects: {fault}");
            self.warnings.push(Warning { policy: policy.clone(), reason: SET_ASIDE, message });
        }
        for policy in layout.oversized.difference(&self.layout.oversized) {
            let message = "some rules allow nothing: the policies of a pod have too many combinations of peers and \
                ports; use fewer overlapping port ranges";
            self.warnings.push(Warning { policy: policy.clone(), reason: "TooManyRules", message: message.to_owned() });
        }
        layout
    }

    fn endpoint_at(&self, address: IpAddr) -> Option<Endpoint> {
        if self.ingress_addresses.contains(&address) {
            return Some(ingress::endpoint(self.namespaces.get(SYSTEM_NAMESPACE).cloned()));
        }
        let workload = match self.local_pods.get(&address) {
            Some(pod) => pod.workload.as_ref()?,
            None => &self.claims.get(&address)?.iter().max_by_key(|claim| claim.rank())?.workload,
        };
        let namespace_labels = self.namespaces.get(&workload.namespace).cloned();
        Some(Endpoint { namespace_labels, workload: workload.clone() })
    }

    fn replace_endpoint(&mut self, address: IpAddr, new: Option<Endpoint>) {
        if let Some(old) = self.endpoints.remove(&address)
            && let Some(addresses) = self.by_namespace.get_mut(&old.workload.namespace)
        {
            addresses.remove(&address);
            if addresses.is_empty() {
                self.by_namespace.remove(&old.workload.namespace);
            }
        }
        if let Some(new) = new {
            self.by_namespace.entry(new.workload.namespace.clone()).or_default().insert(address);
            self.endpoints.insert(address, new);
        }
    }

    /// Adds all elements of a set of pods.
    fn fill(&self, name: &str, set: &PodSet, parts: &mut Parts) {
        self.keys_of(set).for_each(|key| parts.element(name, key, None));
    }

    fn keys_of(&self, set: &PodSet) -> impl Iterator<Item = Key> {
        let is_covered = move |name: &str| set.covers_namespace(name, self.namespaces.get(name).map(Arc::as_ref));
        let addresses = self.by_namespace.iter().filter(move |(name, _)| is_covered(name)).flat_map(|(_, all)| all);
        let endpoints = addresses.filter_map(|address| self.endpoints.get_key_value(address));
        endpoints.flat_map(|(address, endpoint)| set.keys(*address, endpoint))
    }

    /// The whole table, as of the last [`Self::plan`].
    pub fn full_table(&self) -> Parts {
        let mut parts = self.layout.parts.clone();
        for (name, set) in &self.layout.pod_sets {
            self.fill(name, set, &mut parts);
        }
        parts
    }

    /// Takes the warnings that arose since the last call.
    pub fn take_warnings(&mut self) -> Vec<Warning> {
        std::mem::take(&mut self.warnings)
    }
}
