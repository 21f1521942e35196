//! Formats scheduling failures as upstream does. Source: `pkg/scheduler/framework/types.go FitError`.

use std::collections::BTreeMap;

use crate::cluster::NodeId;
use crate::status::{Rejection, Rejections};

/// The rejections of one cycle.
#[derive(Debug, Clone, Default)]
pub struct Diagnosis {
    pub rejections: Rejections,
    /// The rejected nodes, each with an index into `rejections`.
    pub nodes: Vec<(NodeId, u32)>,
    /// Applies to the nodes that were not examined.
    pub others: Option<Rejection>,
}

impl Diagnosis {
    pub fn add(&mut self, node: NodeId, rejection: Rejection) {
        let index = self.rejections.intern(rejection);
        self.nodes.push((node, index));
    }

    /// Returns each rejection with the number of nodes that it applies to.
    pub fn counts(&self, nodes: usize) -> Vec<(&Rejection, usize)> {
        let mut counts: Vec<_> = self.rejections.0.iter().map(|rejection| (rejection, 0)).collect();
        self.nodes.iter().for_each(|(_, index)| counts[*index as usize].1 += 1);
        counts.extend(self.others.iter().map(|rejection| (rejection, nodes.saturating_sub(self.nodes.len()))));
        counts.retain(|(_, count)| *count > 0);
        counts
    }

    /// Formats `0/3 nodes are available: 1 Insufficient cpu, 2 node(s) were unschedulable.`
    pub fn message(&self, nodes: usize) -> String {
        let mut by_message: BTreeMap<String, usize> = BTreeMap::new();
        for (rejection, count) in self.counts(nodes) {
            rejection.messages().into_iter().for_each(|message| *by_message.entry(message).or_default() += count);
        }
        let mut parts: Vec<String> = by_message.into_iter().map(|(text, count)| format!("{count} {text}")).collect();
        parts.sort();
        summary(nodes, &parts)
    }
}

pub fn summary(nodes: usize, reasons: &[String]) -> String {
    match reasons {
        [] => format!("0/{nodes} nodes are available:"),
        _ => format!("0/{nodes} nodes are available: {}.", reasons.join(", ")),
    }
}
