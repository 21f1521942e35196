//! The scheduling cycle: filters and scores the nodes for one pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::rng::Rng;

use crate::cluster::Cluster;
use crate::explain;
use crate::info::{NodeInfo, PodInfo};
use crate::plugins::{self, State};
use crate::preemption::{self, Nomination};
use crate::status::{Code, Rejection};

/// Filtering continues until at least this many feasible nodes are found. Source: `minFeasibleNodesToFind`.
const FEASIBLE_NODES_MIN: usize = 100;

/// Outcome of a cycle.
#[derive(Debug, Clone)]
pub enum Decision {
    Bind {
        node: String,
        /// How to bind or provision the pod's unbound PVCs.
        volumes: Vec<plugins::volume_binding::VolumeAction>,
    },
    Reject(Box<SchedulingFailure>),
}

/// Why no node fits, and the result of preemption.
#[derive(Debug, Clone)]
pub struct SchedulingFailure {
    /// The message for the event and the condition, in upstream's wording.
    pub message: String,
    /// The plugins that rejected the pod, which determine the events that requeue it.
    pub plugins: BTreeSet<&'static str>,
    pub nomination: Nomination,
}

/// The rejections of one cycle.
#[derive(Debug, Clone, Default)]
pub struct Diagnosis {
    pub by_node: BTreeMap<String, Rejection>,
    /// A rejection in the PreFilter phase.
    pub pre_filter: Option<Rejection>,
}

/// Selects a node for the pod.
#[must_use]
pub fn schedule(cluster: &Cluster, pod: &Arc<PodInfo>, rng: &mut Rng) -> Decision {
    if cluster.nodes().len() == 0 {
        return Decision::Reject(Box::new(SchedulingFailure {
            message: "no nodes available to schedule pods".to_owned(),
            plugins: BTreeSet::from([plugins::NODE_UNSCHEDULABLE]),
            nomination: Nomination::Clear,
        }));
    }
    let mut diagnosis = Diagnosis::default();
    let state = match State::new(cluster, pod) {
        Ok(state) => state,
        Err(rejection) => {
            diagnosis.pre_filter = Some(rejection);
            return unschedulable(cluster, pod, None, diagnosis);
        }
    };
    let feasible = find_feasible(cluster, &state, pod, &mut diagnosis, rng);
    match feasible.as_slice() {
        [] => unschedulable(cluster, pod, Some(&state), diagnosis),
        [only] => bind(cluster, pod, only),
        _ => bind(cluster, pod, select_best(&state, pod, &feasible, rng)),
    }
}

fn bind(cluster: &Cluster, pod: &PodInfo, node: &NodeInfo) -> Decision {
    Decision::Bind { node: node.name().to_owned(), volumes: plugins::volume_binding::choose(cluster, pod, node) }
}

/// Source: `numFeasibleNodesToFind`.
fn feasible_nodes_to_find(nodes: usize) -> usize {
    if nodes < FEASIBLE_NODES_MIN {
        return nodes;
    }
    let percentage = 50_usize.saturating_sub(nodes / 125).max(5);
    (nodes * percentage / 100).max(FEASIBLE_NODES_MIN)
}

fn find_feasible<'a>(
    cluster: &'a Cluster,
    state: &State<'_>,
    pod: &Arc<PodInfo>,
    diagnosis: &mut Diagnosis,
    rng: &mut Rng,
) -> Vec<&'a NodeInfo> {
    // Prefer the nominated node if the pod fits there.
    if let Some((nominated, _)) = cluster.nominated.get(pod.pod.uid())
        && let Some(node) = cluster.node(nominated)
        && fits(cluster, state, pod, node).is_ok()
    {
        return vec![node];
    }
    let count = cluster.nodes().len();
    let target = feasible_nodes_to_find(count);
    let start = if target < count { rng.below(count) } else { 0 };
    let mut feasible = Vec::new();
    for node in cluster.nodes().skip(start).chain(cluster.nodes().take(start)) {
        match fits(cluster, state, pod, node) {
            Ok(()) => feasible.push(node),
            Err(rejection) => drop(diagnosis.by_node.insert(node.name().to_owned(), rejection)),
        }
        if feasible.len() == target {
            break;
        }
    }
    feasible
}

/// Runs the filters with and without the node's nominated pods of equal or higher priority.
fn fits(cluster: &Cluster, state: &State<'_>, pod: &Arc<PodInfo>, node: &NodeInfo) -> Result<(), Rejection> {
    let nominated = cluster.nominated.iter().filter(|(uid, (name, other))| {
        name == node.name() && uid.as_str() != pod.pod.uid() && other.priority() >= pod.priority()
    });
    let mut with_nominated = None;
    for (_, (_, other)) in nominated {
        with_nominated.get_or_insert_with(|| node.clone()).add_pod(other.clone());
    }
    if let Some(with_nominated) = &with_nominated {
        plugins::filter(state, pod, with_nominated)?;
    }
    plugins::filter(state, pod, node)
}

fn select_best<'a>(state: &State<'_>, pod: &PodInfo, feasible: &[&'a NodeInfo], rng: &mut Rng) -> &'a NodeInfo {
    let scores = plugins::score(state, pod, feasible);
    let highest = scores.iter().max().copied().unwrap_or_default();
    let ties: Vec<&NodeInfo> =
        feasible.iter().zip(&scores).filter(|(_, score)| **score == highest).map(|(node, _)| *node).collect();
    ties.get(rng.below(ties.len())).copied().unwrap_or(feasible[0])
}

fn unschedulable(cluster: &Cluster, pod: &Arc<PodInfo>, state: Option<&State<'_>>, diagnosis: Diagnosis) -> Decision {
    let (nomination, note) = match state {
        Some(state) => preemption::try_preempt(cluster, state, pod, &diagnosis),
        None => preemption::not_helpful(cluster, pod),
    };
    let plugins = diagnosis.by_node.values().chain(&diagnosis.pre_filter).map(|rejection| rejection.plugin).collect();
    let message = explain::fit_error(cluster.nodes().len(), &diagnosis, &note);
    Decision::Reject(Box::new(SchedulingFailure { message, plugins, nomination }))
}

/// Returns whether preemption could resolve the rejection.
#[must_use]
pub fn is_resolvable(rejection: &Rejection) -> bool {
    rejection.code == Code::Unschedulable
}
