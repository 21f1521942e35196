//! Counts of pods per node and topology domain. A counter is built when a cycle first asks for it, and then follows
//! each added and removed pod until its last pod is gone or it is evicted.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::node::{selector_matches, taints, tolerates};
use k8s_openapi::api::core::v1::{Node, NodeSelector, Toleration};

use super::query::{AffinityTerm, NamespaceLabels, PodQuery, bloom};
use super::{Cluster, NodeId};
use crate::HashMap;
use crate::info::PodInfo;
use crate::plugin::NodeView;

/// A counter takes up to 8 bytes per node.
const COUNTERS_MAX: usize = 256;
/// A partition takes up to 9 bytes per node.
const PARTITIONS_MAX: usize = 64;
const NO_DOMAIN: u32 = u32::MAX;
/// What a key, a value or a toleration is charged.
const PART_BYTES: usize = 128;

/// What a counter counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// Pods that match all queries.
    Matching(Vec<PodQuery>),
    /// Pods that match and are not terminating.
    Live(PodQuery),
    /// Uses of a term in the pods' specs.
    Term(Arc<AffinityTerm>),
}

impl Subject {
    /// Returns how many times the pod counts.
    #[must_use]
    pub fn weight(&self, pod: &PodInfo, namespaces: &NamespaceLabels) -> i32 {
        match self {
            Self::Matching(queries) => queries.iter().all(|query| query.matches(pod, namespaces)).into(),
            Self::Live(query) => (!pod.is_deleting() && query.matches(pod, namespaces)).into(),
            Self::Term(term) => pod.terms.iter().filter(|own| *own == term).count() as i32,
        }
    }

    /// Counts the keys, values and names that a copy holds.
    fn parts(&self) -> usize {
        let of_query = |query: &PodQuery| {
            let selectors = query.namespace_selector.iter().chain([&query.selector]);
            1 + query.namespaces.len() + selectors.map(coracle_plan_core::select::size).sum::<usize>()
        };
        self.queries().iter().map(of_query).sum()
    }

    fn queries(&self) -> &[PodQuery] {
        match self {
            Self::Matching(queries) => queries,
            Self::Live(query) => std::slice::from_ref(query),
            Self::Term(_) => &[],
        }
    }

    /// Returns the bits that the Bloom filter of every counted pod has.
    fn bits(&self) -> u64 {
        match self {
            Self::Term(term) => bloom([term.hash].into_iter()),
            _ => bloom(self.queries().iter().flat_map(PodQuery::required_labels)),
        }
    }

    fn alternatives(&self) -> Vec<Vec<u64>> {
        match self {
            Self::Term(term) => vec![vec![term.hash]],
            _ => self.queries().iter().flat_map(PodQuery::alternatives).collect(),
        }
    }
}

/// A topology key, and the conditions under which the pods of a node count for its domain.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Topology {
    /// The node label whose values are the domains.
    pub key: String,
    /// Nodes that lack one of these labels do not count.
    pub required_keys: Vec<String>,
    /// If set, nodes that do not match it do not count.
    pub node_selector: Option<BTreeMap<String, String>>,
    /// If set, nodes that do not match it do not count.
    pub node_affinity: Option<NodeSelector>,
    /// If set, nodes with other `NoSchedule` or `NoExecute` taints do not count.
    pub tolerations: Option<Vec<Toleration>>,
}

impl Topology {
    /// Includes all nodes that have the key.
    #[must_use]
    pub fn of_key(key: &str) -> Self {
        Self { key: key.to_owned(), ..Self::default() }
    }

    /// Counts the keys, values and tolerations that a copy holds.
    fn parts(&self) -> usize {
        let terms = self.node_affinity.as_ref().map_or(&[][..], |selector| &selector.node_selector_terms);
        let requirements =
            terms.iter().flat_map(|term| term.match_expressions.iter().chain(&term.match_fields).flatten());
        let values: usize = requirements.map(|one| 1 + one.values.as_ref().map_or(0, Vec::len)).sum();
        let labels = self.node_selector.as_ref().map_or(0, BTreeMap::len);
        self.required_keys.len() + terms.len() + values + labels + self.tolerations.as_ref().map_or(0, Vec::len)
    }

    fn includes(&self, node: &Node) -> bool {
        let is_tolerated = |tolerations: &Vec<Toleration>| {
            taints(node).iter().all(|taint| taint.effect == "PreferNoSchedule" || tolerates(tolerations, taint))
        };
        self.required_keys.iter().all(|key| node.label(key).is_some())
            && self.node_selector.iter().flatten().all(|(key, value)| node.label(key) == Some(value))
            && self.node_affinity.as_ref().is_none_or(|selector| selector_matches(selector, node))
            && self.tolerations.as_ref().is_none_or(is_tolerated)
    }
}

