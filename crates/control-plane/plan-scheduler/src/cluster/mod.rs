//! The scheduler's cache of the cluster, with the indexes that plugins query.

pub mod counters;
mod pods;
pub mod query;
pub mod storage;
pub mod workloads;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::{KubeVersion, ObjectKey};
use coracle_api_types::Object;
use coracle_plan_core::node::taints;
use coracle_plan_core::select::{self, LabelSelector};
use k8s_openapi::api::core::v1::{ContainerImage, Namespace, Node};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::info::{NodeInfo, PodInfo};
use crate::plugins::dynamic_resources::Devices;
use crate::{HashMap, HashSet};
use counters::{Counter, Counters, Subject, Topology};
use pods::{Placed, PodIndex};
use query::{AffinityTerm, NamespaceLabels};

/// A node's position in dense tables. It is reused after the node is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u32);

impl NodeId {
    /// Returns the node's position in tables that are indexed by node.
    #[must_use]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// The nodes that have an image.
#[derive(Debug, Clone, Default)]
pub struct Image {
    /// As reported by the first of them.
    pub bytes: i64,
    pub(crate) nodes: HashSet<NodeId>,
}

/// A PodDisruptionBudget with its compiled selector.
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    pub object: Arc<PodDisruptionBudget>,
    pub selector: LabelSelector,
}

/// The nodes with their assigned and assumed pods, and the other objects that plugins read.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// By [`NodeId`]. An unused entry has no name and no labels.
    nodes: Vec<NodeInfo>,
    /// By [`NodeId`]: the value of `changes` when the node, its pods or its nominations last changed.
    generations: Vec<u64>,
    changes: u64,
    free_ids: Vec<NodeId>,
    ids: BTreeMap<String, NodeId>,
    zones: BTreeMap<(String, String), BTreeSet<NodeId>>,
    search_order: OnceCell<Vec<NodeId>>,
    images: HashMap<String, Image>,
    pods: PodIndex,
    /// Pods whose node is not in the cache, by node name and UID.
    awaiting_node: HashMap<String, BTreeMap<String, Arc<PodInfo>>>,
    /// The name of the nominated node of pending pods, by UID.
    nominations: HashMap<String, String>,
    /// Pods whose nominated node is not in the cache, by node name. An autoscaler names a node before it has joined.
    nominated_awaiting_node: HashMap<String, Vec<Arc<PodInfo>>>,
    /// How many nominated pods have required anti-affinity.
    repelling_nominations: usize,
    /// How many pods on nodes have each priority.
    priorities: BTreeMap<i32, usize>,
    counters: RefCell<Counters>,
    namespaces: NamespaceLabels,
    /// By namespace and name.
    budgets: HashMap<String, BTreeMap<String, Budget>>,
    budgets_generation: u64,
    /// The selectors for default spreading.
    pub workloads: workloads::Workloads,
    /// What the volume plugins read.
    pub storage: storage::Storage,
    /// What the DRA allocator reads.
    pub devices: Devices,
    /// Decides which features the plugins use.
    pub version: KubeVersion,
}

impl std::ops::Index<NodeId> for Cluster {
    type Output = NodeInfo;

    fn index(&self, id: NodeId) -> &NodeInfo {
        &self.nodes[id.index()]
    }
}

/// Returns the namespace and name of a typed object.
#[must_use]
pub fn key_of(object: &impl Object) -> ObjectKey {
    ObjectKey::new(object.namespace(), object.name())
}

/// Returns the resource version as a number, by which a cached object is compared with a write to it.
pub(crate) fn version_of(object: &impl Object) -> u64 {
    object.resource_version().parse().unwrap_or_default()
}

fn zone_of(node: &Node) -> (String, String) {
    let label = |key| node.label(key).unwrap_or_default().to_owned();
    (label("topology.kubernetes.io/region"), label("topology.kubernetes.io/zone"))
}

fn images_of(node: &Node) -> &[ContainerImage] {
    node.status.as_ref().and_then(|status| status.images.as_deref()).unwrap_or_default()
}

fn is_repelling(pod: &PodInfo) -> bool {
    pod.terms_of(query::TermKind::AntiAffinity).next().is_some()
}

