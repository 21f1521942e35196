//! NodeAffinity: `nodeSelector` and node affinity.

use std::collections::BTreeSet;

use coracle_plan_core::node::{affinity_allows, selector_matches, term_matches};
use k8s_openapi::api::core::v1;

use super::NODE_AFFINITY;
use crate::cluster::Cluster;
use crate::cluster::query::label_bits;
use crate::info::{NodeInfo, PodInfo};
use crate::plugin::{Plugin, PreFilter, filter, normalize};
use crate::status::Rejection;

/// The plugin that filters and scores nodes by their labels, with its arguments.
#[derive(Debug, Default)]
pub struct NodeAffinity {
    /// Applies to every pod of the profile, in addition to its own.
    pub added: Option<v1::NodeAffinity>,
}

impl Plugin for NodeAffinity {
    fn name(&self) -> &'static str {
        NODE_AFFINITY
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn pre_filter<'a>(&'a self, _cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        if named_nodes(pod).is_some_and(|names| names.is_empty()) {
            return Err(Rejection::unresolvable(NODE_AFFINITY, "pod affinity terms conflict"));
        }
        let added = self.added.as_ref();
        let enforced = added.and_then(|added| added.required_during_scheduling_ignored_during_execution.as_ref());
        let wanted_bits = label_bits(pod.spec().and_then(|spec| spec.node_selector.as_ref()));
        Ok(filter(move |node| {
            let lacks_label = wanted_bits & !node.info.label_bits != 0;
            let reason = if enforced.is_some_and(|selector| !selector_matches(selector, &node.info.node)) {
                "node(s) didn't match scheduler-enforced node affinity"
            } else if lacks_label || pod.spec().is_some_and(|spec| !affinity_allows(spec, &node.info.node)) {
                "node(s) didn't match Pod's node affinity/selector"
            } else {
                return Ok(());
            };
            Err(Rejection::unresolvable(NODE_AFFINITY, reason))
        }))
    }

    fn node_names(&self, pod: &PodInfo) -> Option<Vec<String>> {
        named_nodes(pod)
    }

    /// Sums the weights of the preferred terms that match.
    fn score_node(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        let affinities = pod.node_affinity().into_iter().chain(&self.added);
        let terms = affinities.flat_map(|rules| &rules.preferred_during_scheduling_ignored_during_execution).flatten();
        terms.filter(|term| term_matches(&term.preference, &node.node)).map(|term| i64::from(term.weight)).sum()
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize(scores, false);
    }
}

/// Returns the nodes that required affinity selects by `metadata.name`, if every term does so.
fn named_nodes(pod: &PodInfo) -> Option<Vec<String>> {
    let required = pod.node_affinity()?.required_during_scheduling_ignored_during_execution.as_ref()?;
    let mut names = BTreeSet::new();
    for term in &required.node_selector_terms {
        let mut term_names: Option<BTreeSet<String>> = None;
        for field in term.match_fields.iter().flatten() {
            if field.key == "metadata.name" && field.operator == "In" {
                let listed: BTreeSet<String> = field.values.iter().flatten().cloned().collect();
                term_names =
                    Some(term_names.map_or(listed.clone(), |before| before.intersection(&listed).cloned().collect()));
            }
        }
        names.extend(term_names?);
    }
    Some(names.into_iter().collect())
}
