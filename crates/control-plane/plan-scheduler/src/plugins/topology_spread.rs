//! PodTopologySpread: spreads pods evenly across topology domains.
//! Source: `pkg/scheduler/framework/plugins/podtopologyspread`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::selector::Requirement;
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::TopologySpreadConstraint;
use coracle_plan_core::select::{LabelSelector, compile_opt, matches};

use super::taint_toleration::tolerates;
use super::{POD_TOPOLOGY_SPREAD, SCORE_MAX, State, node_affinity};
use crate::cluster::Cluster;
use crate::info::{NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

const HOST_NAME: &str = "kubernetes.io/hostname";

#[derive(Debug, Clone)]
struct Constraint {
    key: String,
    max_skew: i64,
    min_domains: usize,
    selector: LabelSelector,
    /// The selector matches the incoming pod itself.
    self_match: bool,
    hard: bool,
    honor_affinity: bool,
    honor_taints: bool,
}

/// Counts of matching pods per constraint and topology domain.
#[derive(Debug, Clone, Default)]
pub struct Counts {
    namespace: String,
    constraints: Vec<Constraint>,
    /// For each constraint, the pod count by topology value.
    domains: Vec<BTreeMap<String, i64>>,
}

fn compile(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> Constraint {
    let labels = pod.pod.metadata.labels.as_ref();
    let mut selector = compile_opt(constraint.label_selector.as_ref());
    for key in constraint.match_label_keys.iter().flatten() {
        if let Some(value) = labels.and_then(|labels| labels.get(key)) {
            selector.requirements.push(Requirement::Equals(key.clone(), value.clone()));
        }
    }
    Constraint {
        key: constraint.topology_key.clone(),
        max_skew: constraint.max_skew.into(),
        min_domains: constraint.min_domains.and_then(|count| count.try_into().ok()).unwrap_or(1),
        self_match: matches(&selector, labels),
        selector,
        hard: constraint.when_unsatisfiable == "DoNotSchedule",
        honor_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
        honor_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
    }
}

fn includes_node(constraint: &Constraint, pod: &PodInfo, node: &NodeInfo) -> bool {
    let taints = node.node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerated = || {
        taints
            .iter()
            .filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
            .all(|taint| tolerates(pod.tolerations(), taint))
    };
    (!constraint.honor_affinity || node_affinity::matches(pod, node)) && (!constraint.honor_taints || tolerated())
}

impl Counts {
    #[must_use]
    pub fn new(cluster: &Cluster, pod: &PodInfo) -> Self {
        let specified = pod.spec().and_then(|spec| spec.topology_spread_constraints.as_deref()).unwrap_or_default();
        let mut counts = Self {
            namespace: pod.pod.namespace().to_owned(),
            constraints: specified.iter().map(|constraint| compile(constraint, pod)).collect(),
            domains: vec![BTreeMap::new(); specified.len()],
        };
        if specified.is_empty() {
            return counts;
        }
        for node in cluster.nodes() {
            // A node is only counted if it has the topology keys of all hard (or all soft) constraints.
            let has_keys = |hard: bool| {
                let mut same_kind = counts.constraints.iter().filter(|constraint| constraint.hard == hard);
                same_kind.all(|constraint| node.label(&constraint.key).is_some())
            };
            let (hard, soft) = (has_keys(true), has_keys(false));
            for (constraint, domains) in counts.constraints.iter().zip(&mut counts.domains) {
                let has_keys = if constraint.hard { hard } else { soft };
                let Some(value) = node.label(&constraint.key) else { continue };
                if has_keys && includes_node(constraint, pod, node) {
                    let matching =
                        node.pods.iter().filter(|other| is_counted(constraint, &counts.namespace, other)).count();
                    *domains.entry(value.to_owned()).or_default() += i64::try_from(matching).unwrap_or(i64::MAX);
                }
            }
        }
        counts
    }

    pub fn count(&mut self, other: &PodInfo, node: &NodeInfo, delta: i64) {
        for (constraint, domains) in self.constraints.iter().zip(&mut self.domains) {
            let domain = node.label(&constraint.key).and_then(|value| domains.get_mut(value));
            if let Some(count) = domain
                && is_counted(constraint, &self.namespace, other)
            {
                *count += delta;
            }
        }
    }
}

fn is_counted(constraint: &Constraint, namespace: &str, other: &PodInfo) -> bool {
    other.pod.namespace() == namespace
        && !other.pod.is_deleting()
        && matches(&constraint.selector, other.pod.metadata.labels.as_ref())
}

pub fn filter(state: &State<'_>, node: &NodeInfo) -> FilterResult {
    let counts = &state.spread;
    for (constraint, domains) in
        counts.constraints.iter().zip(&counts.domains).filter(|(constraint, _)| constraint.hard)
    {
        let Some(value) = node.label(&constraint.key) else {
            let reason = "node(s) didn't match pod topology spread constraints (missing required label)";
            return Err(Rejection::unresolvable(POD_TOPOLOGY_SPREAD, reason));
        };
        let min_count = if domains.len() < constraint.min_domains {
            0
        } else {
            domains.values().copied().min().unwrap_or_default()
        };
        let domain_count = domains.get(value).copied().unwrap_or_default();
        if domain_count + i64::from(constraint.self_match) - min_count > constraint.max_skew {
            let reason = "node(s) didn't match pod topology spread constraints";
            return Err(Rejection::unschedulable(POD_TOPOLOGY_SPREAD, reason));
        }
    }
    Ok(())
}

/// A `ScheduleAnyway` constraint with its pod counts.
struct SoftConstraint<'a> {
    key: &'a str,
    max_skew: i64,
    domains: Cow<'a, BTreeMap<String, i64>>,
}

/// Returns the constraints for a pod that has none: spread the pods of its controller.
/// Source: `systemDefaultConstraints`.
fn default_constraints(cluster: &Cluster, pod: &PodInfo) -> Vec<SoftConstraint<'static>> {
    if pod.spread_owner().is_none() {
        return Vec::new();
    }
    let build = |(key, max_skew): (&'static str, i64)| {
        let mut domains: BTreeMap<String, i64> = BTreeMap::new();
        for (node, count) in cluster.siblings(pod) {
            if let Some(value) = node.label(key) {
                *domains.entry(value.to_owned()).or_default() += count;
            }
        }
        SoftConstraint { key, max_skew, domains: Cow::Owned(domains) }
    };
    [(HOST_NAME, 3), ("topology.kubernetes.io/zone", 5)].into_iter().map(build).collect()
}