/// Queries.
impl Cluster {
    /// Returns the ID of a cached node. IDs are reused after a node is deleted.
    #[must_use]
    pub fn node_id(&self, name: &str) -> Option<NodeId> {
        self.ids.get(name).copied()
    }

    /// Returns the nodes, ordered by name.
    pub fn node_ids(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.ids.values().copied()
    }

    /// Returns the number of cached nodes, schedulable or not.
    #[must_use]
    pub fn node_count(&self) -> usize {
        self.ids.len()
    }

    /// Returns the length of a table that every [`NodeId`] can index.
    #[must_use]
    pub fn id_end(&self) -> usize {
        self.nodes.len()
    }

    /// Returns a number above 0 that rises whenever the [`NodeInfo`] changes.
    #[must_use]
    pub fn generation(&self, id: NodeId) -> u64 {
        self.generations[id.index()]
    }

    /// Returns the nodes with their zones taking turns, so that any stretch of them covers all zones.
    /// Source: `pkg/scheduler/backend/cache/node_tree.go`.
    #[must_use]
    pub fn search_order(&self) -> &[NodeId] {
        self.search_order.get_or_init(|| {
            let mut zones: Vec<_> = self.zones.values().map(BTreeSet::iter).collect();
            let mut order = Vec::with_capacity(self.ids.len());
            while !zones.is_empty() {
                zones.retain_mut(|zone| zone.next().map(|id| order.push(*id)).is_some());
            }
            order
        })
    }

    /// Returns an assigned or assumed pod and its node.
    #[must_use]
    pub fn pod(&self, uid: &str) -> Option<(&Arc<PodInfo>, NodeId)> {
        self.pods.get(uid).map(|placed| (&placed.pod, placed.node))
    }

    /// Returns whether the pod was placed by this scheduler, and the API does not show its binding yet.
    #[must_use]
    pub fn is_assumed(&self, uid: &str) -> bool {
        self.pods.get(uid).is_some_and(|placed| placed.is_assumed)
    }

    /// Returns the node on which room is kept for this pending pod.
    #[must_use]
    pub fn nominated_node(&self, uid: &str) -> Option<NodeId> {
        self.node_id(self.nomination(uid)?)
    }

    /// Returns the name of the pod's nominated node, which need not exist.
    pub(crate) fn nomination(&self, uid: &str) -> Option<&str> {
        self.nominations.get(uid).map(String::as_str)
    }

    /// Returns whether any nominated pod has required anti-affinity. If none has, that check can be skipped.
    #[must_use]
    pub fn has_nominated_anti_affinity(&self) -> bool {
        self.repelling_nominations > 0
    }

    /// Returns the lowest priority of the pods on nodes.
    #[must_use]
    pub fn lowest_priority(&self) -> Option<i32> {
        self.priorities.keys().next().copied()
    }

    /// Returns the labels of the namespaces, for namespace selectors.
    #[must_use]
    pub fn namespaces(&self) -> &NamespaceLabels {
        &self.namespaces
    }

    /// Returns what the nodes report about an image, or `None` if none has it.
    #[must_use]
    pub fn image(&self, name: &str) -> Option<&Image> {
        self.images.get(name)
    }

    /// Returns the current counts of a subject. Only the first call for it visits pods.
    #[must_use]
    pub fn counter(&self, subject: Subject, topology: Topology) -> Arc<Counter> {
        self.counters.borrow_mut().get(self, subject, topology)
    }

    /// Returns the distinct affinity terms of pods on nodes that select `pod`.
    pub fn terms_selecting<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = &'a Arc<AffinityTerm>> {
        self.pods.candidate_terms(pod).into_iter().filter(|term| term.query.matches(pod, &self.namespaces))
    }

    /// Returns how many pods on nodes mount the PVC.
    #[must_use]
    pub fn users_of_claim(&self, key: &ObjectKey) -> usize {
        self.pods.users_of_claim(key)
    }

    pub(crate) fn budgets(&self, namespace: &str) -> impl Iterator<Item = &Budget> {
        self.budgets.get(namespace).into_iter().flat_map(BTreeMap::values)
    }

    pub(crate) fn budgets_generation(&self) -> u64 {
        self.budgets_generation
    }
}

