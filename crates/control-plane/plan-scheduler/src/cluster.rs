//! The scheduler's cache of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use coracle_api_types::k8s_openapi::api::policy::v1::PodDisruptionBudget;
use coracle_api_types::k8s_openapi::api::storage::v1::StorageClass;
use coracle_plan_core::pod::{is_finished, node_name};

use crate::info::{NamespaceLabels, NodeInfo, PodInfo};

/// The nodes with their assigned and assumed pods, and the other objects that plugins read.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    nodes: BTreeMap<String, NodeInfo>,
    /// The node of each cached pod, by UID.
    assigned: BTreeMap<String, String>,
    /// UIDs of pods that are counted on a node before their binding is observed.
    assumed: BTreeSet<String>,
    /// Pods assigned to nodes that are not in the cache yet.
    awaiting_node: BTreeMap<String, Arc<PodInfo>>,
    /// Pod counts by controller UID and node.
    siblings: BTreeMap<String, BTreeMap<String, i64>>,
    /// Nominated pods and their nodes, by UID.
    pub nominated: BTreeMap<String, (String, Arc<PodInfo>)>,
    pub namespaces: NamespaceLabels,
    pub claims: BTreeMap<ObjectKey, Arc<PersistentVolumeClaim>>,
    pub volumes: BTreeMap<String, Arc<PersistentVolume>>,
    pub classes: BTreeMap<String, Arc<StorageClass>>,
    pub budgets: BTreeMap<ObjectKey, Arc<PodDisruptionBudget>>,
}

impl Cluster {
    #[must_use]
    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.nodes.get(name)
    }

    /// Returns the nodes, ordered by name.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &NodeInfo> {
        self.nodes.values()
    }

    pub fn set_node(&mut self, node: Arc<Node>) {
        let name = node.name().to_owned();
        if let Some(info) = self.nodes.get_mut(&name) {
            return info.set_node(node);
        }
        let mut info = NodeInfo::new(node);
        let adopted: Vec<String> = self
            .awaiting_node
            .iter()
            .filter(|(_, pod)| node_name(&pod.pod) == name)
            .map(|(uid, _)| uid.clone())
            .collect();
        for uid in adopted {
            if let Some(pod) = self.awaiting_node.remove(&uid) {
                self.assigned.insert(uid, name.clone());
                self.count_sibling(&pod, &name, 1);
                info.add_pod(pod);
            }
        }
        self.nodes.insert(name, info);
    }

    pub fn remove_node(&mut self, name: &str) {
        let Some(info) = self.nodes.remove(name) else { return };
        for pod in info.pods {
            let uid = pod.pod.uid().to_owned();
            self.assigned.remove(&uid);
            self.count_sibling(&pod, name, -1);
            if !self.assumed.remove(&uid) {
                self.awaiting_node.insert(uid, pod);
            }
        }
    }

    /// Adds or updates a pod from the API. An unassigned pod is ignored, so it stays assumed if it was.
    pub fn set_pod(&mut self, pod: &Arc<Pod>) {
        let node = node_name(pod);
        if node.is_empty() {
            return;
        }
        let uid = pod.uid().to_owned();
        self.nominated.remove(&uid);
        self.remove_pod(&uid);
        if !is_finished(pod) {
            self.place(node, Arc::new(PodInfo::new(pod.clone())));
        }
    }

    pub fn remove_pod(&mut self, uid: &str) {
        self.assumed.remove(uid);
        self.awaiting_node.remove(uid);
        if let Some(node) = self.assigned.remove(uid)
            && let Some(pod) = self.nodes.get_mut(&node).and_then(|info| info.remove_pod(uid))
        {
            self.count_sibling(&pod, &node, -1);
        }
    }

    fn count_sibling(&mut self, pod: &PodInfo, node: &str, delta: i64) {
        let Some(owner) = pod.spread_owner() else { return };
        let on_nodes = self.siblings.entry(owner.to_owned()).or_default();
        let count = on_nodes.entry(node.to_owned()).or_default();
        *count += delta;
        if *count == 0 {
            on_nodes.remove(node);
        }
        if on_nodes.is_empty() {
            self.siblings.remove(owner);
        }
    }

    /// Returns the nodes that run pods of the same controller, with their counts.
    pub fn siblings(&self, pod: &PodInfo) -> impl Iterator<Item = (&NodeInfo, i64)> {
        let on_nodes = pod.spread_owner().and_then(|owner| self.siblings.get(owner));
        on_nodes.into_iter().flatten().filter_map(move |(node, count)| Some((self.nodes.get(node)?, *count)))
    }

    fn place(&mut self, node: &str, pod: Arc<PodInfo>) {
        let uid = pod.pod.uid().to_owned();
        match self.nodes.get_mut(node) {
            Some(info) => {
                self.assigned.insert(uid, node.to_owned());
                info.add_pod(pod.clone());
                self.count_sibling(&pod, node, 1);
            }
            None => drop(self.awaiting_node.insert(uid, pod)),
        }
    }

    /// Counts the pod on the node before its binding is observed.
    pub fn assume(&mut self, pod: Arc<PodInfo>, node: &str) {
        let uid = pod.pod.uid().to_owned();
        self.nominated.remove(&uid);
        self.remove_pod(&uid);
        self.place(node, pod);
        self.assumed.insert(uid);
    }

    /// Removes an assumed pod after its binding failed.
    pub fn forget(&mut self, uid: &str) {
        if self.assumed.contains(uid) {
            self.remove_pod(uid);
        }
    }

    #[must_use]
    pub fn is_assumed(&self, uid: &str) -> bool {
        self.assumed.contains(uid)
    }
}
