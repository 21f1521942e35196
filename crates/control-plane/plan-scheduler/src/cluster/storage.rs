//! The objects that the volume plugins read, and the PVs and PVCs reserved for bindings in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_plan_core::select;
use coracle_plan_core::volume::class_of_volume;
use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};

use super::key_of;
use crate::HashMap;
use crate::object::ApiObject;
use crate::resources::units;

/// Names the node for which a PVC is to be provisioned.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// A node label. `None` stands for any node.
type Location = Option<(String, String)>;

/// Entries by a label that a node must have to use them, so that a search for one node skips those of the others.
#[derive(Debug, Clone)]
pub struct ByLocation<T> {
    anywhere: BTreeSet<T>,
    by_label: BTreeMap<String, HashMap<String, BTreeSet<T>>>,
}

impl<T> Default for ByLocation<T> {
    fn default() -> Self {
        Self { anywhere: BTreeSet::new(), by_label: BTreeMap::new() }
    }
}

impl<T: Ord> ByLocation<T> {
    fn set(&mut self, location: Location, entry: T, exists: bool) {
        let update = |set: &mut BTreeSet<T>| if exists { set.insert(entry) } else { set.remove(&entry) };
        let Some((key, value)) = location else {
            update(&mut self.anywhere);
            return;
        };
        let values = self.by_label.entry(key.clone()).or_default();
        let set = values.entry(value.clone()).or_default();
        update(set);
        if set.is_empty() {
            values.remove(&value);
        }
        if values.is_empty() {
            self.by_label.remove(&key);
        }
    }

    /// Returns the sets whose entries the node may be able to use.
    pub fn near<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a BTreeSet<T>> {
        self.by_label.iter().filter_map(|(key, values)| values.get(node.label(key)?)).chain([&self.anywhere])
    }
}

/// What a pod's binding has taken before the API shows it.
#[derive(Debug, Clone)]
pub struct Reservation {
    /// The pod that is being bound.
    pub pod_uid: String,
    /// What its PVC will get.
    pub target: Target,
}

/// How a reserved PVC is satisfied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The PVC is bound to this PV.
    Volume(String),
    /// The PVC is provisioned for this node.
    Node(String),
}

/// The cached storage objects, indexed for the volume plugins.
#[derive(Debug, Clone, Default)]
pub struct Storage {
    /// The PVCs, by namespace and name.
    pub claims: HashMap<ObjectKey, Arc<PersistentVolumeClaim>>,
    /// The StorageClasses, by name.
    pub classes: HashMap<String, Arc<StorageClass>>,
    /// The CSIDrivers, by name.
    pub drivers: HashMap<String, Arc<CSIDriver>>,
    /// The CSINodes, by the name of their node.
    pub nodes: HashMap<String, Arc<CSINode>>,
    /// By node and name.
    pub attachments: HashMap<String, BTreeMap<String, Arc<VolumeAttachment>>>,
    volumes: HashMap<String, Arc<PersistentVolume>>,
    /// The bytes and names of the PVs that are neither claimed nor reserved, by class.
    available: HashMap<String, ByLocation<(i64, String)>>,
    /// The names of PVs by their `claimRef`.
    claimed: HashMap<ObjectKey, BTreeSet<String>>,
    reservations: HashMap<ObjectKey, Reservation>,
    /// The PVC for which a PV is reserved.
    reserved_volumes: HashMap<String, ObjectKey>,
    capacities: HashMap<ObjectKey, Arc<Capacity>>,
    /// The size limits and keys of the capacities, by class.
    capacity_index: HashMap<String, ByLocation<(i64, ObjectKey)>>,
}

/// A parsed CSIStorageCapacity.
#[derive(Debug)]
struct Capacity {
    class: String,
    location: Location,
    nodes: select::LabelSelector,
    bytes_max: i64,
    /// What is left for all volumes together.
    free_bytes: i64,
}

