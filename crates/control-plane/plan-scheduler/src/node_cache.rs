//! The results of node-local plugins per pod signature and node. An entry is valid until its node changes, so the
//! replicas of a workload only evaluate the nodes that changed since the previous one.

use std::sync::Arc;

use crate::HashMap;
use crate::cluster::{Cluster, NodeId};
use crate::info::PodInfo;
use crate::preemption::Candidate;
use crate::status::{Rejection, Rejections};

/// A signature takes 48 bytes per node.
const SIGNATURES_MAX: usize = 32;
/// A signature starts anew when it has collected more distinct rejections.
const REJECTIONS_MAX: usize = 256;
/// How many plugins can have their scores cached.
pub const CACHED_SCORES_MAX: usize = 4;

/// The result of the leading node-local filters.
#[derive(Debug, Clone, Copy, Default)]
pub struct Filtered {
    /// Of the node; 0 for an empty entry.
    pub generation: u64,
    pub verdict: Verdict,
}

#[derive(Debug, Clone, Copy, Default)]
pub enum Verdict {
    #[default]
    Passes,
    /// Passes, and the other filters must consider the node's nominated pods.
    PassesWithNominated,
    /// An index into [`Signature::rejections`].
    Rejected(u32),
}

/// The results of `score_node`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Scored {
    pub generation: u64,
    pub scores: [i32; CACHED_SCORES_MAX],
}

/// The results for pods of one signature.
#[derive(Debug, Clone)]
pub struct Signature {
    example: Arc<PodInfo>,
    /// The plugins behind `filtered`. They differ between pods if a plugin that is not node-local precedes one that is.
    local_filters: Vec<&'static str>,
    pub rejections: Rejections,
    pub filtered: Vec<Filtered>,
    pub scored: Vec<Scored>,
    /// Preemption dry runs with the generations of the node and the budgets.
    pub dry_runs: HashMap<NodeId, ((u64, u64), Result<Arc<Candidate>, Rejection>)>,
}

/// The signatures of one profile, most recently used first.
#[derive(Debug, Clone, Default)]
pub struct NodeCache(Vec<Signature>);

impl NodeCache {
    pub fn signature(&mut self, cluster: &Cluster, pod: &Arc<PodInfo>, filters: &[&'static str]) -> &mut Signature {
        let is_same = |known: &Signature| known.example.has_signature_of(pod) && known.local_filters == filters;
        let found = self.0.iter().position(is_same).map(|index| self.0.remove(index));
        let mut signature = found.filter(|found| found.rejections.0.len() <= REJECTIONS_MAX).unwrap_or_else(|| {
            self.0.truncate(SIGNATURES_MAX - 1);
            Signature {
                example: pod.clone(),
                local_filters: filters.to_vec(),
                rejections: Rejections::default(),
                filtered: Vec::new(),
                scored: Vec::new(),
                dry_runs: HashMap::default(),
            }
        });
        signature.filtered.resize(cluster.id_end(), Filtered::default());
        signature.scored.resize(cluster.id_end(), Scored::default());
        self.0.insert(0, signature);
        &mut self.0[0]
    }
}