/// Changes of nodes, namespaces and budgets.
impl Cluster {
    fn node_mut(&mut self, id: NodeId) -> &mut NodeInfo {
        self.changes += 1;
        self.generations[id.index()] = self.changes;
        &mut self.nodes[id.index()]
    }

    /// Adds or updates a node. Returns whether the change can make a pod schedulable, which a heartbeat cannot.
    pub(crate) fn set_node(&mut self, node: &Arc<Node>) -> bool {
        let known = self.node_id(node.name());
        let id = known.unwrap_or_else(|| self.allocate_id(node.name()));
        let old = self[id].node.clone();
        let is_moved = known.is_none() || old.metadata.labels != node.metadata.labels || taints(&old) != taints(node);
        if is_moved {
            self.leave_zone(id);
            self.zones.entry(zone_of(node)).or_default().insert(id);
        }
        if images_of(&old) != images_of(node) {
            self.replace_images(id, images_of(&old), images_of(node));
        }
        let allocatable = self[id].allocatable.clone();
        let sockets = self[id].host_sockets.clone();
        self.node_mut(id).set_node(node.clone());
        for pod in self.awaiting_node.remove(node.name()).into_iter().flat_map(BTreeMap::into_values) {
            self.place(Placed { pod, node: id, is_assumed: false });
        }
        if let Some(pods) = self.nominated_awaiting_node.remove(node.name()) {
            self.node_mut(id).nominated = pods;
        }
        let features = |node: &Node| node.status.as_ref().and_then(|status| status.declared_features.clone());
        is_moved
            || old.spec != node.spec
            || allocatable != self[id].allocatable
            || sockets != self[id].host_sockets
            || features(&old) != features(node)
    }

    fn allocate_id(&mut self, name: &str) -> NodeId {
        let id = self.free_ids.pop().unwrap_or_else(|| {
            self.nodes.push(NodeInfo::default());
            self.generations.push(0);
            NodeId((self.nodes.len() - 1) as u32)
        });
        self.ids.insert(name.to_owned(), id);
        id
    }

    fn leave_zone(&mut self, id: NodeId) {
        let zone = zone_of(&self[id].node);
        if self.zones.get_mut(&zone).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.zones.remove(&zone);
        }
        self.search_order.take();
        self.counters.get_mut().nodes_changed();
    }

    fn replace_images(&mut self, id: NodeId, old: &[ContainerImage], new: &[ContainerImage]) {
        for name in old.iter().flat_map(|image| image.names.iter().flatten()) {
            if self.images.get_mut(name).is_some_and(|image| image.nodes.remove(&id) && image.nodes.is_empty()) {
                self.images.remove(name);
            }
        }
        for image in new {
            let first = || Image { bytes: image.size_bytes.unwrap_or_default(), nodes: HashSet::default() };
            for name in image.names.iter().flatten() {
                self.images.entry(name.clone()).or_insert_with(first).nodes.insert(id);
            }
        }
    }

    /// Removes a node. Its pods and nominations count again if it comes back.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(id) = self.ids.remove(name) else { return };
        for pod in self[id].pods.clone() {
            if self.unplace(pod.uid()).is_some_and(|placed| !placed.is_assumed) {
                self.awaiting_node.entry(name.to_owned()).or_default().insert(pod.uid().to_owned(), pod);
            }
        }
        self.leave_zone(id);
        let old = std::mem::take(self.node_mut(id));
        self.replace_images(id, images_of(&old.node), &[]);
        if !old.nominated.is_empty() {
            self.nominated_awaiting_node.insert(name.to_owned(), old.nominated);
        }
        self.free_ids.push(id);
    }

    /// Returns whether the labels changed.
    pub(crate) fn apply_namespace(&mut self, namespace: &Namespace, exists: bool) -> bool {
        let name = namespace.name();
        let old = match exists {
            true => self.namespaces.insert(name.to_owned(), namespace.metadata.labels.clone().unwrap_or_default()),
            false => self.namespaces.remove(name),
        };
        let new = self.namespaces.get(name);
        self.counters.get_mut().namespace_changed(old.as_ref(), new);
        old.as_ref() != new
    }

    pub(crate) fn apply_budget(&mut self, object: &Arc<PodDisruptionBudget>, exists: bool) {
        self.budgets_generation += 1;
        let budgets = self.budgets.entry(object.namespace().to_owned()).or_default();
        let selector = select::compile_opt(object.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
        if exists && !selector.is_everything() {
            budgets.insert(object.name().to_owned(), Budget { object: object.clone(), selector });
        } else {
            budgets.remove(object.name());
        }
        if budgets.is_empty() {
            self.budgets.remove(object.namespace());
        }
    }
}

