//! InterPodAffinity: pod affinity and anti-affinity.
//! Source: `pkg/scheduler/framework/plugins/interpodaffinity`.

use std::sync::Arc;

use super::INTER_POD_AFFINITY;
use crate::cluster::counters::{Counter, Subject, Topology};
use crate::cluster::query::{AffinityTerm, PodQuery, TermKind};
use crate::cluster::{Cluster, NodeId};
use crate::info::PodInfo;
use crate::plugin::{Filter, NodeView, Plugin, PreFilter, SCORE_MAX};
use crate::queue::ClusterEvent;
use crate::status::{FilterResult, Rejection};

/// The plugin that filters and scores nodes by the pods in their topology domains, with its arguments.
#[derive(Debug)]
pub struct InterPodAffinity {
    /// The weight with which the required affinity of an existing pod attracts the pods that it selects.
    pub hard_affinity_weight: i64,
    /// Skips scoring for pods without preferred terms of their own.
    pub ignores_existing_preferences: bool,
}

impl Plugin for InterPodAffinity {
    fn name(&self) -> &'static str {
        INTER_POD_AFFINITY
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::PodRemoved, ClusterEvent::PodAssigned]
    }

    fn pre_filter<'a>(&'a self, cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let queries: Vec<PodQuery> = pod.terms_of(TermKind::Affinity).map(|term| term.query.clone()).collect();
        let matching_all = |term: &Arc<AffinityTerm>| {
            cluster.counter(Subject::Matching(queries.clone()), Topology::of_key(&term.topology_key))
        };
        let repelling = cluster.terms_selecting(pod).filter(|term| term.kind == TermKind::AntiAffinity);
        let counts = Counts {
            cluster,
            pod,
            affinity: pod.terms_of(TermKind::Affinity).map(matching_all).collect(),
            matches_itself: queries.iter().all(|query| query.matches(pod, cluster.namespaces())),
            anti_affinity: pod.terms_of(TermKind::AntiAffinity).map(|term| selected_by(cluster, term)).collect(),
            existing: repelling.map(|term| users_of(cluster, term)).collect(),
        };
        let is_free = counts.affinity.is_empty() && counts.anti_affinity.is_empty() && counts.existing.is_empty();
        if is_free && !cluster.has_nominated_anti_affinity() {
            return Ok(None);
        }
        Ok(Some(Box::new(counts)))
    }

    /// Scores by the pod's preferred terms, and by the terms of existing pods that select it.
    fn score(&self, cluster: &Cluster, pod: &PodInfo, nodes: &[NodeId]) -> Option<Vec<i64>> {
        let preference = |term: &AffinityTerm| match term.kind {
            TermKind::PreferredAffinity => i64::from(term.weight),
            TermKind::PreferredAntiAffinity => -i64::from(term.weight),
            TermKind::Affinity | TermKind::AntiAffinity => 0,
        };
        let own = pod.terms.iter().filter(|term| preference(term) != 0);
        let mut parts: Vec<_> = own.map(|term| (preference(term), selected_by(cluster, term))).collect();
        if parts.is_empty() && self.ignores_existing_preferences {
            return None;
        }
        for term in cluster.terms_selecting(pod) {
            let weight = if term.kind == TermKind::Affinity { self.hard_affinity_weight } else { preference(term) };
            parts.extend((weight != 0).then(|| (weight, users_of(cluster, term))));
        }
        if parts.is_empty() {
            return None;
        }
        let mut scores = vec![0; nodes.len()];
        for (weight, counter) in parts {
            for (score, id) in scores.iter_mut().zip(nodes) {
                *score += weight * counter.in_domain_of(*id).unwrap_or_default();
            }
        }
        let (low, high) = (*scores.iter().min()?, *scores.iter().max()?);
        let scale = |score: i64| (SCORE_MAX as f64 * ((score - low) as f64 / (high - low) as f64)) as i64;
        (high > low).then(|| scores.into_iter().map(scale).collect())
    }
}

fn selected_by(cluster: &Cluster, term: &AffinityTerm) -> Arc<Counter> {
    cluster.counter(Subject::Matching(vec![term.query.clone()]), Topology::of_key(&term.topology_key))
}

fn users_of(cluster: &Cluster, term: &Arc<AffinityTerm>) -> Arc<Counter> {
    cluster.counter(Subject::Term(term.clone()), Topology::of_key(&term.topology_key))
}

/// The counters of the required terms that concern a pod.
struct Counts<'a> {
    cluster: &'a Cluster,
    pod: &'a PodInfo,
    /// For each affinity term of the pod, the existing pods that match all of them.
    affinity: Vec<Arc<Counter>>,
    matches_itself: bool,
    /// For each anti-affinity term of the pod, the existing pods that match it.
    anti_affinity: Vec<Arc<Counter>>,
    /// For each anti-affinity term that selects the pod, the existing pods that have it.
    existing: Vec<Arc<Counter>>,
}

impl Counts<'_> {
    fn is_occupied(&self, counter: &Counter, node: &NodeView<'_>) -> bool {
        counter.in_domain_of(node.id).is_some_and(|count| count + counter.delta(self.cluster, node) > 0)
    }

    fn satisfies_affinity(&self, node: &NodeView<'_>) -> bool {
        // The first pod of a group with affinity to itself may go to any node that has the topology keys.
        let is_first = |counter: &Arc<Counter>| {
            counter.domain(node.id).is_some() && counter.total() + counter.delta(self.cluster, node) == 0
        };
        self.affinity.iter().all(|counter| self.is_occupied(counter, node))
            || (self.matches_itself && self.affinity.iter().all(is_first))
    }

    fn is_repelled(&self, node: &NodeView<'_>) -> bool {
        // A nominated pod's terms have no counter unless an existing pod shares them.
        let mut nominated = node.added.iter().flat_map(|other| other.terms_of(TermKind::AntiAffinity));
        self.existing.iter().any(|counter| self.is_occupied(counter, node))
            || nominated.any(|term| {
                node.info.label(&term.topology_key).is_some() && term.query.matches(self.pod, self.cluster.namespaces())
            })
    }
}

impl Filter for Counts<'_> {
    fn check(&self, node: &NodeView<'_>) -> FilterResult {
        if !self.satisfies_affinity(node) {
            return Err(Rejection::unresolvable(INTER_POD_AFFINITY, "node(s) didn't match pod affinity rules"));
        }
        if self.anti_affinity.iter().any(|counter| self.is_occupied(counter, node)) {
            return Err(Rejection::unschedulable(INTER_POD_AFFINITY, "node(s) didn't match pod anti-affinity rules"));
        }
        if self.is_repelled(node) {
            let reason = "node(s) didn't satisfy existing pods anti-affinity rules";
            return Err(Rejection::unschedulable(INTER_POD_AFFINITY, reason));
        }
        Ok(())
    }
}
