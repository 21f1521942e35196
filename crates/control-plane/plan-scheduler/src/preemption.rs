//! DefaultPreemption: evicts lower-priority pods to make room for a pod.
//! Source: `pkg/scheduler/framework/plugins/defaultpreemption`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::pod::condition;
use coracle_plan_core::rng::Rng;
use coracle_plan_core::select;

use crate::cluster::{Budget, Cluster, NodeId};
use crate::config::PreemptionArgs;
use crate::cycle::Cycle;
use crate::explain::Diagnosis;
use crate::info::PodInfo;
use crate::node_cache::Signature;
use crate::plugin::NodeView;
use crate::plugins::DEFAULT_PREEMPTION;
use crate::resources::Resources;
use crate::status::Rejection;

/// The change to the pod's nominated node.
#[derive(Debug, Clone, Default)]
pub enum Nomination {
    /// Leave it unchanged.
    #[default]
    Keep,
    /// Remove it, so that the node's resources are no longer held for the pod.
    Clear,
    /// Nominate a node, and evict the victims there.
    Preempt(Preemption),
}

/// The selected node and its victims, most important first.
#[derive(Debug, Clone)]
pub struct Preemption {
    /// The name of the node to nominate.
    pub node: String,
    /// The pods to evict.
    pub victims: Vec<Arc<PodInfo>>,
    /// The victims that were only waiting for their volumes or devices. They are scheduled again, and not evicted.
    pub requeued: Vec<Arc<PodInfo>>,
    /// Lower-priority pods that lose their nomination for the node.
    pub displaced: Vec<Arc<PodInfo>>,
}

/// A node on which preemption makes room.
#[derive(Debug)]
pub struct Candidate {
    node: NodeId,
    victims: Vec<Arc<PodInfo>>,
    /// The lowest wins: violated budgets, then the victims' highest priority, sum of priorities, number and start time.
    /// Source: `pickOneNodeForPreemption`.
    rank: (usize, i32, i64, usize, Reverse<i64>),
}

fn no_victims() -> Rejection {
    Rejection::unresolvable(DEFAULT_PREEMPTION, "No preemption victims found for incoming pod")
}

fn no_candidates(cluster: &Cluster, mut diagnosis: Diagnosis) -> (Nomination, String) {
    diagnosis.others = Some(Rejection::unresolvable(DEFAULT_PREEMPTION, "Preemption is not helpful for scheduling"));
    (Nomination::Clear, diagnosis.message(cluster.node_count()))
}

/// Returns why the pod may not preempt. Source: `PodEligibleToPreemptOthers`.
fn ineligibility(cluster: &Cluster, pod: &PodInfo, diagnosis: &Diagnosis) -> Option<&'static str> {
    if pod.spec().and_then(|spec| spec.preemption_policy.as_deref()) == Some("Never") {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    let node = cluster.nominated_node(pod.uid())?;
    let (_, rejection) = diagnosis.nodes.iter().find(|(id, _)| *id == node)?;
    let is_terminating = |victim: &Arc<PodInfo>| {
        victim.priority() < pod.priority()
            && victim.is_deleting()
            && condition(victim.pod(), "DisruptionTarget").is_some_and(|target| {
                target.status == "True" && target.reason.as_deref() == Some("PreemptionByScheduler")
            })
    };
    (diagnosis.rejections.0[*rejection as usize].is_resolvable() && cluster[node].pods.iter().any(is_terminating))
        .then_some("not eligible due to a terminating pod on the nominated node.")
}

/// Returns the result for a pod that was rejected in PreFilter.
pub fn not_helpful(cluster: &Cluster, pod: &PodInfo) -> (Nomination, String) {
    match ineligibility(cluster, pod, &Diagnosis::default()) {
        None => no_candidates(cluster, Diagnosis::default()),
        Some(reason) => (Nomination::Keep, reason.to_owned()),
    }
}

/// Returns the change to the nomination, and a note that describes the preemption or explains why none helps.
pub fn try_preempt(
    cycle: &Cycle<'_>,
    cached: Option<&mut Signature>,
    args: PreemptionArgs,
    diagnosis: &Diagnosis,
    rng: &mut Rng,
) -> (Nomination, String) {
    let cluster = cycle.cluster;
    let pod = cycle.pod;
    if let Some(reason) = ineligibility(cluster, pod, diagnosis) {
        return (Nomination::Keep, reason.to_owned());
    }
    let resolvable =
        diagnosis.nodes.iter().filter(|(_, index)| diagnosis.rejections.0[*index as usize].is_resolvable());
    let potential: Vec<NodeId> = resolvable.map(|(id, _)| *id).collect();
    let mut failures = Diagnosis::default();
    if cluster.lowest_priority().is_none_or(|lowest| lowest >= pod.priority()) {
        let index = failures.rejections.intern(no_victims());
        failures.nodes = potential.into_iter().map(|id| (id, index)).collect();
        return no_candidates(cluster, failures);
    }
    let wanted = (potential.len() * args.percentage / 100).max(args.absolute);
    let (before, after) = potential.split_at(if wanted < potential.len() { rng.below(potential.len()) } else { 0 });
    let mut cached = cached.filter(|_| cycle.is_node_local());
    let mut best: Option<Arc<Candidate>> = None;
    let mut found: usize = 0;
    for &id in after.iter().chain(before) {
        match cached_dry_run(cycle, cached.as_deref_mut(), id) {
            Ok(candidate) => {
                found += 1;
                if best.as_ref().is_none_or(|best| candidate.rank < best.rank) {
                    best = Some(candidate);
                }
            }
            Err(rejection) => failures.add(id, rejection),
        }
        if found >= wanted && best.as_ref().is_some_and(|best| best.rank.0 == 0) {
            break;
        }
    }
    let Some(best) = best else { return no_candidates(cluster, failures) };
    let node = &cluster[best.node];
    let displaced = node.nominated.iter().filter(|other| other.priority() < pod.priority()).cloned().collect();
    let node = node.name().to_owned();
    let victims = best.victims.clone();
    let note = match cluster.version.minor() {
        ..37 => String::new(),
        _ => format!("found a potential placement for pod on node {node}, preempting {} victims", victims.len()),
    };
    (Nomination::Preempt(Preemption { node, victims, requeued: Vec::new(), displaced }), note)
}

