//! NodeResourcesFit: requires enough of every resource, and scores nodes by how much of them is allocated.
//! Source: `pkg/scheduler/framework/plugins/noderesources`.

use std::borrow::Cow;

use super::NODE_RESOURCES_FIT;
use crate::cluster::Cluster;
use crate::info::{NodeInfo, PodInfo};
use crate::plugin::{Filter, NodeView, Plugin, PreFilter, SCORE_MAX};
use crate::queue::ClusterEvent;
use crate::status::{Code, FilterResult, Reason, Rejection, Shortage};

/// How the utilization of a resource maps to a score.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Strategy {
    /// Emptier nodes score higher, which spreads pods.
    LeastAllocated,
    /// Fuller nodes score higher, which packs pods.
    MostAllocated,
    /// Points of utilization and score, both from 0 to 100, in ascending order of utilization.
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

/// The plugin NodeResourcesFit, with its arguments.
#[derive(Debug)]
pub struct Fit {
    /// How nodes are scored. It does not affect the filter.
    pub strategy: Strategy,
    /// The resources to score, with their weights.
    pub resources: Vec<(String, i64)>,
    /// Extended resources that the filter does not check, by name and by the part before the slash.
    pub ignored_resources: Vec<String>,
    /// The domains, such as `example.com`, whose extended resources the filter does not check.
    pub ignored_groups: Vec<String>,
}

impl Plugin for Fit {
    fn name(&self) -> &'static str {
        NODE_RESOURCES_FIT
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::PodRemoved]
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn pre_filter<'a>(&'a self, cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let from_classes = pod.requests.scalars.keys().filter(|name| cluster.devices.provides(name)).collect();
        Ok(Some(Box::new(FitFilter { fit: self, pod, from_classes })))
    }

    fn score_node(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        let is_ratio = matches!(self.strategy, Strategy::RequestedToCapacityRatio(_));
        let mut sum = 0;
        let mut weights = 0;
        for (name, weight) in &self.resources {
            let requested = pod.nonzero.get(name);
            let allocatable = node.allocatable.get(name);
            if allocatable <= 0 || (requested == 0 && is_scalar(name)) {
                continue;
            }
            let score = self.strategy.score(node.nonzero.get(name).saturating_add(requested), allocatable);
            if score > 0 || !is_ratio {
                sum += score * weight;
                weights += weight;
            }
        }
        match weights {
            0 => 0,
            _ if is_ratio => (sum as f64 / weights as f64).round() as i64,
            _ => sum / weights,
        }
    }
}

struct FitFilter<'a> {
    fit: &'a Fit,
    pod: &'a PodInfo,
    /// Extended resources that DynamicResources allocates on nodes without a device plugin for them.
    from_classes: Vec<&'a String>,
}

impl Filter for FitFilter<'_> {
    fn is_cacheable(&self) -> bool {
        self.from_classes.is_empty()
    }

    fn check(&self, node: &NodeView<'_>) -> FilterResult {
        let wanted = &self.pod.requests;
        let used = node.requested;
        let allocatable = &node.info.allocatable;
        let is_short = |requested: i64, used: i64, total: i64| requested > 0 && requested > total.saturating_sub(used);
        let mut shortages = Vec::new();
        for (name, requested, used, allocatable) in [
            ("pods", 1, node.pod_count() as i64, allocatable.pods),
            ("cpu", wanted.milli_cpu, used.milli_cpu, allocatable.milli_cpu),
            ("memory", wanted.memory, used.memory, allocatable.memory),
            ("ephemeral-storage", wanted.ephemeral_storage, used.ephemeral_storage, allocatable.ephemeral_storage),
        ] {
            if is_short(requested, used, allocatable) {
                shortages.push(Shortage { resource: Cow::Borrowed(name), requested, used, allocatable });
            }
        }
        for (name, &requested) in &wanted.scalars {
            let used = used.get(name);
            let allocatable = allocatable.get(name);
            let is_delegated = allocatable == 0 && self.from_classes.contains(&name);
            if is_short(requested, used, allocatable) && !self.fit.ignores(name) && !is_delegated {
                shortages.push(Shortage { resource: Cow::Owned(name.clone()), requested, used, allocatable });
            }
        }
        if shortages.is_empty() {
            return Ok(());
        }
        let is_too_big = shortages.iter().any(|short| short.requested > short.allocatable && short.resource != "pods");
        let code = if is_too_big { Code::UnschedulableAndUnresolvable } else { Code::Unschedulable };
        Err(Rejection { code, plugin: NODE_RESOURCES_FIT, reason: Reason::Insufficient(shortages) })
    }
}

impl Fit {
    fn ignores(&self, name: &str) -> bool {
        let Some((group, _)) = name.split_once('/').filter(|_| !name.contains("kubernetes.io/")) else { return false };
        self.ignored_resources.iter().any(|ignored| ignored == name)
            || self.ignored_groups.iter().any(|ignored| ignored == group)
    }
}

/// Returns whether the resource only counts in scores for pods that request it.
pub(super) fn is_scalar(name: &str) -> bool {
    !matches!(name, "cpu" | "memory" | "ephemeral-storage")
}

impl Strategy {
    fn score(&self, used: i64, allocatable: i64) -> i64 {
        let used = used.clamp(0, allocatable);
        let percent = |part: i64| match part.checked_mul(SCORE_MAX) {
            Some(scaled) => scaled / allocatable,
            None => part / (allocatable / SCORE_MAX),
        };
        match self {
            Self::LeastAllocated => percent(allocatable - used),
            Self::MostAllocated => percent(used),
            Self::RequestedToCapacityRatio(shape) => interpolate(shape, percent(used)),
        }
    }
}

/// Source: `helper.BuildBrokenLinearFunction`.
pub(super) fn interpolate(shape: &[(i64, i64)], utilization: i64) -> i64 {
    match shape.iter().position(|(at, _)| utilization <= *at) {
        None => shape.last().map_or(0, |(_, score)| *score),
        Some(0) => shape[0].1,
        Some(index) => {
            let (from, low) = shape[index - 1];
            let (to, high) = shape[index];
            low + (high - low) * (utilization - from) / (to - from)
        }
    }
}
