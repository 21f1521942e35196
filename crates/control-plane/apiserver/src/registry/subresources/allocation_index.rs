//! The cluster IPs and node ports of the stored Services, indexed by value.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_fair_share::{Shares, leaves_room};
use coracle_store::{Entry, Key, Store, Watch};
use ipnet::IpNet;

use super::allocate::{address_count, addresses, node_ports};
use crate::storage::entry_cache::EntryCache;

const SERVICES: &str = "services";
const ADDRESSES: &str = "networking.k8s.io/ipaddresses";

/// A value that only one Service may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Claim {
    Address(IpAddr),
    /// A node port is taken for all protocols.
    Port(u16),
}

/// An index that catches up with the store whenever it is used.
#[derive(Default)]
pub(super) struct AllocationIndex(Mutex<Owners>);

#[derive(Default)]
pub(super) struct Owners {
    watch: Option<Watch>,
    /// The key of the Service that has each value.
    by_claim: HashMap<Claim, Arc<str>>,
    /// The further Services that have a value. Release 0.7.0 and earlier let a Service take the node port of another.
    shared: Vec<(Claim, Arc<str>)>,
}

impl AllocationIndex {
    /// Frees the entries of deleted Services.
    pub(super) fn catch_up(&self, store: &dyn Store) {
        self.lock(store).by_claim.shrink_to_fit();
    }

    /// Brings the index up to date with the store and locks it.
    pub(super) fn lock(&self, store: &dyn Store) -> MutexGuard<'_, Owners> {
        let mut owners = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        owners.refresh(store);
        owners
    }
}

impl Owners {
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.by_claim.keys().filter_map(|claim| if let Claim::Address(address) = claim { Some(*address) } else { None })
    }

    /// Returns whether a Service other than `service` has the value, or an IPAddress of another kind of object, such as
    /// a gateway, reserves it. For Services, their own specs are authoritative.
    pub(super) fn is_taken(&self, store: &dyn Store, claim: Claim, service: &str) -> bool {
        if self.by_claim.get(&claim).is_some_and(|owner| **owner != *service) {
            return true;
        }
        let Claim::Address(address) = claim else { return false };
        let is_foreign = |object: &Value| object.str_at(&["spec", "parentRef", "resource"]) != SERVICES;
        store
            .local_get(&Key::new(ADDRESSES, address.to_string()))
            .is_some_and(|entry| *EntryCache::derived(&entry, is_foreign))
    }

    /// Counts the node ports of each namespace.
    pub(super) fn port_shares(&self) -> Shares {
        let mut shares = Shares::default();
        for (_, service) in self.by_claim.iter().filter(|(claim, _)| matches!(claim, Claim::Port(_))) {
            shares.add(service.split('/').next().unwrap_or_default(), 1);
        }
        shares
    }

    /// Returns whether the namespace of `service` may have one more address of these ranges, which do not overlap. It may
    /// have all while no other has any.
    pub(super) fn has_address_for(&self, service: &str, ranges: &[IpNet]) -> bool {
        let Some(namespace) = tenant(service) else { return true };
        let mut free: u64 = ranges.iter().map(address_count).sum();
        // Only ranges that are nearly full are worth counting.
        let claims = self.by_claim.len() as u64;
        if leaves_room(claims, 1, free.saturating_sub(claims)) {
            return true;
        }

        let mut shares = Shares::default();
        for (claim, owner) in &self.by_claim {
            if matches!(claim, Claim::Address(address) if ranges.iter().any(|range| range.contains(address))) {
                free = free.saturating_sub(1);
                if let Some(owner) = tenant(owner) {
                    shares.add(owner, 1);
                }
            }
        }

        // The allocation itself says whether the ranges are full.
        shares.held(namespace) == shares.total() || leaves_room(shares.held(namespace), 1, free.max(1))
    }

    fn refresh(&mut self, store: &dyn Store) {
        while let Some(Ok(batch)) = self.watch.as_mut().map(Watch::try_next) {
            if batch.events.is_empty() {
                return;
            }
            for event in &batch.events {
                self.replace(&event.name, event.prev.as_deref(), event.entry.as_deref());
            }
        }
        // Relist on first use and after compaction. Events that the list already reflects replay to the same result.
        self.watch = store.watch(SERVICES, "", store.local_revision()).ok();
        self.by_claim.clear();
        self.shared.clear();
        for entry in store.local_range(SERVICES, "") {
            self.replace(&entry.name().into(), None, Some(&entry));
        }
        for (claim, other) in &self.shared {
            if let (Claim::Port(port), Some(service)) = (claim, self.by_claim.get(claim)) {
                tracing::warn!(port, object = %service, %other, "two Services have one node port: give one of them another port");
            }
        }
    }

    fn replace(&mut self, service: &Arc<str>, old: Option<&Entry>, new: Option<&Entry>) {
        let [old, new] =
            [old, new].map(|entry| entry.map(|entry| EntryCache::derived(entry, claims)).unwrap_or_default());
        old.iter().for_each(|claim| self.release(*claim, service));
        new.iter().for_each(|claim| self.hold(*claim, service));
    }

    fn hold(&mut self, claim: Claim, service: &Arc<str>) {
        let holder = (claim, Arc::clone(service));
        if self.by_claim.entry(claim).or_insert_with(|| Arc::clone(service)) != service
            && !self.shared.contains(&holder)
        {
            self.shared.push(holder);
        }
    }

    /// The value stays taken while another Service has it.
    fn release(&mut self, claim: Claim, service: &Arc<str>) {
        self.shared.retain(|(shared, holder)| *shared != claim || holder != service);
        if self.by_claim.get(&claim) == Some(service) {
            match self.shared.iter().position(|(shared, _)| *shared == claim) {
                Some(index) => self.by_claim.insert(claim, self.shared.swap_remove(index).1),
                None => self.by_claim.remove(&claim),
            };
        }
    }
}

/// Returns the namespace in a Service's key, unless the Service is the cluster's own.
fn tenant(service: &str) -> Option<&str> {
    service.split('/').next().filter(|namespace| *namespace != "kube-system" && service != "default/kubernetes")
}

fn claims(service: &Value) -> Vec<Claim> {
    addresses(service).into_iter().map(Claim::Address).chain(node_ports(service).into_iter().map(Claim::Port)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_two_services_have_is_free_only_when_both_have_released_it() {
        let port = Claim::Port(30080);
        let services: [Arc<str>; 2] = ["shop/a".into(), "blog/b".into()];
        for (first, last) in [(0, 1), (1, 0)] {
            let mut owners = Owners::default();
            // A Service names its port once for each protocol.
            services.iter().chain(&services).for_each(|service| owners.hold(port, service));

            owners.release(port, &services[first]);
            assert_eq!(owners.by_claim.get(&port), Some(&services[last]));
            owners.release(port, &services[last]);
            assert_eq!(owners.by_claim.get(&port), None);
        }
    }
}
