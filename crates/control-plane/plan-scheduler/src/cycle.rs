//! The filtering half of a scheduling cycle: finds the feasible nodes for one pod.
//! Source: `pkg/scheduler/schedule_one.go`.

use std::sync::Arc;

use crate::cluster::{Cluster, NodeId};
use crate::config::Profile;
use crate::explain::Diagnosis;
use crate::info::PodInfo;
use crate::node_cache::{Filtered, NodeCache, Signature, Verdict};
use crate::plugin::{Filter, NodeView};
use crate::status::{FilterResult, Rejection};

/// Filtering continues until at least this many feasible nodes are found. Source: `minFeasibleNodesToFind`.
const FEASIBLE_NODES_MIN: usize = 100;

/// A pod with its prepared filters.
pub struct Cycle<'a> {
    pub cluster: &'a Cluster,
    pub profile: &'a Profile,
    pub pod: &'a Arc<PodInfo>,
    filters: Vec<Box<dyn Filter + 'a>>,
    /// The names of the leading filters that are node-local.
    local: Vec<&'static str>,
    /// The only nodes to examine, and the rejection of the others.
    named: Option<(Vec<NodeId>, Rejection)>,
}

/// Source: `numFeasibleNodesToFind`.
fn feasible_nodes_to_find(nodes: usize, percentage: Option<usize>) -> usize {
    let percentage = percentage.unwrap_or_else(|| 50_usize.saturating_sub(nodes / 125).max(5));
    (nodes * percentage / 100).max(FEASIBLE_NODES_MIN)
}

impl<'a> Cycle<'a> {
    /// Runs the PreFilter phase. Fails if the pod cannot run on any node.
    pub fn new(cluster: &'a Cluster, profile: &'a Profile, pod: &'a Arc<PodInfo>) -> Result<Self, Rejection> {
        let mut cycle = Self { cluster, profile, pod, filters: Vec::new(), local: Vec::new(), named: None };
        for (plugin, filters) in &profile.filters {
            if let Some(filter) = plugin.pre_filter(cluster, pod)?.filter(|_| *filters) {
                if plugin.is_node_local() && filter.is_cacheable() && cycle.local.len() == cycle.filters.len() {
                    cycle.local.push(plugin.name());
                }
                cycle.filters.push(filter);
            }
            if let Some(names) = plugin.node_names(pod) {
                let reason = format!("node(s) didn't satisfy plugin(s) [{}]", plugin.name());
                let ids = names.iter().filter_map(|name| cluster.node_id(name)).collect();
                cycle.named = Some((ids, Rejection::unresolvable(plugin.name(), reason)));
            }
        }
        Ok(cycle)
    }

