//! PodTopologySpread: spreads pods evenly across topology domains.
//! Source: `pkg/scheduler/framework/plugins/podtopologyspread`.

use std::sync::Arc;

use coracle_api_meta::selector::Requirement;
use coracle_api_types::Object;
use coracle_plan_core::select::{LabelSelector, compile_opt, matches};
use k8s_openapi::api::core::v1::TopologySpreadConstraint;

use super::POD_TOPOLOGY_SPREAD;
use crate::cluster::counters::{Counter, Subject, Topology};
use crate::cluster::query::PodQuery;
use crate::cluster::{Cluster, NodeId};
use crate::info::PodInfo;
use crate::object::Source;
use crate::plugin::{NodeView, Plugin, PreFilter, SCORE_MAX, filter};
use crate::queue::ClusterEvent;
use crate::status::{FilterResult, Rejection};

const HOST_NAME: &str = "kubernetes.io/hostname";
/// The `whenUnsatisfiable` of constraints that filter.
pub const HARD: &str = "DoNotSchedule";
/// The `whenUnsatisfiable` of constraints that only score.
pub const SOFT: &str = "ScheduleAnyway";

/// The plugin PodTopologySpread, with its arguments.
#[derive(Debug)]
pub struct TopologySpread {
    /// For pods without constraints. They select the pods of the same Services and controller.
    pub defaults: Vec<TopologySpreadConstraint>,
    /// The defaults are the built-in ones, which also apply to nodes that lack one of their keys.
    pub is_system_default: bool,
}

impl Plugin for TopologySpread {
    fn name(&self) -> &'static str {
        POD_TOPOLOGY_SPREAD
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::PodRemoved, ClusterEvent::PodAssigned]
    }

    fn needs(&self, pod: &PodInfo) -> Option<Source> {
        let has_labels = pod.labels().is_some_and(|labels| !labels.is_empty());
        (has_labels && specified(pod).is_empty() && !self.defaults.is_empty()).then_some(Source::Workloads)
    }

    fn pre_filter<'a>(&'a self, cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let limits: Vec<Limit<'_>> = self.constraints(cluster, pod, HARD).into_iter().map(Limit::new).collect();
        if limits.is_empty() {
            return Ok(None);
        }
        Ok(filter(move |node| limits.iter().try_for_each(|limit| limit.check(cluster, node))))
    }

    /// Fewer matching pods in a node's domains score higher.
    fn score(&self, cluster: &Cluster, pod: &PodInfo, nodes: &[NodeId]) -> Option<Vec<i64>> {
        let constraints = self.constraints(cluster, pod, SOFT);
        if constraints.is_empty() {
            return None;
        }
        let requires_keys = self.requires_keys(pod);
        let is_scored = |id: NodeId| !requires_keys || constraints.iter().all(|own| own.counter.domain(id).is_some());
        let scored: Vec<NodeId> = nodes.iter().copied().filter(|id| is_scored(*id)).collect();
        let mut sums = vec![0.0; scored.len()];
        constraints.iter().for_each(|constraint| constraint.add_scores(&scored, &mut sums));
        // Rounds like `f64::round`, which is a library call, as the sums are not negative.
        let raw: Vec<i64> =
            sums.into_iter().map(|sum| sum as i64 + i64::from(sum - (sum as i64) as f64 >= 0.5)).collect();
        let (low, high) = (*raw.iter().min()?, *raw.iter().max()?);
        let scale = |score: i64| if score == low { SCORE_MAX } else { SCORE_MAX * (high + low - score) / high };
        let mut raw = raw.into_iter();
        Some(nodes.iter().map(|id| if is_scored(*id) { raw.next().map_or(0, scale) } else { 0 }).collect())
    }
}

fn specified(pod: &PodInfo) -> &[TopologySpreadConstraint] {
    pod.spec().and_then(|spec| spec.topology_spread_constraints.as_deref()).unwrap_or_default()
}

