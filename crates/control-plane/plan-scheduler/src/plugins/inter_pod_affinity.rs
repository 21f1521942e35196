//! InterPodAffinity: pod affinity and anti-affinity.
//! Source: `pkg/scheduler/framework/plugins/interpodaffinity`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{INTER_POD_AFFINITY, SCORE_MAX, State};
use crate::cluster::Cluster;
use crate::info::{AffinityTerm, NamespaceLabels, NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

/// A topology key and value.
type Domain = (String, String);

/// Selects one of the maps in [`Counts`].
type CountsField = fn(&mut Counts) -> &mut BTreeMap<Domain, i64>;

/// Counts of matching pods per topology domain.
#[derive(Debug, Clone)]
pub struct Counts {
    pod: Arc<PodInfo>,
    namespaces: Arc<NamespaceLabels>,
    /// Existing pods whose anti-affinity terms match the incoming pod.
    existing_anti_affinity: BTreeMap<Domain, i64>,
    /// Existing pods that match all affinity terms of the incoming pod.
    affinity: BTreeMap<Domain, i64>,
    /// Existing pods that match an anti-affinity term of the incoming pod.
    anti_affinity: BTreeMap<Domain, i64>,
}

fn domain(term: &AffinityTerm, node: &NodeInfo) -> Option<Domain> {
    Some((term.topology_key.clone(), node.label(&term.topology_key)?.to_owned()))
}

impl Counts {
    #[must_use]
    pub fn new(cluster: &Cluster, pod: &Arc<PodInfo>) -> Self {
        let mut counts = Self {
            pod: pod.clone(),
            namespaces: Arc::new(if needs_namespaces(cluster, pod) {
                cluster.namespaces.clone()
            } else {
                BTreeMap::new()
            }),
            existing_anti_affinity: BTreeMap::new(),
            affinity: BTreeMap::new(),
            anti_affinity: BTreeMap::new(),
        };
        let has_terms = !pod.affinity.is_empty() || !pod.anti_affinity.is_empty();
        for node in cluster.nodes() {
            for other in &node.pods {
                if has_terms || !other.anti_affinity.is_empty() {
                    counts.count(other, node, 1);
                }
            }
        }
        counts
    }

    pub fn count(&mut self, other: &PodInfo, node: &NodeInfo, delta: i64) {
        let namespaces = self.namespaces.clone();
        let pod = self.pod.clone();
        let mut updates: Vec<(CountsField, &AffinityTerm)> = Vec::new();
        for term in other.anti_affinity.iter().filter(|term| term.matches(&pod.pod, &namespaces)) {
            updates.push((|counts| &mut counts.existing_anti_affinity, term));
        }
        if !pod.affinity.is_empty() && pod.affinity.iter().all(|term| term.matches(&other.pod, &namespaces)) {
            pod.affinity.iter().for_each(|term| updates.push((|counts| &mut counts.affinity, term)));
        }
        for term in pod.anti_affinity.iter().filter(|term| term.matches(&other.pod, &namespaces)) {
            updates.push((|counts| &mut counts.anti_affinity, term));
        }
        for (map, term) in updates {
            if let Some(domain) = domain(term, node) {
                *map(self).entry(domain).or_default() += delta;
            }
        }
    }
}

fn needs_namespaces(cluster: &Cluster, pod: &PodInfo) -> bool {
    let by_label = |terms: &[AffinityTerm]| terms.iter().any(|term| term.namespace_selector.is_some());
    by_label(&pod.affinity)
        || by_label(&pod.anti_affinity)
        || cluster.nodes().any(|node| node.pods.iter().any(|other| by_label(&other.anti_affinity)))
}

fn has_pods(map: &BTreeMap<Domain, i64>, domain: &Domain) -> bool {
    map.get(domain).is_some_and(|count| *count > 0)
}

pub fn filter(state: &State<'_>, pod: &PodInfo, node: &NodeInfo) -> FilterResult {
    let counts = &state.affinity;
    if !satisfies_affinity(counts, pod, node) {
        return Err(Rejection::unresolvable(INTER_POD_AFFINITY, "node(s) didn't match pod affinity rules"));
    }
    let anti_affinity =
        |term: &AffinityTerm| domain(term, node).is_some_and(|domain| has_pods(&counts.anti_affinity, &domain));
    if pod.anti_affinity.iter().any(anti_affinity) {
        return Err(Rejection::unschedulable(INTER_POD_AFFINITY, "node(s) didn't match pod anti-affinity rules"));
    }
    let repelled = counts
        .existing_anti_affinity
        .iter()
        .any(|((key, value), count)| *count > 0 && node.label(key) == Some(value.as_str()));
    if repelled {
        let reason = "node(s) didn't satisfy existing pods anti-affinity rules";
        return Err(Rejection::unschedulable(INTER_POD_AFFINITY, reason));
    }
    Ok(())
}

fn satisfies_affinity(counts: &Counts, pod: &PodInfo, node: &NodeInfo) -> bool {
    let mut satisfied = true;
    for term in &pod.affinity {
        let Some(domain) = domain(term, node) else { return false };
        satisfied &= has_pods(&counts.affinity, &domain);
    }
    // The first pod of a group with affinity to itself may go anywhere.
    let is_first = || {
        counts.affinity.values().all(|count| *count <= 0)
            && pod.affinity.iter().all(|term| term.matches(&pod.pod, &counts.namespaces))
    };
    satisfied || is_first()
}

/// Scores nodes from 0 to 100 by the preferred terms of the pod and of existing pods.
#[must_use]
pub fn scores(state: &State<'_>, pod: &PodInfo, nodes: &[&NodeInfo]) -> Vec<i64> {
    let mut by_domain: BTreeMap<Domain, i64> = BTreeMap::new();
    let namespaces = &state.cluster.namespaces;
    let has_terms = !pod.preferred_affinity.is_empty() || !pod.preferred_anti_affinity.is_empty();
    for node in state.cluster.nodes() {
        for other in &node.pods {
            let mut weigh = |terms: &[AffinityTerm], target: &PodInfo, sign: i64| {
                for term in terms.iter().filter(|term| term.matches(&target.pod, namespaces)) {
                    if let Some(domain) = domain(term, node) {
                        *by_domain.entry(domain).or_default() += sign * i64::from(term.weight.max(1));
                    }
                }
            };
            if has_terms {
                weigh(&pod.preferred_affinity, other, 1);
                weigh(&pod.preferred_anti_affinity, other, -1);
            }
            weigh(&other.affinity, pod, 1);
            weigh(&other.preferred_affinity, pod, 1);
            weigh(&other.preferred_anti_affinity, pod, -1);
        }
    }
    let node_score = |node: &&NodeInfo| {
        by_domain.iter().filter(|((key, value), _)| node.label(key) == Some(value.as_str())).map(|(_, sum)| *sum).sum()
    };
    let raw: Vec<i64> = nodes.iter().map(node_score).collect();
    let (low, high) = (raw.iter().copied().min().unwrap_or(0), raw.iter().copied().max().unwrap_or(0));
    raw.into_iter().map(|score| if high == low { 0 } else { SCORE_MAX * (score - low) / (high - low) }).collect()
}
