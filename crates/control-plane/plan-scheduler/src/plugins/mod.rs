//! The scheduler plugins, with upstream's names and order, and their per-cycle state.

pub mod balanced_allocation;
pub mod dynamic_resources;
pub mod fit;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
pub mod node_declared_features;
pub mod node_name;
pub mod node_ports;
pub mod node_unschedulable;
pub mod taint_toleration;
pub mod topology_spread;
pub mod volume_binding;
pub mod volume_restrictions;
pub mod volume_zone;

use std::sync::Arc;

use crate::cluster::Cluster;
use crate::info::{NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

pub const NODE_UNSCHEDULABLE: &str = "NodeUnschedulable";
pub const NODE_NAME: &str = "NodeName";
pub const TAINT_TOLERATION: &str = "TaintToleration";
pub const NODE_AFFINITY: &str = "NodeAffinity";
pub const NODE_PORTS: &str = "NodePorts";
pub const NODE_RESOURCES_FIT: &str = "NodeResourcesFit";
pub const VOLUME_RESTRICTIONS: &str = "VolumeRestrictions";
pub const VOLUME_BINDING: &str = "VolumeBinding";
pub const VOLUME_ZONE: &str = "VolumeZone";
pub const DYNAMIC_RESOURCES: &str = "DynamicResources";
pub const NODE_DECLARED_FEATURES: &str = "NodeDeclaredFeatures";
pub const POD_TOPOLOGY_SPREAD: &str = "PodTopologySpread";
pub const INTER_POD_AFFINITY: &str = "InterPodAffinity";
pub const SCHEDULING_GATES: &str = "SchedulingGates";

/// Highest score of one plugin.
pub const SCORE_MAX: i64 = 100;

/// State computed once per cycle, in the PreFilter phase.
#[derive(Debug, Clone)]
pub struct State<'a> {
    pub cluster: &'a Cluster,
    pub affinity: inter_pod_affinity::Counts,
    pub spread: topology_spread::Counts,
    pub restrictions: volume_restrictions::Counts,
    pub volumes: volume_binding::PodVolumes,
    pub node_names: Option<Vec<String>>,
}

impl<'a> State<'a> {
    /// Fails if the pod cannot run on any node.
    pub fn new(cluster: &'a Cluster, pod: &Arc<PodInfo>) -> Result<Self, Rejection> {
        Ok(Self {
            cluster,
            affinity: inter_pod_affinity::Counts::new(cluster, pod),
            spread: topology_spread::Counts::new(cluster, pod),
            restrictions: volume_restrictions::Counts::new(cluster, pod),
            volumes: volume_binding::PodVolumes::new(cluster, pod)?,
            node_names: node_affinity::named_nodes(pod),
        })
    }

    /// Updates the counts when a preemption dry run adds (`delta` is 1) or removes (-1) a pod.
    pub fn count_pod(&mut self, pod: &PodInfo, node: &NodeInfo, delta: i64) {
        self.affinity.count(pod, node, delta);
        self.spread.count(pod, node, delta);
        self.restrictions.count(pod, delta);
    }
}

/// Runs the filters in upstream's order and returns the first rejection.
pub fn filter(state: &State<'_>, pod: &PodInfo, node: &NodeInfo) -> FilterResult {
    if let Some(names) = &state.node_names
        && !names.iter().any(|name| name == node.name())
    {
        return Err(Rejection::unresolvable(NODE_AFFINITY, "node(s) didn't satisfy plugin(s) [NodeAffinity]"));
    }
    node_unschedulable::filter(pod, node)?;
    node_name::filter(pod, node)?;
    taint_toleration::filter(pod, node)?;
    node_affinity::filter(pod, node)?;
    node_ports::filter(pod, node)?;
    fit::filter(pod, node)?;
    volume_restrictions::filter(&state.restrictions, pod, node)?;
    volume_binding::filter(state, node)?;
    volume_zone::filter(state, node)?;
    topology_spread::filter(state, node)?;
    inter_pod_affinity::filter(state, pod, node)?;
    dynamic_resources::filter(pod)?;
    node_declared_features::filter(pod, node)
}

/// Returns the weighted sum of the plugin scores for each node, in the order of `nodes`.
#[must_use]
pub fn score(state: &State<'_>, pod: &PodInfo, nodes: &[&NodeInfo]) -> Vec<i64> {
    let score_nodes = |score: &dyn Fn(&NodeInfo) -> i64| nodes.iter().map(|node| score(node)).collect::<Vec<_>>();
    let parts: [(i64, Vec<i64>); 7] = [
        (3, normalize(score_nodes(&|node| taint_toleration::score(pod, node)), true)),
        (2, normalize(score_nodes(&|node| node_affinity::score(pod, node)), false)),
        (1, score_nodes(&|node| fit::score(pod, node))),
        (2, topology_spread::scores(state, pod, nodes)),
        (2, inter_pod_affinity::scores(state, pod, nodes)),
        (1, score_nodes(&|node| balanced_allocation::score(pod, node))),
        (1, score_nodes(&|node| image_locality::score(state, pod, node))),
    ];
    let mut totals = vec![0; nodes.len()];
    for (weight, scores) in parts {
        totals.iter_mut().zip(scores).for_each(|(total, score)| *total += weight * score);
    }
    totals
}

/// Scales scores to 0..=100. Source: `helper.DefaultNormalizeScore`.
pub(crate) fn normalize(mut scores: Vec<i64>, reverse: bool) -> Vec<i64> {
    let highest = scores.iter().copied().max().unwrap_or_default();
    for score in &mut scores {
        *score = if highest == 0 { 0 } else { *score * SCORE_MAX / highest };
        if reverse {
            *score = SCORE_MAX - *score;
        }
    }
    scores
}