fn own_selector(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> LabelSelector {
    let mut selector = compile_opt(constraint.label_selector.as_ref());
    for key in constraint.match_label_keys.iter().flatten() {
        selector
            .requirements
            .extend(pod.pod().label(key).map(|value| Requirement::Equals(key.clone(), value.to_owned())));
    }
    selector
}

impl TopologySpread {
    /// Source: `systemDefaultConstraints`.
    #[must_use]
    pub fn system_default() -> Self {
        let constraint = |(key, max_skew): (&str, i32)| TopologySpreadConstraint {
            topology_key: key.to_owned(),
            max_skew,
            when_unsatisfiable: SOFT.to_owned(),
            ..TopologySpreadConstraint::default()
        };
        let defaults = [(HOST_NAME, 3), ("topology.kubernetes.io/zone", 5)].map(constraint).into();
        Self { defaults, is_system_default: true }
    }

    /// Returns whether a node only counts if it has the keys of all hard, or all soft, constraints.
    fn requires_keys(&self, pod: &PodInfo) -> bool {
        !self.is_system_default || !specified(pod).is_empty()
    }

    fn constraints<'a>(&'a self, cluster: &Cluster, pod: &'a PodInfo, action: &str) -> Vec<Constraint<'a>> {
        let is_default = specified(pod).is_empty();
        let all = if is_default { &self.defaults } else { specified(pod) };
        let specs = || all.iter().filter(|spec| spec.when_unsatisfiable == action);
        let default_selector = match is_default && specs().next().is_some() {
            true => cluster.workloads.default_selector(pod.pod()),
            false => None,
        };
        let build = |spec: &'a TopologySpreadConstraint| {
            let selector = if is_default { default_selector.clone()? } else { own_selector(spec, pod) };
            let matches_itself = matches(&selector, pod.labels());
            // Upstream counts no pods for an empty selector.
            let is_void = selector.requirements.is_empty();
            let (selector, namespaces) = match is_void {
                true => (LabelSelector::nothing(), Vec::new()),
                false => (selector, vec![pod.namespace().to_owned()]),
            };
            let mut topology = Topology::of_key(&spec.topology_key);
            if self.requires_keys(pod) {
                topology.required_keys = specs().map(|other| other.topology_key.clone()).collect();
            }
            if spec.node_affinity_policy.as_deref() != Some("Ignore") {
                topology.node_selector = pod.spec().and_then(|spec| spec.node_selector.clone());
                let affinity = pod.node_affinity();
                topology.node_affinity =
                    affinity.and_then(|rules| rules.required_during_scheduling_ignored_during_execution.clone());
            }
            if spec.node_taints_policy.as_deref() == Some("Honor") {
                topology.tolerations = Some(pod.tolerations().to_vec());
            }
            let subject = Subject::Live(PodQuery { selector, namespaces, namespace_selector: None });
            Some(Constraint { spec, matches_itself, counter: cluster.counter(subject, topology) })
        };
        specs().filter_map(build).collect()
    }
}

/// A constraint with its pod counts.
struct Constraint<'a> {
    spec: &'a TopologySpreadConstraint,
    matches_itself: bool,
    counter: Arc<Counter>,
}

impl Constraint<'_> {
    fn add_scores(&self, nodes: &[NodeId], sums: &mut [f64]) {
        let by_host = self.spec.topology_key == HOST_NAME;
        let domains = if by_host { nodes.len() } else { self.distinct_domains(nodes) };
        let weight = ((domains + 2) as f64).ln();
        let slack = f64::from(self.spec.max_skew) - 1.0;
        for (id, sum) in nodes.iter().zip(sums) {
            if let Some(count) = self.counter.in_domain_of(*id) {
                *sum += (if by_host { self.counter.on_node(*id) } else { count }) as f64 * weight + slack;
            }
        }
    }

    /// The nodes without the topology key count as one more domain.
    fn distinct_domains(&self, nodes: &[NodeId]) -> usize {
        let unlabeled = self.counter.domains();
        let mut seen = vec![false; unlabeled + 1];
        let domains = nodes.iter().map(|id| self.counter.domain(*id).unwrap_or(unlabeled));
        domains.filter(|domain| !std::mem::replace(&mut seen[*domain], true)).count()
    }
}

/// A hard constraint with its two lowest counts, which give the minimum even if the pods of one node change.
struct Limit<'a> {
    constraint: Constraint<'a>,
    lowest_domain: usize,
    lowest: i64,
    second_lowest: i64,
    /// There are fewer domains than `minDomains`, so the minimum is 0.
    lacks_domains: bool,
}

impl<'a> Limit<'a> {
    fn new(constraint: Constraint<'a>) -> Self {
        let mut lowest_domain = 0;
        let mut lowest = i64::MAX;
        let mut second_lowest = i64::MAX;
        for (domain, count) in constraint.counter.included() {
            if count < lowest {
                (lowest_domain, lowest, second_lowest) = (domain, count, lowest);
            } else if count < second_lowest {
                second_lowest = count;
            }
        }
        let domains_min = constraint.spec.min_domains.unwrap_or(1).max(1) as usize;
        let lacks_domains = constraint.counter.included().len() < domains_min;
        Self { constraint, lowest_domain, lowest, second_lowest, lacks_domains }
    }

    #[inline]
    fn check(&self, cluster: &Cluster, node: &NodeView<'_>) -> FilterResult {
        let Constraint { spec, matches_itself, counter } = &self.constraint;
        let Some(count) = counter.in_domain_of(node.id) else {
            let reason = "node(s) didn't match pod topology spread constraints (missing required label)";
            return Err(Rejection::unresolvable(POD_TOPOLOGY_SPREAD, reason));
        };
        let delta = counter.delta(cluster, node);
        let minimum = match delta {
            _ if self.lacks_domains => 0,
            0 => self.lowest,
            _ if counter.domain(node.id) == Some(self.lowest_domain) => self.second_lowest.min(count + delta),
            _ => self.lowest.min(count + delta),
        };
        if count + delta + i64::from(*matches_itself) - minimum > i64::from(spec.max_skew) {
            let reason = "node(s) didn't match pod topology spread constraints";
            return Err(Rejection::unschedulable(POD_TOPOLOGY_SPREAD, reason));
        }
        Ok(())
    }
}