fn put<K: std::hash::Hash + Eq, V>(map: &mut HashMap<K, Arc<V>>, key: K, object: &Arc<V>, exists: bool) {
    if exists {
        map.insert(key, object.clone())
    } else {
        map.remove(&key)
    };
}

/// Returns the PV's size in bytes, or 0 if it states none.
#[must_use]
pub fn capacity_of(volume: &PersistentVolume) -> i64 {
    volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage")).map_or(0, units)
}

/// Returns the PVC that the PV names in its `claimRef`.
pub(crate) fn claim_of(volume: &PersistentVolume) -> Option<ObjectKey> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(ObjectKey::new(claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default()))
}

fn locations_of(volume: &PersistentVolume) -> Vec<Location> {
    let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let Some(required) = required else { return vec![None] };
    let of_term = |term: &NodeSelectorTerm| -> Vec<Location> {
        let Some(listed) = term.match_expressions.iter().flatten().find(|rule| rule.operator == "In") else {
            return vec![None];
        };
        listed.values.iter().flatten().map(|value| Some((listed.key.clone(), value.clone()))).collect()
    };
    required.node_selector_terms.iter().flat_map(of_term).collect()
}

impl Storage {
    pub(crate) fn apply(&mut self, object: &ApiObject, exists: bool) {
        match object {
            ApiObject::PersistentVolume(volume) => self.apply_volume(volume, exists),
            ApiObject::PersistentVolumeClaim(claim) => {
                let key = key_of(&**claim);
                let is_bound = claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_some());
                // A PV stays reserved until it shows its own `claimRef`.
                if let Some(Reservation { target: Target::Node(node), .. }) = self.reservations.get(&key)
                    && (!exists || is_bound || claim.annotation(SELECTED_NODE) == Some(node))
                {
                    self.release(&key);
                }
                put(&mut self.claims, key, claim, exists);
            }
            ApiObject::StorageClass(class) => put(&mut self.classes, class.name().to_owned(), class, exists),
            ApiObject::CSIDriver(driver) => put(&mut self.drivers, driver.name().to_owned(), driver, exists),
            ApiObject::CSINode(node) => put(&mut self.nodes, node.name().to_owned(), node, exists),
            ApiObject::CSIStorageCapacity(capacity) => self.apply_capacity(capacity, exists),
            ApiObject::VolumeAttachment(attachment) => {
                let node = &attachment.spec.node_name;
                let name = attachment.name().to_owned();
                let on_node = self.attachments.entry(node.clone()).or_default();
                if exists {
                    on_node.insert(name, attachment.clone())
                } else {
                    on_node.remove(&name)
                };
                if on_node.is_empty() {
                    self.attachments.remove(node);
                }
            }
            _ => {}
        }
    }

    fn apply_volume(&mut self, volume: &Arc<PersistentVolume>, exists: bool) {
        let name = volume.name();
        if let Some(claim) = self.reserved_volumes.get(name).cloned()
            && (!exists || claim_of(volume).is_some())
        {
            self.release(&claim);
        }
        self.index_volume(name, false);
        put(&mut self.volumes, name.to_owned(), volume, exists);
        self.index_volume(name, true);
    }

    /// Adds the cached version of a PV to the indexes, or removes it.
    fn index_volume(&mut self, name: &str, exists: bool) {
        let Some(volume) = self.volumes.get(name) else { return };
        if let Some(claim) = claim_of(volume) {
            let names = self.claimed.entry(claim.clone()).or_default();
            if exists {
                names.insert(name.to_owned())
            } else {
                names.remove(name)
            };
            if names.is_empty() {
                self.claimed.remove(&claim);
            }
        } else if !self.reserved_volumes.contains_key(name) {
            let available = self.available.entry(class_of_volume(volume).to_owned()).or_default();
            for location in locations_of(volume) {
                available.set(location, (capacity_of(volume), name.to_owned()), exists);
            }
        }
    }

    fn apply_capacity(&mut self, object: &CSIStorageCapacity, exists: bool) {
        let key = key_of(object);
        if let Some(old) = self.capacities.remove(&key) {
            let index = self.capacity_index.entry(old.class.clone()).or_default();
            index.set(old.location.clone(), (old.bytes_max, key.clone()), false);
        }
        let limit = object.maximum_volume_size.as_ref().or(object.capacity.as_ref());
        let (Some(limit), Some(topology), true) = (limit, &object.node_topology, exists) else { return };
        let location = topology.match_labels.iter().flatten().next().map(|(key, value)| (key.clone(), value.clone()));
        let class = object.storage_class_name.clone();
        let bytes_max = units(limit);
        self.capacity_index.entry(class.clone()).or_default().set(location.clone(), (bytes_max, key.clone()), true);
        let free_bytes = object.capacity.as_ref().map_or(bytes_max, units);
        let nodes = select::compile(topology);
        self.capacities.insert(key, Arc::new(Capacity { class, location, nodes, bytes_max, free_bytes }));
    }

    /// Looks up a PV by name, whether it is bound or not.
    #[must_use]
    pub fn volume(&self, name: &str) -> Option<&Arc<PersistentVolume>> {
        self.volumes.get(name)
    }

    /// Returns the bytes and names of the class's PVs that no PVC has taken.
    #[must_use]
    pub fn available(&self, class: &str) -> Option<&ByLocation<(i64, String)>> {
        self.available.get(class)
    }

    /// Returns the PVs that name the PVC in their `claimRef`, or are reserved for it.
    pub fn volumes_for(&self, claim: &ObjectKey) -> impl Iterator<Item = &Arc<PersistentVolume>> {
        let reserved = match self.reservations.get(claim) {
            Some(Reservation { target: Target::Volume(name), .. }) => Some(name),
            _ => None,
        };
        self.claimed.get(claim).into_iter().flatten().chain(reserved).filter_map(|name| self.volumes.get(name))
    }

    /// Returns the node for which the PVC is being provisioned.
    #[must_use]
    pub fn selected_node<'a>(&'a self, claim: &'a PersistentVolumeClaim) -> Option<&'a str> {
        match self.reservations.get(&key_of(claim)) {
            Some(Reservation { target: Target::Node(name), .. }) => Some(name),
            _ => claim.annotation(SELECTED_NODE),
        }
    }

    /// Returns the free bytes of each CSIStorageCapacity of the class that offers the node a volume of this size.
    pub fn free_bytes<'a>(&'a self, class: &str, bytes: i64, node: &'a Node) -> impl Iterator<Item = i64> + use<'a> {
        let sets = self.capacity_index.get(class).into_iter().flat_map(|index| index.near(node));
        let large_enough = sets.flat_map(move |set| set.range((bytes, ObjectKey::default())..));
        let capacities = large_enough.filter_map(|(_, key)| self.capacities.get(key));
        let reachable = capacities.filter(|capacity| select::matches(&capacity.nodes, node.metadata.labels.as_ref()));
        reachable.map(|capacity| capacity.free_bytes)
    }

    /// Keeps other pods from deciding differently about the PVC or taking its PV. An earlier reservation stays.
    pub(crate) fn reserve(&mut self, claim: ObjectKey, reservation: Reservation) {
        if self.reservations.contains_key(&claim) {
            return;
        }
        if let Target::Volume(name) = &reservation.target {
            self.index_volume(name, false);
            self.reserved_volumes.insert(name.clone(), claim.clone());
        }
        self.reservations.insert(claim, reservation);
    }

    pub(crate) fn unreserve(&mut self, claim: &ObjectKey, pod_uid: &str) {
        if self.reservations.get(claim).is_some_and(|held| held.pod_uid == pod_uid) {
            self.release(claim);
        }
    }

    fn release(&mut self, claim: &ObjectKey) {
        if let Some(Reservation { target: Target::Volume(name), .. }) = self.reservations.remove(claim) {
            self.reserved_volumes.remove(&name);
            self.index_volume(&name, true);
        }
    }
}