    /// Returns the cached results for the pod. A pod that names its nodes or has a nominated one is unlike any other.
    pub fn signature<'c>(&self, cache: &'c mut NodeCache) -> Option<&'c mut Signature> {
        let is_unique = self.named.is_some() || self.cluster.nominated_node(self.pod.uid()).is_some();
        (!is_unique).then(|| cache.signature(self.cluster, self.pod, &self.local))
    }

    pub fn is_node_local(&self) -> bool {
        self.local.len() == self.filters.len()
    }

    /// Returns the first error that a filter has met.
    pub fn error(&self) -> Option<String> {
        self.filters.iter().find_map(|filter| filter.error())
    }

    /// Returns the first rejection of the node.
    pub fn check(&self, node: &NodeView<'_>) -> FilterResult {
        let run = |node: &NodeView<'_>| self.filters.iter().try_for_each(|filter| filter.check(node));
        // The pod must fit with and without the nominated pods, as they may never come.
        self.with_nominated(node, run).transpose()?;
        run(node)
    }

    /// Returns the rejections of all plugins, starting with that of [`Self::check`].
    pub fn check_all(&self, id: NodeId) -> Vec<Rejection> {
        let run = |node: &NodeView<'_>| -> Vec<Rejection> {
            self.filters.iter().filter_map(|filter| filter.check(node).err()).collect()
        };
        let node = NodeView::of(self.cluster, id);
        let unnamed = self.named.iter().filter(|(ids, _)| !ids.contains(&id)).map(|(_, rejection)| rejection.clone());
        let mut all: Vec<Rejection> = Vec::new();
        for rejection in unnamed.chain(self.with_nominated(&node, run).into_iter().flatten()).chain(run(&node)) {
            if all.iter().all(|known| known.plugin != rejection.plugin) {
                all.push(rejection);
            }
        }
        all
    }

    /// Runs `check` on the node with its nominated pods of equal or higher priority, if there are any.
    fn with_nominated<T>(&self, node: &NodeView<'_>, check: impl Fn(&NodeView<'_>) -> T) -> Option<T> {
        if node.info.nominated.is_empty() {
            return None;
        }
        let counts = |other: &&Arc<PodInfo>| other.priority() >= self.pod.priority() && other.uid() != self.pod.uid();
        let added: Vec<Arc<PodInfo>> = node.info.nominated.iter().filter(counts).cloned().collect();
        if added.is_empty() {
            return None;
        }
        let mut requested = node.requested.clone();
        added.iter().for_each(|other| requested.add(&other.requests));
        Some(check(&NodeView { added: &added, requested: &requested, ..*node }))
    }

    /// Like [`Self::check`], with an index into the signature's rejections.
    #[inline]
    fn check_cached(&self, signature: &mut Signature, id: NodeId) -> Result<(), u32> {
        let generation = self.cluster.generation(id);
        if signature.filtered[id.index()].generation != generation {
            signature.filtered[id.index()] = Filtered { generation, verdict: self.local_verdict(signature, id) };
        }
        let node = NodeView::of(self.cluster, id);
        let result = match signature.filtered[id.index()].verdict {
            Verdict::Rejected(index) => return Err(index),
            _ if self.is_node_local() => return Ok(()),
            Verdict::PassesWithNominated => self.check(&node),
            Verdict::Passes => self.filters[self.local.len()..].iter().try_for_each(|filter| filter.check(&node)),
        };
        result.map_err(|rejection| signature.rejections.intern(rejection))
    }

    fn local_verdict(&self, signature: &mut Signature, id: NodeId) -> Verdict {
        let run = |node: &NodeView<'_>| self.filters[..self.local.len()].iter().try_for_each(|local| local.check(node));
        let node = NodeView::of(self.cluster, id);
        let result = match self.with_nominated(&node, run) {
            Some(result) => result.map(|()| Verdict::PassesWithNominated),
            None => run(&node).map(|()| Verdict::Passes),
        };
        result.unwrap_or_else(|rejection| Verdict::Rejected(signature.rejections.intern(rejection)))
    }

    /// Returns enough feasible nodes to choose from, and the rejections met on the way. The search continues at
    /// `position`, where the previous one stopped.
    pub fn find_feasible(&self, mut cached: Option<&mut Signature>, position: &mut usize) -> (Vec<NodeId>, Diagnosis) {
        let mut diagnosis = Diagnosis::default();
        if let Some(id) = self.cluster.nominated_node(self.pod.uid())
            && self.check(&NodeView::of(self.cluster, id)).is_ok()
        {
            return (vec![id], diagnosis);
        }
        let nodes = self.named.as_ref().map_or(self.cluster.search_order(), |(ids, _)| ids);
        let wanted = feasible_nodes_to_find(nodes.len(), self.profile.percentage_of_nodes_to_score);
        let (before, after) = nodes.split_at(position.checked_rem(nodes.len()).unwrap_or_default());
        let mut feasible = Vec::with_capacity(wanted.min(nodes.len()));
        for &id in after.iter().chain(before) {
            let result = match &mut cached {
                Some(signature) => self.check_cached(signature, id),
                None => {
                    let result = self.check(&NodeView::of(self.cluster, id));
                    result.map_err(|rejection| diagnosis.rejections.intern(rejection))
                }
            };
            match result {
                Ok(()) => feasible.push(id),
                Err(index) => diagnosis.nodes.push((id, index)),
            }
            if feasible.len() == wanted {
                break;
            }
        }
        *position = (*position + feasible.len() + diagnosis.nodes.len()) % self.cluster.node_count().max(1);
        if let Some(signature) = cached.filter(|_| !diagnosis.nodes.is_empty()) {
            diagnosis.rejections = signature.rejections.clone();
        }
        diagnosis.others = self.named.as_ref().map(|(_, rejection)| rejection.clone());
        (feasible, diagnosis)
    }
}
