//! NodeResourcesBalancedAllocation: prefers nodes with similar CPU and memory utilization.

use super::SCORE_MAX;
use crate::info::{NodeInfo, PodInfo};

/// Scores a node; 100 means that CPU and memory utilization would be equal.
#[must_use]
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation)] // Precise enough for a score.
pub fn score(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let share = |capacity: i64, used: i64, requested: i64| {
        (capacity > 0).then(|| ((used + requested) as f64 / capacity as f64).min(1.0))
    };
    let cpu = share(node.allocatable.milli_cpu, node.requested.milli_cpu, pod.requests.milli_cpu);
    let memory = share(node.allocatable.memory, node.requested.memory, pod.requests.memory);
    let spread = match (cpu, memory) {
        (Some(cpu), Some(memory)) => ((cpu - memory) / 2.0).abs(),
        _ => 0.0,
    };
    ((1.0 - spread) * SCORE_MAX as f64) as i64
}
