//! The table as the sum of the Services' shares.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_nft::{Change, Data, Elements, Key, Parts};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::base::{CLUSTER_IPS, FIREWALL_IPS, NO_ENDPOINT_SERVICES, SERVICE_IPS, base};
use crate::service::ServiceView;
use crate::share::Share;
use crate::{ServiceName, Settings};

/// What a load balancer is told on a Service's health check port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    pub service: ServiceName,
    /// Ready endpoints on this node.
    pub local_endpoints: usize,
}

/// Set and key of an element.
type ElementKey = (String, Key);

/// What is in the table, by Service.
#[derive(Debug, Clone)]
pub struct Planner {
    settings: Settings,
    shares: BTreeMap<ServiceName, Share>,
    /// Who wants which element; the first by name gets it, but for ClusterIPs.
    claims: BTreeMap<ElementKey, BTreeMap<ServiceName, Option<Data>>>,
    /// Where UDP may go, by who says so.
    udp: BTreeMap<(Option<IpAddr>, u16), BTreeMap<ServiceName, Arc<BTreeSet<SocketAddr>>>>,
    udp_generation: u64,
}

impl Planner {
    pub fn new(settings: Settings) -> Planner {
        let (shares, claims, udp) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Planner { settings, shares, claims, udp, udp_generation: 0 }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Takes the Service as it is now, with the slices that name it (and no others); `None` when it is gone. Returns
    /// what has to be done to the table; nothing when nothing that matters has changed.
    pub fn set(&mut self, name: &ServiceName, service: Option<&Service>, slices: &[&EndpointSlice]) -> Vec<Change> {
        let view = service.and_then(|service| ServiceView::new(service, self.settings.family));
        let new = view.map(|view| Share::new(&self.settings, &view, slices)).unwrap_or_default();
        let old = self.shares.remove(name).unwrap_or_default();
        let mut others = self.at_cluster_ips(&old.parts.elements);
        others.extend(self.at_cluster_ips(&new.parts.elements));
        let own = old.parts.elements.keys().chain(new.parts.elements.keys());
        let keys: BTreeSet<&ElementKey> = own.chain(&others).collect();
        let before = self.effective(&keys);
        for key in old.parts.elements.keys() {
            self.unclaim(key, name);
        }
        for (key, data) in &new.parts.elements {
            self.claims.entry(key.clone()).or_default().insert(name.clone(), data.clone());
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
        if new != Share::default() {
            self.shares.insert(name.clone(), new);
        }
        changes
    }

    fn effective(&self, keys: &BTreeSet<&ElementKey>) -> Elements {
        keys.iter().filter_map(|key| Some(((*key).clone(), self.winner(key)?.clone()))).collect()
    }

    /// What is in the table. A ClusterIP is its Service's alone: else who may name external addresses in one namespace
    /// could take the traffic of all others.
    fn winner(&self, key: &ElementKey) -> Option<&Option<Data>> {
        let claims = self.claims.get(key)?;
        let (_, fields) = key;
        let owners = fields.first().and_then(|address| self.claims.get(&(CLUSTER_IPS.to_owned(), vec![*address])));
        let may_have = |name: &ServiceName| owners.is_none_or(|owners| owners.contains_key(name));
        claims.iter().find(|(name, _)| may_have(name)).map(|(_, data)| data)
    }

    /// What anybody wants of the ClusterIPs among the elements.
    fn at_cluster_ips(&self, elements: &Elements) -> Vec<ElementKey> {
        let mut found = Vec::new();
        for (_, address) in elements.keys().filter(|(set, _)| set == CLUSTER_IPS) {
            for set in [SERVICE_IPS, NO_ENDPOINT_SERVICES, FIREWALL_IPS] {
                let keys = self.claims.range((set.to_owned(), address.clone())..).map(|(key, _)| key);
                found.extend(keys.take_while(|(of, key)| of == set && key.starts_with(address)).cloned());
            }
        }
        found
    }

    fn unclaim(&mut self, key: &ElementKey, name: &ServiceName) {
        if let Some(claims) = self.claims.get_mut(key) {
            claims.remove(name);
            if claims.is_empty() {
                self.claims.remove(key);
            }
        }
    }

    /// The whole table.
    pub fn whole(&self) -> Parts {
        let mut whole = base(&self.settings);
        for share in self.shares.values() {
            whole.chains.extend(share.parts.chains.clone());
            whole.sets.extend(share.parts.sets.clone());
        }
        let winners = self.claims.keys().filter_map(|key| Some((key.clone(), self.winner(key)?.clone())));
        whole.elements.extend(winners);
        whole
    }

    /// The Services that are in the table.
    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.shares.keys()
    }

    /// How many ports of the Service are not served, because it has too many.
    pub fn ports_left_out(&self, name: &ServiceName) -> usize {
        self.shares.get(name).map_or(0, |share| share.ports_left_out)
    }

    /// Grows whenever flows may have become stale.
    pub fn udp_generation(&self) -> u64 {
        self.udp_generation
    }

    /// Whether a UDP flow goes where it should not any more: to an endpoint that is gone, nowhere though there are
    /// endpoints now, or to a Service that is gone. `on_this_host` says whether the destination is the host's own.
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

    /// By port.
    pub fn health_checks(&self) -> BTreeMap<u16, HealthCheck> {
        self.shares.values().filter_map(|share| share.health_check.clone()).collect()
    }
}
