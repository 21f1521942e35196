//! NodeResourcesFit: requires enough of every resource and prefers the least allocated node.

use super::{NODE_RESOURCES_FIT, SCORE_MAX};
use crate::info::{NodeInfo, PodInfo};
use crate::status::{Code, FilterResult, Rejection};

pub fn filter(pod: &PodInfo, node: &NodeInfo) -> FilterResult {
    let mut reasons = Vec::new();
    let mut code = Code::Unschedulable;
    let pods = i64::try_from(node.pods.len()).unwrap_or(i64::MAX);
    if pods + 1 > node.allocatable.pods {
        reasons.push("Too many pods".to_owned());
    }
    let mut check = |name: &str, requested: i64, allocatable: i64, used: i64| {
        if requested > 0 && requested > allocatable - used {
            reasons.push(format!("Insufficient {name}"));
            if requested > allocatable {
                code = Code::UnschedulableAndUnresolvable;
            }
        }
    };
    let (requested, capacity, used) = (&pod.requests, &node.allocatable, &node.requested);
    check("cpu", requested.milli_cpu, capacity.milli_cpu, used.milli_cpu);
    check("memory", requested.memory, capacity.memory, used.memory);
    check("ephemeral-storage", requested.ephemeral_storage, capacity.ephemeral_storage, used.ephemeral_storage);
    for (name, &amount) in &requested.scalars {
        let amount_in = |from: &crate::resources::Resources| from.scalars.get(name).copied().unwrap_or_default();
        check(name, amount, amount_in(capacity), amount_in(used));
    }
    if reasons.is_empty() { Ok(()) } else { Err(Rejection { code, plugin: NODE_RESOURCES_FIT, reasons }) }
}

/// Scores a node by the mean percentage of CPU and memory that would remain free.
#[must_use]
pub fn score(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let free_percent = |capacity: i64, used: i64, requested: i64| {
        let used = used.saturating_add(requested);
        (capacity > 0).then(|| if used > capacity { 0 } else { (capacity - used) * SCORE_MAX / capacity })
    };
    let cpu = free_percent(node.allocatable.milli_cpu, node.nonzero.milli_cpu, pod.nonzero.milli_cpu);
    let memory = free_percent(node.allocatable.memory, node.nonzero.memory, pod.nonzero.memory);
    let parts: Vec<i64> = [cpu, memory].into_iter().flatten().collect();
    let count = i64::try_from(parts.len()).unwrap_or(1).max(1);
    parts.into_iter().sum::<i64>() / count
}
