//! Finds the workloads with PVCs, and the state that their operators keep about those, such as which replica is the primary.
//!
//! That state is the status of a custom resource that owns the pods or PVCs, or what a product names. If it goes back in
//! time and the volumes do not, the operator may promote a replica that lacks the latest writes.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_plan_recreate::owners;

use crate::item::{CLAIMS, Key, NODES, PODS, VOLUMES, has_finished};
use crate::local_volume::claims_of;
use crate::selection::is_for_pod;
use crate::{Item, products};

/// Owner references can form a cycle.
pub(crate) const OWNER_DEPTH_MAX: usize = 16;

/// Pods with PVCs, and the objects that hold their operator's state.
pub(crate) struct Workload<'a> {
    /// The topmost owner within the namespace.
    pub root: &'a Item,
    /// What it controls, directly or not.
    pub parts: Vec<&'a Item>,
    /// Those of the parts that run on PVCs.
    pub pods: Vec<&'a Item>,
    /// The PVCs that it controls or its pods use.
    pub claims: BTreeMap<Key, &'a Item>,
    /// The ConfigMaps and Endpoints with its state.
    pub records: BTreeMap<Key, &'a Item>,
}

impl<'a> Workload<'a> {
    /// Returns the objects that hold its state.
    pub fn state(&self) -> impl Iterator<Item = &'a Item> {
        // A report about a pod controls nothing.
        let is_state = |item: &&Item| item.is_custom() && !is_for_pod(&item.value);
        let custom = std::iter::once(self.root).chain(self.parts.iter().copied()).filter(is_state);
        custom.chain(self.records.values().copied())
    }

    /// Returns the names of its PVs.
    pub fn volumes(&self) -> BTreeSet<&'a str> {
        self.claims.values().filter_map(|claim| claim.value["spec"]["volumeName"].as_str()).collect()
    }
}

/// The objects of a cluster at one moment.
pub(crate) struct Index<'a> {
    pub by_key: BTreeMap<Key, &'a Item>,
    /// The controller of each object, by the object's UID.
    parents: BTreeMap<&'a str, &'a Item>,
}

impl<'a> Index<'a> {
    pub fn new(items: &'a [Item]) -> Self {
        let by_uid = BTreeMap::from_iter(items.iter().map(|item| (item.value.uid(), item)));
        let parents = items.iter().filter_map(|item| Some((item.value.uid(), find_parent(item, &by_uid)?))).collect();
        Self { by_key: items.iter().map(|item| (item.key(), item)).collect(), parents }
    }

    pub fn list(&self, collection: &str) -> impl Iterator<Item = &'a Item> {
        let from_first = self.by_key.range(Key::new(collection, "")..).map(|(_, item)| *item);
        from_first.take_while(move |item| item.collection == collection)
    }

    /// Any user can name the PV of another in a PVC, so only the PV's own reference counts.
    pub fn volume_of(&self, claim: &Item) -> Option<&'a Item> {
        let volume = self.get(VOLUMES, claim.value.str_at(&["spec", "volumeName"]))?;
        (volume.value.str_at(&["spec", "claimRef", "uid"]) == claim.value.uid()).then_some(volume)
    }

    pub fn get(&self, collection: &str, name: &str) -> Option<&'a Item> {
        self.by_key.get(&Key::new(collection, name)).copied()
    }

    /// Returns the workloads that have an operator's state, by the key of their root.
    pub fn operated(&self) -> BTreeMap<Key, Workload<'a>> {
        let mut all = self.workloads();
        all.retain(|_, workload| workload.state().next().is_some());
        all
    }

    /// Like [`Self::operated`], with those that have PVCs but no such state.
    pub fn workloads(&self) -> BTreeMap<Key, Workload<'a>> {
        let mut trees = BTreeMap::<Key, (&Item, Vec<&Item>)>::new();
        for &item in self.by_key.values() {
            if let Some(root) = self.ancestors(item).last() {
                trees.entry(root.key()).or_insert_with(|| (root, Vec::new())).1.push(item);
            }
        }

        let all = trees.into_iter().map(|(key, (root, parts))| (key, self.workload(root, parts)));
        all.filter(|(_, workload)| !workload.claims.is_empty()).collect()
    }

    /// Returns the controller of an object, that one's controller, and so on.
    pub fn controllers(&self, item: &Item) -> impl Iterator<Item = &'a Item> {
        std::iter::successors(self.parent(item), |child| self.parent(child)).take(OWNER_DEPTH_MAX)
    }

    /// Like [`Self::controllers`], within the namespace.
    pub fn ancestors(&self, item: &Item) -> impl Iterator<Item = &'a Item> {
        self.controllers(item).take_while(|owner| !owner.value.namespace().is_empty())
    }

    pub fn parent(&self, item: &Item) -> Option<&'a Item> {
        self.parents.get(item.value.uid()).copied()
    }

    fn workload(&self, root: &'a Item, parts: Vec<&'a Item>) -> Workload<'a> {
        let running = parts.iter().copied().filter(|part| part.collection == PODS && !has_finished(&part.value));
        let pods = Vec::from_iter(running.filter(|pod| !claims_of(&pod.value).is_empty()));

        let used = pods.iter().flat_map(|pod| claims_of(&pod.value)).filter_map(|name| self.get(CLAIMS, &name));
        let owned = parts.iter().copied().filter(|part| part.collection == CLAIMS);
        let claims = used.chain(owned).map(|claim| (claim.key(), claim)).collect();

        let records =
            pods.iter().flat_map(|pod| products::ALL.map(|product| product.records(&pod.value, self)).concat());
        let records = records.map(|record| (record.key(), record)).collect();
        Workload { root, parts, pods, claims, records }
    }
}

/// Other owners than the controller only group objects, unless they own pods or PVCs.
fn find_parent<'a>(item: &Item, by_uid: &BTreeMap<&str, &'a Item>) -> Option<&'a Item> {
    let mut owner = owners::references(&item.value).find(|owner| owner["controller"] == true);
    if [PODS, CLAIMS].contains(&item.collection.as_str()) {
        owner = owner.or(owners::references(&item.value).next());
    }
    let parent = *by_uid.get(owner?.str_at(&["uid"]))?;

    // A tenant can name any UID.
    let is_in_reach = ["", item.value.namespace()].contains(&parent.value.namespace());
    (is_in_reach && parent.collection != NODES).then_some(parent)
}
