//! The devices that a node can reach.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{ObjectKey, Quantity};
use coracle_api_types::Object;
use coracle_plan_core::node::selector_matches;
use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{Device, DeviceRequestAllocationResult, DeviceTaint, ResourceSliceSpec};

use crate::capacity::amount;
use crate::inventory::{Inventory, PoolUsage};

/// Amounts by counter set and counter name.
pub(crate) type Counters<'a> = BTreeMap<(&'a str, &'a str), Quantity>;

/// The devices of all usable pools, in the order in which they are tried.
#[derive(Default)]
pub(crate) struct NodeDevices<'a> {
    pub devices: Vec<Candidate<'a>>,
    /// What allocated devices have left of the shared counters, by [`Candidate::pool`].
    pub counters: Vec<Counters<'a>>,
    /// Pools, as `driver/pool`, of which slices are missing.
    pub incomplete: Vec<String>,
    /// Pools with duplicate names or unknown counters.
    pub invalid: Vec<String>,
}

/// A device that the node can reach.
pub(crate) struct Candidate<'a> {
    pub device: &'a Device,
    pub slice: &'a ResourceSliceSpec,
    pub pool: usize,
    /// The allocations of other claims.
    pub holders: &'a [(ObjectKey, DeviceRequestAllocationResult)],
    /// The taints from DeviceTaintRules.
    pub added_taints: Vec<&'a DeviceTaint>,
}

impl<'a> NodeDevices<'a> {
    pub fn gather(inventory: &'a Inventory, node: &Node) -> Self {
        let mut found = Self::default();
        for (slices, usage) in inventory.pools_near(node.name()) {
            let generation = slices.values().map(|slice| slice.spec.pool.generation).max();
            let specs = slices.values().map(|slice| &slice.spec);
            let current: Vec<_> = specs.filter(|slice| Some(slice.pool.generation) == generation).collect();
            found.add_pool(&current, usage, node);
        }
        for Candidate { device, slice, added_taints, .. } in &mut found.devices {
            *added_taints = inventory.taints_by_rules(&slice.driver, &slice.pool.name, &device.name);
        }
        // Devices that are ready at once are preferred.
        found.devices.sort_by_key(|candidate| candidate.device.binding_conditions.iter().flatten().next().is_some());
        found
    }

    fn add_pool(&mut self, slices: &[&'a ResourceSliceSpec], usage: Option<&'a PoolUsage>, node: &Node) {
        let holders = |device: &Device| usage.and_then(|usage| usage.get(&device.name)).map_or(&[][..], Vec::as_slice);
        let all = || slices.iter().flat_map(|slice| slice.devices.iter().flatten().map(move |device| (*slice, device)));
        let pool = self.counters.len();
        let candidates = all().map(|(slice, device)| Candidate {
            device,
            slice,
            pool,
            holders: holders(device),
            added_taints: Vec::new(),
        });
        let reachable: Vec<_> = candidates.filter(|candidate| candidate.is_reachable_from(node)).collect();
        let Some(first) = reachable.first().map(|candidate| candidate.slice) else { return };
        let name = || format!("{}/{}", first.driver, first.pool.name);
        if usize::try_from(first.pool.resource_slice_count) != Ok(slices.len()) {
            return self.incomplete.push(name());
        }
        let Some(mut counters) = shared_counters(slices) else { return self.invalid.push(name()) };
        let mut names = BTreeSet::new();
        for (_, device) in all() {
            if !names.insert(&device.name) || consumed_counters(device).any(|(key, _)| !counters.contains_key(&key)) {
                return self.invalid.push(name());
            }
            for (key, consumed) in consumed_counters(device).filter(|_| !holders(device).is_empty()) {
                counters.entry(key).and_modify(|left| *left = left.minus(&consumed));
            }
        }
        self.counters.push(counters);
        self.devices.extend(reachable);
    }
}

impl<'a> Candidate<'a> {
    /// Returns the node name and the selector that restrict the device. Without either, all nodes reach it.
    pub fn location(&self) -> (Option<&'a str>, Option<&'a NodeSelector>) {
        let (name, selector) = match self.slice.per_device_node_selection {
            Some(true) => (&self.device.node_name, &self.device.node_selector),
            _ => (&self.slice.node_name, &self.slice.node_selector),
        };
        (name.as_deref().filter(|name| !name.is_empty()), selector.as_ref())
    }

    pub fn is_shareable(&self) -> bool {
        self.device.allow_multiple_allocations == Some(true)
    }

    fn is_reachable_from(&self, node: &Node) -> bool {
        match self.location() {
            (Some(name), _) => name == node.name(),
            (None, selector) => selector.is_none_or(|selector| selector_matches(selector, node)),
        }
    }
}

/// Returns what a device takes of its pool's counters once it is allocated.
pub(crate) fn consumed_counters(device: &Device) -> impl Iterator<Item = ((&str, &str), Quantity)> {
    device.consumes_counters.iter().flatten().flat_map(|consumption| {
        let set = consumption.counter_set.as_str();
        consumption.counters.iter().map(move |(name, counter)| ((set, name.as_str()), amount(&counter.value)))
    })
}

/// Returns `None` if a counter set is defined twice.
fn shared_counters<'a>(slices: &[&'a ResourceSliceSpec]) -> Option<Counters<'a>> {
    let mut names = BTreeSet::new();
    let mut counters = Counters::new();
    for set in slices.iter().flat_map(|slice| slice.shared_counters.iter().flatten()) {
        names.insert(&set.name).then_some(())?;
        let each = set.counters.iter();
        counters.extend(each.map(|(name, counter)| ((set.name.as_str(), name.as_str()), amount(&counter.value))));
    }
    Some(counters)
}
