//! Selectors over pods, inter-pod affinity terms, and the hashes by which both are indexed.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::selector::Requirement;
use coracle_api_types::Object;
use coracle_plan_core::select::{self, LabelSelector};
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, WeightedPodAffinityTerm};

use crate::hash_of;
use crate::info::PodInfo;

/// A pod with more affinity terms is not scheduled, because the terms of a bound pod cost time in the cycle of each pod
/// that they select.
pub(crate) const TERMS_MAX: usize = 100;

/// Labels by namespace name.
pub type NamespaceLabels = BTreeMap<String, BTreeMap<String, String>>;

/// Selects pods by namespace and labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodQuery {
    /// Must match the pod's labels.
    pub selector: LabelSelector,
    /// The namespaces that are selected by name.
    pub namespaces: Vec<String>,
    /// Selects further namespaces.
    pub namespace_selector: Option<LabelSelector>,
}

impl PodQuery {
    /// Returns whether the pod has matching labels and is in a listed or selected namespace.
    #[must_use]
    pub fn matches(&self, pod: &PodInfo, namespaces: &NamespaceLabels) -> bool {
        let namespace = pod.namespace();
        let is_selected = |selector| select::matches(selector, namespaces.get(namespace));
        select::matches(&self.selector, pod.labels())
            && (self.namespaces.iter().any(|name| name == namespace)
                || self.namespace_selector.as_ref().is_some_and(is_selected))
    }

    /// Returns the hashes of the labels that every matching pod has.
    pub(crate) fn required_labels(&self) -> impl Iterator<Item = u64> {
        self.selector.requirements.iter().filter_map(|requirement| match requirement {
            Requirement::Equals(key, value) => Some(label_hash(key, value)),
            Requirement::In(key, values) if values.len() == 1 => values.first().map(|value| label_hash(key, value)),
            _ => None,
        })
    }

    /// Returns sets of hashes. Every matching pod has exactly one hash of each set.
    pub(crate) fn alternatives(&self) -> Vec<Vec<u64>> {
        let by_label = self.selector.requirements.iter().filter_map(|requirement| match requirement {
            Requirement::Equals(key, value) => Some(vec![label_hash(key, value)]),
            Requirement::In(key, values) => Some(values.iter().map(|value| label_hash(key, value)).collect()),
            _ => None,
        });
        let by_namespace = self.namespaces.iter().map(|name| namespace_hash(name));
        by_label.chain(self.namespace_selector.is_none().then(|| by_namespace.collect())).collect()
    }

    /// Returns a namespace hash and a label hash that every matching pod has, each 0 if there is none.
    pub(crate) fn anchor(&self) -> (u64, u64) {
        let namespace = match (self.namespaces.as_slice(), &self.namespace_selector) {
            ([only], None) => namespace_hash(only),
            _ => 0,
        };
        (namespace, self.required_labels().next().unwrap_or_default())
    }
}

/// The list of a pod's spec that a term is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TermKind {
    /// Required `podAffinity`.
    Affinity,
    /// Required `podAntiAffinity`.
    AntiAffinity,
    /// Preferred `podAffinity`.
    PreferredAffinity,
    /// Preferred `podAntiAffinity`.
    PreferredAntiAffinity,
}

/// One term of inter-pod affinity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AffinityTerm {
    /// Of the other fields.
    pub(crate) hash: u64,
    /// Whether the term attracts or repels, and whether it is required.
    pub kind: TermKind,
    /// The other pods that the term is about.
    pub query: PodQuery,
    /// The node label whose equal values count as the same location.
    pub topology_key: String,
    /// 1 to 100; 0 for required terms.
    pub weight: i32,
}

impl AffinityTerm {
    fn new(kind: TermKind, term: &PodAffinityTerm, weight: i32, pod: &Pod) -> Arc<Self> {
        // The API server merged `matchLabelKeys` and `mismatchLabelKeys` into it, with the labels at the pod's creation.
        let selector = select::compile_opt(term.label_selector.as_ref());
        let mut namespaces = term.namespaces.clone().unwrap_or_default();
        namespaces.sort();
        namespaces.dedup();
        let namespace_selector = term.namespace_selector.as_ref().map(select::compile);
        if namespaces.is_empty() && namespace_selector.is_none() {
            namespaces.push(pod.namespace().to_owned());
        }
        let query = PodQuery { selector, namespaces, namespace_selector };
        let hash = hash_of((kind as u8, query.alternatives(), &term.topology_key, weight));
        Arc::new(Self { hash, kind, query, topology_key: term.topology_key.clone(), weight })
    }
}

pub(crate) fn terms_of(pod: &Pod) -> Vec<Arc<AffinityTerm>> {
    let mut terms = Vec::new();
    let Some(affinity) = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()) else { return terms };
    let mut add = |kinds: [TermKind; 2],
                   required: &Option<Vec<PodAffinityTerm>>,
                   preferred: &Option<Vec<WeightedPodAffinityTerm>>| {
        terms.extend(required.iter().flatten().map(|term| AffinityTerm::new(kinds[0], term, 0, pod)));
        let preferred = preferred.iter().flatten();
        terms.extend(preferred.map(|term| AffinityTerm::new(kinds[1], &term.pod_affinity_term, term.weight, pod)));
    };
    if let Some(rules) = &affinity.pod_affinity {
        add(
            [TermKind::Affinity, TermKind::PreferredAffinity],
            &rules.required_during_scheduling_ignored_during_execution,
            &rules.preferred_during_scheduling_ignored_during_execution,
        );
    }
    if let Some(rules) = &affinity.pod_anti_affinity {
        add(
            [TermKind::AntiAffinity, TermKind::PreferredAntiAffinity],
            &rules.required_during_scheduling_ignored_during_execution,
            &rules.preferred_during_scheduling_ignored_during_execution,
        );
    }
    // A pod can name its node itself. The one term too many marks a pending pod as over the limit.
    terms.truncate(TERMS_MAX + 1);
    terms
}

pub(crate) fn label_hash(key: &str, value: &str) -> u64 {
    hash_of((key, value))
}

pub(crate) fn namespace_hash(name: &str) -> u64 {
    hash_of(name)
}

pub(crate) fn label_hashes(labels: Option<&BTreeMap<String, String>>) -> impl Iterator<Item = u64> {
    labels.into_iter().flatten().map(|(key, value)| label_hash(key, value))
}

/// Sets two bits of a Bloom filter for each hash.
pub(crate) fn bloom(hashes: impl Iterator<Item = u64>) -> u64 {
    hashes.fold(0, |bits, hash| bits | 1 << (hash % 64) | 1 << (hash >> 58))
}

pub(crate) fn label_bits(labels: Option<&BTreeMap<String, String>>) -> u64 {
    bloom(label_hashes(labels))
}

pub(crate) fn bits_of(pod: &Pod, terms: &[Arc<AffinityTerm>]) -> u64 {
    bloom(label_hashes(pod.metadata.labels.as_ref()).chain(terms.iter().map(|term| term.hash)))
}
