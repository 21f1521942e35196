//! The DRA objects of the cluster, indexed for allocation.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_plan_core::devices::{IMPLICIT_RESOURCE_PREFIX, allocated_devices};
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::api::resource::v1::DeviceTaintSelector;
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceRequestAllocationResult, DeviceTaint, ResourceClaim, ResourceSlice,
};

/// A driver and the name of one of its pools.
pub(crate) type PoolId = (String, String);
/// The slices of a pool by name, of all generations.
pub(crate) type Slices = BTreeMap<String, Arc<ResourceSlice>>;
/// The allocations in one pool, by device name.
pub(crate) type PoolUsage = BTreeMap<String, Vec<(ObjectKey, DeviceRequestAllocationResult)>>;

/// DeviceClasses, ResourceSlices, DeviceTaintRules, ResourceClaims, and the devices that the claims hold.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    classes: BTreeMap<String, Arc<DeviceClass>>,
    slices: Slices,
    pools: BTreeMap<PoolId, Slices>,
    /// Slice names by `spec.nodeName`, which is empty for devices that several nodes may reach.
    slices_by_node: BTreeMap<String, BTreeSet<String>>,
    claims: BTreeMap<ObjectKey, Arc<ResourceClaim>>,
    /// Claims with an allocation that is decided but not yet seen in the API.
    assumed: BTreeMap<ObjectKey, Arc<ResourceClaim>>,
    usage: BTreeMap<PoolId, PoolUsage>,
    /// By the name of the DeviceTaintRule.
    taint_rules: BTreeMap<String, (DeviceTaintSelector, DeviceTaint)>,
}

impl Inventory {
    /// Adds or replaces a class, or removes it unless it `exists`.
    pub fn set_class(&mut self, class: &Arc<DeviceClass>, exists: bool) {
        if exists {
            self.classes.insert(class.name().to_owned(), class.clone());
        } else {
            self.classes.remove(class.name());
        }
    }

    /// Adds or replaces a slice, or removes it unless it `exists`.
    pub fn set_slice(&mut self, slice: &Arc<ResourceSlice>, exists: bool) {
        let name = slice.name();
        let node = |slice: &ResourceSlice| slice.spec.node_name.clone().unwrap_or_default();
        if let Some(old) = self.slices.remove(name) {
            shrink(&mut self.pools, &pool_id(&old), |slices| slices.remove(name).is_some() && slices.is_empty());
            shrink(&mut self.slices_by_node, &node(&old), |names| names.remove(name) && names.is_empty());
        }
        if exists {
            self.slices.insert(name.to_owned(), slice.clone());
            self.pools.entry(pool_id(slice)).or_default().insert(name.to_owned(), slice.clone());
            self.slices_by_node.entry(node(slice)).or_default().insert(name.to_owned());
        }
    }

    /// Adds or replaces a rule, or removes it unless it `exists`. Returns whether the taints have changed.
    pub fn set_taint_rule(&mut self, rule: &DeviceTaintRule, exists: bool) -> bool {
        let old = self.taint_rules.remove(rule.name());
        // A rule without a selector taints nothing.
        if let Some(selector) = rule.spec.device_selector.clone().filter(|_| exists) {
            self.taint_rules.insert(rule.name().to_owned(), (selector, rule.spec.taint.clone()));
        }
        old.as_ref() != self.taint_rules.get(rule.name())
    }

