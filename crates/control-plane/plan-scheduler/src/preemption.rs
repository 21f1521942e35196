//! DefaultPreemption: evicts lower-priority pods to make room for a pod.
//! Source: `pkg/scheduler/framework/plugins/defaultpreemption`.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::policy::v1::PodDisruptionBudget;
use coracle_plan_core::pod::condition;
use coracle_plan_core::select;

use crate::cluster::Cluster;
use crate::explain::histogram;
use crate::framework::{Diagnosis, is_resolvable};
use crate::info::{NodeInfo, PodInfo};
use crate::plugins::{self, State};
use crate::status::{Code, Rejection};

const PLUGIN: &str = "DefaultPreemption";
/// The search stops at a percentage of the nodes, but not before this many candidates.
const CANDIDATES_MIN: usize = 100;
const CANDIDATES_PERCENTAGE: usize = 10;

/// The change to the pod's nominated node.
#[derive(Debug, Clone, Default)]
pub enum Nomination {
    /// Leave it unchanged.
    #[default]
    Keep,
    Clear,
    Preempt(Preemption),
}

/// The selected node and its victims, most important first.
#[derive(Debug, Clone)]
pub struct Preemption {
    pub node: String,
    pub victims: Vec<Arc<PodInfo>>,
    /// Lower-priority pods that lose their nomination for the node.
    pub displaced: Vec<Arc<PodInfo>>,
}

struct Candidate<'a> {
    node: &'a str,
    victims: Vec<Arc<PodInfo>>,
    violations: usize,
}

fn with_claims_note(note: &str) -> String {
    format!("no new claims to deallocate, preemption: {note}")
}

fn no_candidates_message(nodes: usize, rejections: &BTreeMap<String, Rejection>) -> String {
    let absent = nodes.saturating_sub(rejections.len());
    let filler = Rejection::unresolvable(PLUGIN, "Preemption is not helpful for scheduling");
    let all = rejections.values().chain(std::iter::repeat_n(&filler, absent));
    with_claims_note(&format!("0/{nodes} nodes are available:{}", histogram(all)))
}

fn may_preempt(cluster: &Cluster, pod: &PodInfo) -> Result<(), String> {
    if pod.spec().and_then(|spec| spec.preemption_policy.as_deref()) == Some("Never") {
        return Err("not eligible due to preemptionPolicy=Never.".to_owned());
    }
    let nominated = pod.pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref());
    let node = nominated.filter(|name| !name.is_empty()).and_then(|name| cluster.node(name));
    let is_terminating = |victim: &Arc<PodInfo>| {
        victim.priority() < pod.priority()
            && victim.pod.is_deleting()
            && condition(&victim.pod, "DisruptionTarget").is_some_and(|target| {
                target.status == "True" && target.reason.as_deref() == Some("PreemptionByScheduler")
            })
    };
    if node.is_some_and(|node| node.pods.iter().any(is_terminating)) {
        return Err("not eligible due to a terminating pod on the nominated node.".to_owned());
    }
    Ok(())
}

/// Returns the preemption result for a pod that was rejected in PreFilter.
#[must_use]
pub fn not_helpful(cluster: &Cluster, pod: &PodInfo) -> (Nomination, String) {
    match may_preempt(cluster, pod) {
        Ok(()) => (Nomination::Clear, no_candidates_message(cluster.nodes().len(), &BTreeMap::new())),
        Err(reason) => (Nomination::Keep, with_claims_note(&reason)),
    }
}

/// Returns the preemption to perform, or a message that explains why none helps.
#[must_use]
pub fn try_preempt(
    cluster: &Cluster,
    state: &State<'_>,
    pod: &Arc<PodInfo>,
    diagnosis: &Diagnosis,
) -> (Nomination, String) {
    if let Err(reason) = may_preempt(cluster, pod) {
        return (Nomination::Keep, with_claims_note(&reason));
    }
    let potential: Vec<&NodeInfo> = diagnosis
        .by_node
        .iter()
        .filter(|(_, rejection)| is_resolvable(rejection))
        .filter_map(|(name, _)| cluster.node(name))
        .collect();
    let target = (potential.len() * CANDIDATES_PERCENTAGE / 100).max(CANDIDATES_MIN);
    let mut candidates = Vec::new();
    let mut rejections = BTreeMap::new();
    for node in potential {
        match select_victims(cluster, state, pod, node) {
            Ok(candidate) => candidates.push(candidate),
            Err(rejection) => drop(rejections.insert(node.name().to_owned(), rejection)),
        }
        if candidates.len() == target {
            break;
        }
    }
    match pick_candidate(candidates) {
        Some(best) => {
            let nominated = cluster.nominated.values();
            let displaced = nominated.filter(|(node, other)| node == best.node && other.priority() < pod.priority());
            let displaced = displaced.map(|(_, other)| other.clone()).collect();
            let preemption = Preemption { node: best.node.to_owned(), victims: best.victims, displaced };
            (Nomination::Preempt(preemption), String::new())
        }
        None => (Nomination::Clear, no_candidates_message(cluster.nodes().len(), &rejections)),
    }
}

