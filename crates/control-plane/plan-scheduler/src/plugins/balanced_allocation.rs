//! NodeResourcesBalancedAllocation: prefers nodes on which the pod evens out the utilization of resources.
//! Source: `pkg/scheduler/framework/plugins/noderesources/balanced_allocation.go`.

use super::BALANCED_ALLOCATION;
use super::fit::is_scalar;
use crate::info::{NodeInfo, PodInfo};
use crate::plugin::{Plugin, SCORE_MAX};

/// The plugin NodeResourcesBalancedAllocation, with its arguments.
#[derive(Debug)]
pub struct BalancedAllocation {
    /// The resources whose utilization should be even.
    pub resources: Vec<String>,
}

impl Plugin for BalancedAllocation {
    fn name(&self) -> &'static str {
        BALANCED_ALLOCATION
    }

    fn is_node_local(&self) -> bool {
        true
    }

    /// Scores from 50 to 100; 75 means that the pod leaves the balance as it is.
    fn score_node(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        if self.resources.iter().all(|name| pod.requests.get(name) == 0) {
            return 0;
        }
        let shares = |with_pod: bool| {
            self.resources.iter().filter_map(move |name| {
                let requested = pod.requests.get(name);
                let allocatable = node.allocatable.get(name);
                let used = node.requested.get(name).saturating_add(if with_pod { requested } else { 0 });
                let counts = allocatable > 0 && (requested > 0 || !is_scalar(name));
                counts.then(|| (used as f64 / allocatable as f64).min(1.0))
            })
        };
        SCORE_MAX / 2 + (SCORE_MAX / 2 + balance(shares(true)) - balance(shares(false))) / 2
    }
}

/// Returns 100 for equal shares, less their standard deviation in percent.
fn balance(shares: impl Iterator<Item = f64> + Clone) -> i64 {
    let mut rest = shares.clone();
    let deviation = match (rest.next(), rest.next(), rest.next()) {
        (Some(first), Some(second), None) => ((first - second) / 2.0).abs(),
        (_, _, None) => 0.0,
        _ => {
            let count = shares.clone().count() as f64;
            let mean = shares.clone().sum::<f64>() / count;
            (shares.map(|share| (share - mean) * (share - mean)).sum::<f64>() / count).sqrt()
        }
    };
    ((1.0 - deviation) * SCORE_MAX as f64) as i64
}