fn cached_dry_run(cycle: &Cycle<'_>, cached: Option<&mut Signature>, id: NodeId) -> Result<Arc<Candidate>, Rejection> {
    let Some(signature) = cached else { return dry_run(cycle, id) };
    let generations = (cycle.cluster.generation(id), cycle.cluster.budgets_generation());
    if let Some((_, result)) = signature.dry_runs.get(&id).filter(|(known, _)| *known == generations) {
        return result.clone();
    }
    let result = dry_run(cycle, id);
    signature.dry_runs.insert(id, (generations, result.clone()));
    result
}

/// The sort key for victims: higher priority first, then earlier start.
fn importance(pod: &Arc<PodInfo>) -> (Reverse<i32>, i64) {
    (Reverse(pod.priority()), pod.start_time)
}

fn requests_without<'a>(pods: &'a [Arc<PodInfo>], removed: &'a [Arc<PodInfo>]) -> impl Iterator<Item = &'a Resources> {
    pods.iter().filter(|pod| !removed.iter().any(|other| Arc::ptr_eq(pod, other))).map(|pod| &pod.requests)
}

/// Removes all pods of lower priority, and puts back those that can stay. Source: `SelectVictimsOnNode`.
fn dry_run(cycle: &Cycle<'_>, id: NodeId) -> Result<Arc<Candidate>, Rejection> {
    let node = NodeView::of(cycle.cluster, id);
    let lower = node.info.pods.iter().filter(|other| other.priority() < cycle.pod.priority());
    let mut removed: Vec<Arc<PodInfo>> = lower.cloned().collect();
    if removed.is_empty() {
        return Err(no_victims());
    }
    let mut requested = node.requested.clone();
    for (position, victim) in removed.iter().enumerate() {
        requested.subtract(&victim.requests, requests_without(&node.info.pods, &removed[..=position]));
    }
    cycle.check(&NodeView { removed: &removed, requested: &requested, ..node })?;
    removed.sort_by_key(importance);
    let (violating, others) = split_by_budget(cycle.cluster, removed);
    let protected = violating.len();
    let mut removed = violating;
    removed.extend(others);
    // The victims so far are at the front, and the next pod to try follows them.
    let mut victims = 0;
    let mut violations = 0;
    for position in 0..removed.len() {
        let pod = removed.remove(victims);
        requested.add(&pod.requests);
        if cycle.check(&NodeView { removed: &removed, requested: &requested, ..node }).is_err() {
            removed.insert(victims, pod);
            requested.subtract(&removed[victims].requests, requests_without(&node.info.pods, &removed));
            victims += 1;
            violations += usize::from(position < protected);
        }
    }
    removed.sort_by_key(importance);
    // An extender may have rejected a node on which the pod fits as it is.
    let first = removed.first().ok_or_else(no_victims)?;
    let sum = removed.iter().map(|victim| i64::from(victim.priority()) + i64::from(i32::MAX) + 1).sum();
    let rank = (violations, first.priority(), sum, victims, Reverse(first.start_time));
    Ok(Arc::new(Candidate { node: id, victims: removed, rank }))
}

/// Splits pods into those whose eviction would violate a PodDisruptionBudget and the rest, preserving order.
fn split_by_budget(cluster: &Cluster, pods: Vec<Arc<PodInfo>>) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let covers = |budget: &Budget, pod: &PodInfo| {
        let disrupted = budget.object.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
        select::matches(&budget.selector, pod.labels())
            && disrupted.is_none_or(|disrupted| !disrupted.contains_key(pod.name()))
    };
    let mut allowed: BTreeMap<(&str, &str), i32> = BTreeMap::new();
    pods.into_iter().partition(|pod| {
        let mut violates = false;
        for Budget { object, .. } in cluster.budgets(pod.namespace()).filter(|budget| covers(budget, pod)) {
            let start = object.status.as_ref().and_then(|status| status.disruptions_allowed).unwrap_or_default();
            let remaining = allowed.entry((object.namespace(), object.name())).or_insert(start);
            *remaining -= 1;
            violates |= *remaining < 0;
        }
        violates
    })
}