/// The nodes divided into the domains of a topology.
#[derive(Debug)]
struct Partition {
    topology: Topology,
    domain_of: Vec<u32>,
    is_included: Vec<bool>,
    domains: usize,
    /// The domains that have an included node.
    included_domains: Vec<u32>,
}

impl Partition {
    fn new(cluster: &Cluster, topology: Topology) -> Self {
        let mut domain_of = vec![NO_DOMAIN; cluster.id_end()];
        let mut is_included = vec![false; cluster.id_end()];
        let mut ids: HashMap<&str, u32> = HashMap::default();
        let mut included_domains = Vec::new();
        for (id, node) in cluster.nodes.iter().enumerate() {
            let Some(value) = node.label(&topology.key) else { continue };
            let next = ids.len() as u32;
            domain_of[id] = *ids.entry(value).or_insert(next);
            is_included[id] = topology.includes(&node.node);
            included_domains.extend(is_included[id].then_some(domain_of[id]));
        }
        included_domains.sort();
        included_domains.dedup();
        Self { topology, domain_of, is_included, domains: ids.len(), included_domains }
    }
}

/// The pods of a [`Subject`], counted per node and per domain.
#[derive(Debug, Clone)]
pub struct Counter {
    subject: Subject,
    partition: Arc<Partition>,
    by_node: Vec<i32>,
    by_domain: Vec<i32>,
    total: i64,
}

impl Counter {
    /// Returns the node's domain, a number below [`Self::domains`], if it has the topology key.
    #[must_use]
    #[inline]
    pub fn domain(&self, node: NodeId) -> Option<usize> {
        let domain = self.partition.domain_of[node.index()];
        (domain != NO_DOMAIN).then_some(domain as usize)
    }

    /// Returns the number of domains that the counting nodes form.
    #[must_use]
    pub fn domains(&self) -> usize {
        self.partition.domains
    }

    /// Returns the count of the node's domain, if it has the topology key.
    #[must_use]
    #[inline]
    pub fn in_domain_of(&self, node: NodeId) -> Option<i64> {
        self.domain(node).map(|domain| self.by_domain[domain].into())
    }

    /// Returns the count on one node, not on its whole domain.
    #[must_use]
    pub fn on_node(&self, node: NodeId) -> i64 {
        self.by_node[node.index()].into()
    }

    /// Returns the sum over all domains.
    #[must_use]
    pub fn total(&self) -> i64 {
        self.total
    }

    /// Returns the domains that have an included node, with their counts.
    pub fn included(&self) -> impl ExactSizeIterator<Item = (usize, i64)> {
        let domains = self.partition.included_domains.iter().map(|domain| *domain as usize);
        domains.map(|domain| (domain, self.by_domain[domain].into()))
    }

    /// Returns by how much the view's added and removed pods change the count of its domain.
    #[must_use]
    #[inline]
    pub fn delta(&self, cluster: &Cluster, node: &NodeView<'_>) -> i64 {
        if (node.added.is_empty() && node.removed.is_empty()) || !self.partition.is_included[node.id.index()] {
            return 0;
        }
        node.delta(|pod| self.subject.weight(pod, &cluster.namespaces).into())
    }

    fn sum_domains(&mut self, partition: Arc<Partition>) {
        self.by_node.resize(partition.domain_of.len(), 0);
        self.by_domain = vec![0; partition.domains];
        self.total = 0;
        for (node, count) in self.by_node.iter().enumerate() {
            if *count != 0 && partition.is_included[node] {
                self.by_domain[partition.domain_of[node] as usize] += count;
                self.total += i64::from(*count);
            }
        }
        self.partition = partition;
    }
}

#[derive(Debug, Clone)]
struct Entry {
    bits: u64,
    /// The sum of the counts per node.
    pods: i32,
    last_used: u64,
    /// Nodes have changed, so only the counts per node are valid.
    is_stale: bool,
    counter: Arc<Counter>,
}

/// The counters in use.
#[derive(Debug, Clone, Default)]
pub(super) struct Counters {
    entries: Vec<Entry>,
    /// Least recently used first.
    partitions: Vec<Arc<Partition>>,
    uses: u64,
}

impl Counters {
    pub fn get(&mut self, cluster: &Cluster, subject: Subject, topology: Topology) -> Arc<Counter> {
        // Each term or constraint of a pod can repeat all the others, and its tolerations and node affinity.
        coracle_budget::produce(PART_BYTES * (subject.parts() + topology.parts()));

        let bits = subject.bits();
        let is_same = |entry: &Entry| {
            entry.bits == bits && entry.counter.subject == subject && entry.counter.partition.topology == topology
        };
        let index = match self.entries.iter().position(is_same) {
            Some(index) if self.entries[index].is_stale => {
                let partition = self.partition(cluster, topology);
                Arc::make_mut(&mut self.entries[index].counter).sum_domains(partition);
                index
            }
            Some(index) => index,
            None => self.build(cluster, subject, topology),
        };
        self.uses += 1;
        let entry = &mut self.entries[index];
        (entry.last_used, entry.is_stale) = (self.uses, false);
        entry.counter.clone()
    }

