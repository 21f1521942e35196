//! Finds the applications whose operator keeps state about their volumes in the API, such as which replica is the primary.
//!
//! An operator like CloudNativePG keeps it in the status of a custom resource that owns the pods and PVCs. One that runs
//! inside the pods, like Patroni, keeps it in ConfigMaps or Endpoints. If that state goes back in time and the volumes do
//! not, the operator promotes a replica that lacks the latest writes.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::{elements, owners};

use crate::Item;
use crate::item::{CLAIMS, Key, PODS, has_finished, is_managed};
use crate::local_volume::claims_of;
use crate::locks::RECORDS;

/// Owner references can form a cycle.
const OWNER_DEPTH_MAX: usize = 16;
/// Patroni names its objects after its scope, which is a label of its pods. Source: `patroni/dcs/kubernetes.py`.
const PATRONI_SUFFIXES: [&str; 5] = ["", "-leader", "-config", "-sync", "-failover"];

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
        let custom = std::iter::once(self.root).chain(self.parts.iter().copied()).filter(|item| item.is_custom());
        custom.chain(self.records.values().copied())
    }

    /// Returns the PVCs of the pods that have lost a volume, if another pod still has all of its own.
    ///
    /// A replica that returns with old data cannot catch up, and one that was the primary may even take over again.
    pub fn outdated_claims(&self, survivors: &BTreeSet<String>) -> BTreeSet<String> {
        let replicas = self.pods.iter().map(|pod| claims_of(&pod.value));
        let (whole, damaged): (Vec<_>, Vec<_>) = replicas.partition(|claims| claims.is_subset(survivors));
        if whole.is_empty() { BTreeSet::new() } else { damaged.into_iter().flatten().collect() }
    }

    /// Returns the names of its PVs.
    pub fn volumes(&self) -> BTreeSet<&'a str> {
        self.claims.values().filter_map(|claim| claim.value["spec"]["volumeName"].as_str()).collect()
    }
}

/// The objects of a cluster at one moment.
pub(crate) struct Index<'a> {
    pub by_key: BTreeMap<Key, &'a Item>,
    by_uid: BTreeMap<&'a str, &'a Item>,
    /// The ConfigMaps and Endpoints, by their namespace and each value of their annotations and data.
    by_value: BTreeMap<(&'a str, &'a str), Vec<&'a Item>>,
}

impl<'a> Index<'a> {
    pub fn new(items: &'a [Item]) -> Self {
        let mut by_value = BTreeMap::<_, Vec<_>>::new();
        for item in items.iter().filter(|item| RECORDS.contains(&item.collection.as_str())) {
            for value in texts(&item.value["metadata"]["annotations"]).chain(texts(&item.value["data"])) {
                by_value.entry((item.value.namespace(), value)).or_default().push(item);
            }
        }

        let by_key = items.iter().map(|item| (item.key(), item)).collect();
        Self { by_key, by_uid: items.iter().map(|item| (item.value.uid(), item)).collect(), by_value }
    }

    pub fn get(&self, collection: &str, name: &str) -> Option<&'a Item> {
        self.by_key.get(&Key::new(collection, name)).copied()
    }

    /// Returns the applications that have an operator's state, by the key of their root.
    pub fn applications(&self) -> BTreeMap<Key, Workload<'a>> {
        let mut all = self.workloads();
        all.retain(|_, application| application.state().next().is_some());
        all
    }

    /// Like [`Self::applications`], with those that have PVCs but no such state.
    pub fn workloads(&self) -> BTreeMap<Key, Workload<'a>> {
        let mut trees = BTreeMap::<Key, (&Item, Vec<&Item>)>::new();
        for &item in self.by_key.values() {
            if let Some(root) = self.ancestors(item).last() {
                trees.entry(root.key()).or_insert_with(|| (root, Vec::new())).1.push(item);
            }
        }

        let all = trees.into_iter().map(|(key, (root, parts))| (key, self.application(root, parts)));
        all.filter(|(_, application)| !application.claims.is_empty()).collect()
    }

    /// Returns the owner of an object, that one's owner, and so on.
    pub fn ancestors(&self, item: &Item) -> impl Iterator<Item = &'a Item> {
        std::iter::successors(self.parent(item), |child| self.parent(child)).take(OWNER_DEPTH_MAX)
    }

    /// Other owners than the controller only group objects, unless they own pods or PVCs.
    fn parent(&self, item: &Item) -> Option<&'a Item> {
        let controller = owners::references(&item.value).find(|owner| owner["controller"] == true);
        let other = owners::references(&item.value).next().filter(|_| [PODS, CLAIMS].contains(&&*item.collection));
        let parent = *self.by_uid.get(controller.or(other)?.str_at(&["uid"]))?;

        // A tenant can name any UID.
        let namespace = item.value.namespace();
        (!namespace.is_empty() && parent.value.namespace() == namespace).then_some(parent)
    }

    fn application(&self, root: &'a Item, parts: Vec<&'a Item>) -> Workload<'a> {
        let running = parts.iter().copied().filter(|part| part.collection == PODS && !has_finished(&part.value));
        let pods = Vec::from_iter(running.filter(|pod| !claims_of(&pod.value).is_empty()));

        let used = pods.iter().flat_map(|pod| claims_of(&pod.value)).filter_map(|name| self.get(CLAIMS, &name));
        let owned = parts.iter().copied().filter(|part| part.collection == CLAIMS);
        let claims = used.chain(owned).map(|claim| (claim.key(), claim)).collect();

        let records = pods.iter().flat_map(|pod| [self.naming(&pod.value), self.of_patroni(&pod.value)].concat());
        let records = records.map(|record| (record.key(), record)).collect();
        Workload { root, parts, pods, claims, records }
    }

    /// Returns the records that single out this replica. One that the pod mounts is its configuration instead.
    fn naming(&self, pod: &'a Value) -> Vec<&'a Item> {
        let records = self.by_value.get(&(pod.namespace(), pod.name())).filter(|_| is_managed(pod));
        records.into_iter().flatten().copied().filter(|it| !refers_to(&pod["spec"], it.value.name())).collect()
    }

    fn of_patroni(&self, pod: &Value) -> Vec<&'a Item> {
        let is_member = pod.str_at(&["metadata", "annotations", "status"]).contains("conn_url");
        let mut records = Vec::new();
        for scope in texts(&pod["metadata"]["labels"]).filter(|_| is_member) {
            for collection in RECORDS {
                let get = |suffix: &str| self.get(collection, &format!("{}/{scope}{suffix}", pod.namespace()));
                if get("-config").is_some_and(|it| it.value.at(&["metadata", "annotations", "initialize"]).is_some()) {
                    records
                        .extend(PATRONI_SUFFIXES.into_iter().filter_map(get).filter(|it| it.value["data"].is_null()));
                }
            }
        }
        records
    }
}

fn texts(map: &Value) -> impl Iterator<Item = &str> {
    map.as_object().into_iter().flatten().filter_map(|(_, value)| value.as_str())
}

/// Returns whether a part of a pod's spec takes files or variables from a ConfigMap.
fn refers_to(spec: &Value, config_map: &str) -> bool {
    let members = spec.as_object().into_iter().flatten().map(|(_, member)| member);
    ["configMap", "configMapRef", "configMapKeyRef"].iter().any(|field| spec.str_at(&[field, "name"]) == config_map)
        || members.chain(elements(spec)).any(|part| refers_to(part, config_map))
}