    /// Returns the taints that rules add to a device.
    pub(crate) fn taints_by_rules(&self, driver: &str, pool: &str, device: &str) -> Vec<&DeviceTaint> {
        let selects = |selector: &DeviceTaintSelector| {
            let wanted = [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
            wanted.iter().all(|(wanted, actual)| wanted.as_deref().is_none_or(|wanted| wanted == *actual))
        };
        self.taint_rules.values().filter(|(selector, _)| selects(selector)).map(|(_, taint)| taint).collect()
    }

    /// Adds or replaces a claim, or removes it unless it `exists`. An allocation in the API replaces an assumed one.
    pub fn set_claim(&mut self, claim: &Arc<ResourceClaim>, exists: bool) {
        let key = key_of(claim);
        self.change_claim(&key, |inventory| {
            let is_allocated = claim.status.as_ref().is_some_and(|status| status.allocation.is_some());
            if !exists || is_allocated {
                inventory.assumed.remove(&key);
            }
            if exists {
                inventory.claims.insert(key.clone(), claim.clone());
            } else {
                inventory.claims.remove(&key);
            }
        });
    }

    /// Takes the devices of an allocation that is about to be written.
    pub fn assume(&mut self, claim: Arc<ResourceClaim>) {
        let key = key_of(&claim);
        self.change_claim(&key, |inventory| drop(inventory.assumed.insert(key.clone(), claim)));
    }

    /// Frees the devices of an assumed allocation that was not written.
    pub fn forget(&mut self, key: &ObjectKey) {
        self.change_claim(key, |inventory| drop(inventory.assumed.remove(key)));
    }

    /// Returns the class that provides an extended resource. Of several, the newest wins.
    #[must_use]
    pub fn class_for_resource(&self, resource: &str) -> Option<&Arc<DeviceClass>> {
        if let Some(name) = resource.strip_prefix(IMPLICIT_RESOURCE_PREFIX) {
            return self.classes.get(name);
        }
        let all = self.classes.values().filter(|class| {
            class.spec.as_ref().and_then(|spec| spec.extended_resource_name.as_deref()) == Some(resource)
        });
        all.min_by_key(|class| Reverse(class.metadata.creation_timestamp.as_ref().map(|time| time.0)))
    }

    pub(crate) fn class(&self, name: &str) -> Option<&Arc<DeviceClass>> {
        self.classes.get(name)
    }

    /// Returns a claim as it is in the API.
    #[must_use]
    pub fn claim(&self, key: &ObjectKey) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(key)
    }

    /// Returns whether the claim has an assumed allocation.
    #[must_use]
    pub fn is_assumed(&self, key: &ObjectKey) -> bool {
        self.assumed.contains_key(key)
    }

    /// Returns the pools that may have devices for a node, in order.
    pub(crate) fn pools_near(&self, node: &str) -> impl Iterator<Item = (&Slices, Option<&PoolUsage>)> {
        let names = [node, ""].into_iter().filter_map(|node| self.slices_by_node.get(node)).flatten();
        let ids: BTreeSet<PoolId> =
            names.filter_map(|name| self.slices.get(name)).map(|slice| pool_id(slice)).collect();
        ids.into_iter().filter_map(|id| Some((self.pools.get(&id)?, self.usage.get(&id))))
    }

    /// Runs `change`, and updates the usage for the claim that it changes.
    fn change_claim(&mut self, key: &ObjectKey, change: impl FnOnce(&mut Self)) {
        for result in self.held_by(key) {
            shrink(&mut self.usage, &(result.driver, result.pool), |pool| {
                shrink(pool, &result.device, |holders| {
                    holders.retain(|(holder, _)| holder != key);
                    holders.is_empty()
                });
                pool.is_empty()
            });
        }
        change(self);
        for result in self.held_by(key) {
            let pool = self.usage.entry((result.driver.clone(), result.pool.clone())).or_default();
            pool.entry(result.device.clone()).or_default().push((key.clone(), result));
        }
    }

    /// Admin access does not make a device unavailable to others.
    fn held_by(&self, key: &ObjectKey) -> Vec<DeviceRequestAllocationResult> {
        let claim = self.assumed.get(key).or_else(|| self.claims.get(key));
        let results = claim.into_iter().flat_map(|claim| allocated_devices(claim));
        results.filter(|result| result.admin_access != Some(true)).cloned().collect()
    }
}

pub(crate) fn key_of(claim: &ResourceClaim) -> ObjectKey {
    ObjectKey::new(claim.namespace(), claim.name())
}

fn pool_id(slice: &ResourceSlice) -> PoolId {
    (slice.spec.driver.clone(), slice.spec.pool.name.clone())
}

/// Changes an entry, and removes it if `change` returns true.
fn shrink<K: Ord, V>(map: &mut BTreeMap<K, V>, key: &K, change: impl FnOnce(&mut V) -> bool) {
    if map.get_mut(key).is_some_and(change) {
        map.remove(key);
    }
}
