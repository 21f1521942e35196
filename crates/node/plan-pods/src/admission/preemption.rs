//! Chooses the pods that make room for a critical one. Source: kubelet `preemption/preemption.go`.

use coracle_api_types::Object as _;
use k8s_openapi::api::core::v1::Pod;

use super::{Amounts, NodeState, admit, amounts, is_critical, is_provided_by_claim};
use crate::qos::{QosClass, qos_class};
use crate::resources::pod_requests;

/// Returns the UIDs of the pods to preempt: as few as possible of each QoS class, the highest class first, and of equal
/// choices the smaller pod. Returns `None` if preemption would not get the pod admitted.
#[must_use]
pub fn preemption_victims(pod: &Pod, node_state: &NodeState<'_>) -> Option<Vec<String>> {
    if !is_critical(pod) {
        return None;
    }
    let mut missing = shortage(pod, node_state);
    let preemptible = node_state.others.iter().filter(|other| can_preempt(pod, other));
    let mut lower: Vec<(&Pod, Amounts)> = preemptible.map(|other| (*other, usage(other))).collect();

    let mut victims = Vec::new();
    for class in [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort] {
        let mut candidates: Vec<_> = lower.extract_if(.., |(other, _)| qos_class(other) == class).collect();
        // A class gives only what all pods of the lower ones cannot.
        let mut needed = missing.clone();
        lower.iter().for_each(|(_, used)| subtract(&mut needed, used));
        while !needed.is_empty() {
            let (victim, used) = candidates.remove(closest(&candidates, &needed)?);
            subtract(&mut needed, &used);
            subtract(&mut missing, &used);
            victims.push(victim.uid().to_owned());
        }
    }

    let mut others = node_state.others.to_vec();
    others.retain(|other| !victims.iter().any(|uid| uid == other.uid()));
    admit(pod, &NodeState { others: &others, ..*node_state }).is_ok().then_some(victims)
}

/// Source: kubelet `types.Preemptable`.
pub(super) fn can_preempt(pod: &Pod, other: &Pod) -> bool {
    let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority);
    !is_critical(other) || priority(pod).zip(priority(other)).is_some_and(|(own, other)| own > other)
}

/// Returns what a pod takes of the node's allocatable resources.
fn usage(pod: &Pod) -> Amounts {
    let mut used = amounts(&pod_requests(pod));
    used.retain(|name, amount| *amount > 0 && !is_provided_by_claim(pod, name));
    used.insert("pods".to_owned(), 1);
    used
}

/// Returns how much of each resource must be freed for the pod.
fn shortage(pod: &Pod, node_state: &NodeState<'_>) -> Amounts {
    let allocatable = node_state.node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    let capacity = allocatable.map(amounts).unwrap_or_default();
    let mut total = usage(pod);
    total.retain(|name, _| capacity.contains_key(name));
    for (name, amount) in node_state.others.iter().flat_map(|other| usage(other)) {
        total.entry(name).and_modify(|sum| *sum = sum.saturating_add(amount));
    }
    subtract(&mut total, &capacity);
    total
}

/// Keeps only what remains positive.
fn subtract(needed: &mut Amounts, freed: &Amounts) {
    needed.retain(|name, amount| {
        *amount = amount.saturating_sub(amount_of(freed, name));
        *amount > 0
    });
}

fn amount_of(amounts: &Amounts, name: &str) -> i64 {
    amounts.get(name).copied().unwrap_or(0)
}

/// Returns the position of the pod that leaves the smallest shares of what is needed.
fn closest(candidates: &[(&Pod, Amounts)], needed: &Amounts) -> Option<usize> {
    let distance = |used: &Amounts| -> f64 {
        let left = needed.iter().map(|(name, amount)| (amount - amount_of(used, name)).max(0) as f64 / *amount as f64);
        left.map(|share| share * share).sum()
    };
    let size = |used: &Amounts| (amount_of(used, "memory"), amount_of(used, "cpu"));
    let usages = candidates.iter().map(|(_, used)| used).enumerate();
    let best = usages.min_by(|(_, a), (_, b)| distance(a).total_cmp(&distance(b)).then(size(a).cmp(&size(b))));
    best.map(|(index, _)| index)
}