    fn build(&mut self, cluster: &Cluster, subject: Subject, topology: Topology) -> usize {
        let oldest = self.entries.iter().enumerate().min_by_key(|(_, entry)| entry.last_used);
        if let Some((index, _)) = oldest.filter(|_| self.entries.len() >= COUNTERS_MAX) {
            self.entries.swap_remove(index);
        }
        let mut by_node = vec![0; cluster.id_end()];
        cluster.pods.visit(&subject.alternatives(), |placed| {
            by_node[placed.node.index()] += subject.weight(&placed.pod, &cluster.namespaces);
        });
        let bits = subject.bits();
        let partition = self.partition(cluster, topology);
        let pods = by_node.iter().sum();
        let mut counter = Counter { subject, partition: partition.clone(), by_node, by_domain: Vec::new(), total: 0 };
        counter.sum_domains(partition);
        self.entries.push(Entry { bits, pods, last_used: 0, is_stale: false, counter: Arc::new(counter) });
        self.entries.len() - 1
    }

    fn partition(&mut self, cluster: &Cluster, topology: Topology) -> Arc<Partition> {
        let partition = match self.partitions.iter().rposition(|partition| partition.topology == topology) {
            Some(index) => self.partitions.remove(index),
            None => Arc::new(Partition::new(cluster, topology)),
        };
        if self.partitions.len() >= PARTITIONS_MAX {
            self.partitions.remove(0);
        }
        self.partitions.push(partition.clone());
        partition
    }

    /// Counts a pod that was added to a node (`sign` is 1) or removed from it (-1).
    pub fn count(&mut self, pod: &PodInfo, node: NodeId, sign: i32, namespaces: &NamespaceLabels) {
        let node = node.index();
        self.entries.retain_mut(|entry| {
            let may_match = entry.bits & !pod.bits == 0;
            let delta = if may_match { sign * entry.counter.subject.weight(pod, namespaces) } else { 0 };
            if delta == 0 {
                return true;
            }
            entry.pods += delta;
            let counter = Arc::make_mut(&mut entry.counter);
            if counter.by_node.len() <= node {
                counter.by_node.resize(node + 1, 0);
            }
            counter.by_node[node] += delta;
            if !entry.is_stale && counter.partition.is_included[node] {
                counter.by_domain[counter.partition.domain_of[node] as usize] += delta;
                counter.total += i64::from(delta);
            }
            entry.pods > 0
        });
    }

    /// Notes that a node was added or removed, or that its labels or taints changed.
    pub fn nodes_changed(&mut self) {
        self.partitions.clear();
        self.entries.iter_mut().for_each(|entry| entry.is_stale = true);
    }

    /// Drops the counters whose result changes with the labels of a namespace.
    pub fn namespace_changed(
        &mut self,
        old: Option<&BTreeMap<String, String>>,
        new: Option<&BTreeMap<String, String>>,
    ) {
        let matches = coracle_plan_core::select::matches;
        self.entries.retain(|entry| {
            let mut selectors = entry.counter.subject.queries().iter().flat_map(|query| &query.namespace_selector);
            selectors.all(|selector| matches(selector, old) == matches(selector, new))
        });
    }
}

#[cfg(test)]
mod tests {
    use coracle_plan_core::select::LabelSelector;
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    #[test]
    fn a_counter_is_dropped_with_its_last_pod() {
        let mut cluster = Cluster::default();
        let mut node = Node::default();
        node.metadata.name = Some("node".to_owned());
        cluster.set_node(&Arc::new(node));
        let add = |cluster: &mut Cluster, uid: &str| {
            let mut pod = Pod::default();
            (pod.metadata.namespace, pod.metadata.uid) = (Some("team".to_owned()), Some(uid.to_owned()));
            cluster.set_pod(Arc::new(PodInfo::new(Arc::new(pod))), "node");
        };
        add(&mut cluster, "earlier");
        let namespaces = vec!["team".to_owned()];
        let query = PodQuery { selector: LabelSelector::default(), namespaces, namespace_selector: None };
        assert_eq!(cluster.counter(Subject::Live(query), Topology::of_key("zone")).by_node, [1]);
        add(&mut cluster, "later");
        let left = ["earlier", "later"].map(|uid| {
            cluster.remove_pod(uid, "node");
            cluster.counters.borrow().entries.len()
        });
        assert_eq!(left, [1, 0]);
    }
}
