//! The interface between the scheduling cycle and its plugins. Source: `k8s.io/kube-scheduler/framework`.

use std::sync::Arc;

use crate::cluster::{Cluster, NodeId};
use crate::info::{NodeInfo, PodInfo};
use crate::object::Source;
use crate::plugins::dynamic_resources::DeviceWrite;
use crate::plugins::volume_binding::VolumeAction;
use crate::queue::ClusterEvent;
use crate::resources::Resources;
use crate::status::{FilterResult, Rejection};

/// Highest score of one plugin.
pub const SCORE_MAX: i64 = 100;

/// A filter for one pod; `None` if all nodes pass, and an error if none can.
pub type PreFilter<'a> = Result<Option<Box<dyn Filter + 'a>>, Rejection>;

/// A scheduler plugin. It holds only its arguments; state belongs to the [`Cluster`].
pub trait Plugin: std::fmt::Debug + Send + Sync {
    /// Upstream's name of the plugin.
    fn name(&self) -> &'static str;

    /// Names the objects that must be known before the pod can be scheduled.
    fn needs(&self, _pod: &PodInfo) -> Option<Source> {
        None
    }

    /// The events after which a pod that this plugin rejected is tried again.
    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node]
    }

    /// Whether the results depend only on one [`NodeInfo`] and on [`PodInfo::has_signature_of`], and a further pod on the
    /// node never turns a rejection into a pass. They are then cached, and [`Self::score_node`] replaces [`Self::score`].
    fn is_node_local(&self) -> bool {
        false
    }

    /// Prepares the filter for a pod.
    fn pre_filter<'a>(&'a self, _cluster: &'a Cluster, _pod: &'a PodInfo) -> PreFilter<'a> {
        Ok(None)
    }

    /// Limits the search to the nodes with these names.
    fn node_names(&self, _pod: &PodInfo) -> Option<Vec<String>> {
        None
    }

    /// Runs before preemption when no node fits.
    fn post_filter(&self, _cluster: &Cluster, _pod: &PodInfo) -> PostFilter {
        PostFilter::default()
    }

    /// Scores each of the feasible nodes from 0 to [`SCORE_MAX`]. `None` stands for all zero.
    fn score(&self, _cluster: &Cluster, _pod: &PodInfo, _nodes: &[NodeId]) -> Option<Vec<i64>> {
        None
    }

    /// Returns the score of a node-local plugin, before [`Self::normalize`].
    fn score_node(&self, _pod: &PodInfo, _node: &NodeInfo) -> i64 {
        0
    }

    /// Scales the results of [`Self::score_node`] to at most [`SCORE_MAX`].
    fn normalize(&self, _scores: &mut [i64]) {}

    /// Records in the cluster what the pod takes on the selected node. Returns the writes that must precede the binding.
    fn reserve(&self, _cluster: &mut Cluster, _pod: &PodInfo, _node: NodeId) -> Result<Vec<Write>, Rejection> {
        Ok(Vec::new())
    }

    /// Undoes [`Self::reserve`] after a failure. `writes` are those of all plugins; some may have been made.
    fn unreserve(&self, _cluster: &mut Cluster, _pod: &PodInfo, _writes: &[Write]) {}
}

/// Decides whether one pod fits a node.
pub trait Filter {
    /// Accepts the node, or says why the pod does not fit there.
    fn check(&self, node: &NodeView<'_>) -> FilterResult;

    /// `false` if, for this pod, a node-local plugin depends on more than the node.
    fn is_cacheable(&self) -> bool {
        true
    }

    /// An error that a check has met. It fails the attempt, even if other nodes fit.
    fn error(&self) -> Option<String> {
        None
    }
}

impl<F: Fn(&NodeView<'_>) -> FilterResult> Filter for F {
    fn check(&self, node: &NodeView<'_>) -> FilterResult {
        self(node)
    }
}

/// Wraps a closure as the result of [`Plugin::pre_filter`].
pub fn filter<'a>(check: impl Fn(&NodeView<'_>) -> FilterResult + 'a) -> Option<Box<dyn Filter + 'a>> {
    Some(Box::new(check))
}

/// An API write that a plugin asks for.
#[derive(Debug, Clone)]
pub enum Write {
    /// Binds or provisions a PVC.
    Volume(VolumeAction),
    /// Changes a ResourceClaim.
    Devices(DeviceWrite),
}

/// What a plugin does for a pod that fits no node.
#[derive(Debug, Clone, Default)]
pub struct PostFilter {
    /// Is added to the failure message, unless empty.
    pub message: String,
    /// Writes that may make the pod schedulable. If there are any, no pod is preempted.
    pub writes: Vec<Write>,
}

/// A node as a filter sees it: possibly with nominated pods added and preemption victims removed.
#[derive(Debug, Clone, Copy)]
pub struct NodeView<'a> {
    /// The node's index in the cache and its counters.
    pub id: NodeId,
    /// The node as it is cached, without `added` and `removed`.
    pub info: &'a NodeInfo,
    /// Pods that count as if they were on the node.
    pub added: &'a [Arc<PodInfo>],
    /// Pods of `info` that count as gone.
    pub removed: &'a [Arc<PodInfo>],
    /// The sum of the requests of [`Self::pods`].
    pub requested: &'a Resources,
}

impl<'a> NodeView<'a> {
    /// Returns the node as it is.
    #[must_use]
    pub fn of(cluster: &'a Cluster, id: NodeId) -> Self {
        let info = &cluster[id];
        Self { id, info, added: &[], removed: &[], requested: &info.requested }
    }

    /// Iterates over the node's pods, without the removed ones and with the added ones.
    pub fn pods(&self) -> impl Iterator<Item = &'a Arc<PodInfo>> + use<'a> {
        let removed = self.removed;
        let kept = self.info.pods.iter().filter(move |pod| !removed.iter().any(|other| Arc::ptr_eq(pod, other)));
        kept.chain(self.added)
    }

    /// Returns the number of [`Self::pods`], without iterating.
    #[must_use]
    pub fn pod_count(&self) -> usize {
        self.info.pods.len() + self.added.len() - self.removed.len()
    }

    /// Returns by how much the added and removed pods change a sum over the node's pods.
    #[inline]
    pub fn delta(&self, weight: impl Fn(&PodInfo) -> i64) -> i64 {
        let sum = |pods: &[Arc<PodInfo>]| pods.iter().map(|pod| weight(pod)).sum::<i64>();
        sum(self.added) - sum(self.removed)
    }
}

/// Scales scores to 0..=100. Source: `helper.DefaultNormalizeScore`.
pub fn normalize(scores: &mut [i64], reverse: bool) {
    let highest = scores.iter().copied().max().unwrap_or_default();
    if highest == 0 {
        return scores.fill(if reverse { SCORE_MAX } else { 0 });
    }
    for score in scores {
        let scaled = *score * SCORE_MAX / highest;
        *score = if reverse { SCORE_MAX - scaled } else { scaled };
    }
}