/// The sort key for victims: higher priority first, then earlier start.
fn importance(pod: &PodInfo) -> (std::cmp::Reverse<i32>, i64) {
    let start = pod.pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    (std::cmp::Reverse(pod.priority()), start.map_or(i64::MAX, |time| time.0.as_second()))
}

fn select_victims<'a>(
    cluster: &Cluster,
    state: &State<'_>,
    pod: &Arc<PodInfo>,
    node: &'a NodeInfo,
) -> Result<Candidate<'a>, Rejection> {
    let mut potential: Vec<Arc<PodInfo>> =
        node.pods.iter().filter(|other| other.priority() < pod.priority()).cloned().collect();
    if potential.is_empty() {
        let reason = "No preemption victims found for incoming pod";
        return Err(Rejection::new(Code::UnschedulableAndUnresolvable, PLUGIN, reason));
    }
    let mut dry_run = DryRun { state: state.clone(), node: node.clone() };
    potential.iter().for_each(|victim| dry_run.remove(victim));
    plugins::filter(&dry_run.state, pod, &dry_run.node)?;
    potential.sort_by_key(|victim| importance(victim));
    let (violating, non_violating) = split_by_budget(cluster, potential);
    let mut victims = Vec::new();
    let mut violations = 0;
    for (violates_budget, victim) in violating
        .into_iter()
        .map(|victim| (true, victim))
        .chain(non_violating.into_iter().map(|victim| (false, victim)))
    {
        dry_run.add(&victim);
        if plugins::filter(&dry_run.state, pod, &dry_run.node).is_err() {
            dry_run.remove(&victim);
            violations += usize::from(violates_budget);
            victims.push(victim);
        }
    }
    victims.sort_by_key(|victim| importance(victim));
    Ok(Candidate { node: node.name(), victims, violations })
}

/// A copy of a node for a preemption dry run.
struct DryRun<'a> {
    state: State<'a>,
    node: NodeInfo,
}

impl DryRun<'_> {
    fn remove(&mut self, pod: &Arc<PodInfo>) {
        self.node.remove_pod(pod.pod.uid());
        self.state.count_pod(pod, &self.node, -1);
    }

    fn add(&mut self, pod: &Arc<PodInfo>) {
        self.node.add_pod(pod.clone());
        self.state.count_pod(pod, &self.node, 1);
    }
}

/// Splits pods into those whose eviction would violate a PodDisruptionBudget and the rest, preserving order.
fn split_by_budget(cluster: &Cluster, pods: Vec<Arc<PodInfo>>) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let mut allowed: BTreeMap<&str, i32> = BTreeMap::new();
    let covers = |budget: &PodDisruptionBudget, pod: &PodInfo| {
        let Some(spec) = &budget.spec else { return false };
        let selector = select::compile_opt(spec.selector.as_ref());
        let disrupted = budget.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
        budget.namespace() == pod.pod.namespace()
            && !selector.is_everything()
            && select::matches(&selector, pod.pod.metadata.labels.as_ref())
            && disrupted.is_none_or(|disrupted| !disrupted.contains_key(pod.pod.name()))
    };
    let mut violating = Vec::new();
    let mut non_violating = Vec::new();
    for pod in pods {
        let mut violates = false;
        for budget in cluster.budgets.values().filter(|budget| covers(budget, &pod)) {
            let start = budget.status.as_ref().and_then(|status| status.disruptions_allowed).unwrap_or_default();
            let remaining = allowed.entry(budget.uid()).or_insert(start);
            *remaining -= 1;
            violates |= *remaining < 0;
        }
        if violates { violating.push(pod) } else { non_violating.push(pod) }
    }
    (violating, non_violating)
}

/// Source: `pickOneNodeForPreemption`.
fn pick_candidate(candidates: Vec<Candidate<'_>>) -> Option<Candidate<'_>> {
    let rank = |candidate: &Candidate<'_>| {
        let highest = candidate.victims.first().map_or(i32::MIN, |victim| victim.priority());
        let sum: i64 =
            candidate.victims.iter().map(|victim| i64::from(victim.priority()) + i64::from(i32::MAX) + 1).sum();
        let start = candidate
            .victims
            .iter()
            .filter(|victim| victim.priority() == highest)
            .map(|victim| importance(victim).1)
            .min()
            .unwrap_or(i64::MAX);
        (candidate.violations, highest, sum, candidate.victims.len(), std::cmp::Reverse(start))
    };
    candidates.into_iter().min_by_key(rank)
}