/// Changes of pods.
impl Cluster {
    /// Adds or updates a pod that the API shows on a node.
    pub(crate) fn set_pod(&mut self, pod: Arc<PodInfo>, node_name: &str) {
        self.clear_nomination(pod.uid());
        let node = self.node_id(node_name);
        let is_indexed_alike = |old: &PodInfo| {
            old.labels() == pod.labels()
                && old.is_deleting() == pod.is_deleting()
                && (old.requests == pod.requests && old.nonzero == pod.nonzero)
        };
        if let Some(placed) = self.pods.get_mut(pod.uid())
            && Some(placed.node) == node
            && is_indexed_alike(&placed.pod)
        {
            placed.is_assumed = false;
            let old = std::mem::replace(&mut placed.pod, pod.clone());
            let node = placed.node;
            if let Some(slot) = self.node_mut(node).pods.iter_mut().find(|other| Arc::ptr_eq(other, &old)) {
                *slot = pod;
            }
            return;
        }
        self.unplace(pod.uid());
        match node {
            Some(node) => self.place(Placed { pod, node, is_assumed: false }),
            None => drop(self.awaiting_node.entry(node_name.to_owned()).or_default().insert(pod.uid().to_owned(), pod)),
        }
    }

    /// Removes a pod and its nomination. Returns whether that frees anything on a node.
    pub(crate) fn remove_pod(&mut self, uid: &str, node_name: &str) -> bool {
        if self.awaiting_node.get_mut(node_name).is_some_and(|pods| pods.remove(uid).is_some() && pods.is_empty()) {
            self.awaiting_node.remove(node_name);
        }
        self.clear_nomination(uid) | self.unplace(uid).is_some()
    }

    /// Counts the pod on the node before its binding is observed.
    pub(crate) fn assume(&mut self, pod: Arc<PodInfo>, node: NodeId) {
        self.remove_pod(pod.uid(), "");
        self.place(Placed { pod, node, is_assumed: true });
    }

    fn place(&mut self, placed: Placed) {
        *self.priorities.entry(placed.pod.priority()).or_default() += 1;
        self.counters.get_mut().count(&placed.pod, placed.node, 1, &self.namespaces);
        self.node_mut(placed.node).add_pod(placed.pod.clone());
        self.pods.insert(placed);
    }

    fn unplace(&mut self, uid: &str) -> Option<Placed> {
        let placed = self.pods.remove(uid)?;
        let count = self.priorities.entry(placed.pod.priority()).or_insert(1);
        *count -= 1;
        if *count == 0 {
            self.priorities.remove(&placed.pod.priority());
        }
        self.counters.get_mut().count(&placed.pod, placed.node, -1, &self.namespaces);
        self.node_mut(placed.node).remove_pod(&placed.pod);
        Some(placed)
    }

    /// Keeps room on the node for a pending pod, against pods of the same or lower priority.
    pub(crate) fn nominate(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.clear_nomination(pod.uid());
        self.nominations.insert(pod.uid().to_owned(), node.to_owned());
        self.repelling_nominations += usize::from(is_repelling(&pod));
        self.nominated_mut(node).push(pod);
    }

    /// Returns whether the pod was nominated.
    pub(crate) fn clear_nomination(&mut self, uid: &str) -> bool {
        let Some(node) = self.nominations.remove(uid) else { return false };
        let pods = self.nominated_mut(&node);
        let removed = pods.extract_if(.., |pod| pod.uid() == uid).next();
        if pods.is_empty() {
            self.nominated_awaiting_node.remove(&node);
        }
        self.repelling_nominations -= usize::from(removed.is_some_and(|pod| is_repelling(&pod)));
        true
    }

    fn nominated_mut(&mut self, node: &str) -> &mut Vec<Arc<PodInfo>> {
        match self.node_id(node) {
            Some(id) => &mut self.node_mut(id).nominated,
            None => self.nominated_awaiting_node.entry(node.to_owned()).or_default(),
        }
    }
}