/// Scores nodes from 0 to 100; fewer matching pods in a node's domains score higher.
#[must_use]
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation)]
pub fn scores(state: &State<'_>, pod: &PodInfo, nodes: &[&NodeInfo]) -> Vec<i64> {
    let counts = &state.spread;
    let soft = counts.constraints.iter().zip(&counts.domains).filter(|(constraint, _)| !constraint.hard);
    let explicit = soft.map(|(constraint, domains)| SoftConstraint {
        key: &constraint.key,
        max_skew: constraint.max_skew,
        domains: Cow::Borrowed(domains),
    });
    let is_default = counts.constraints.is_empty();
    let constraints: Vec<SoftConstraint<'_>> =
        if is_default { default_constraints(state.cluster, pod) } else { explicit.collect() };
    if constraints.is_empty() {
        return vec![0; nodes.len()];
    }
    // A node that lacks any of the topology keys scores 0.
    let is_scored =
        |node: &NodeInfo| is_default || constraints.iter().all(|constraint| node.label(constraint.key).is_some());
    let weigh = |constraint: &SoftConstraint<'_>| {
        let candidates = nodes.iter().filter(|node| is_scored(node));
        let size = if constraint.key == HOST_NAME {
            candidates.count()
        } else {
            candidates.filter_map(|node| node.label(constraint.key)).collect::<BTreeSet<&str>>().len()
        };
        ((size + 2) as f64).ln()
    };
    let weights: Vec<f64> = constraints.iter().map(weigh).collect();
    let node_score = |node: &&NodeInfo| {
        let constraint_score = |(constraint, weight): (&SoftConstraint<'_>, &f64)| {
            let domain_count =
                node.label(constraint.key).map(|value| constraint.domains.get(value).copied().unwrap_or_default());
            domain_count.map_or(0.0, |domain_count| domain_count as f64 * weight + (constraint.max_skew - 1) as f64)
        };
        is_scored(node).then(|| constraints.iter().zip(&weights).map(constraint_score).sum::<f64>().round() as i64)
    };
    let raw: Vec<Option<i64>> = nodes.iter().map(node_score).collect();
    let scored = || raw.iter().copied().flatten();
    let (low, high) = (scored().min().unwrap_or(0), scored().max().unwrap_or(0));
    let scaled = |score: i64| if high == 0 { SCORE_MAX } else { SCORE_MAX * (high + low - score) / high };
    raw.iter().map(|score| score.map_or(0, scaled)).collect()
}
