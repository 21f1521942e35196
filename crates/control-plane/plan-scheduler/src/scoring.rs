//! The scoring half of a scheduling cycle: ranks the feasible nodes.

use coracle_plan_core::rng::Rng;

use crate::cluster::NodeId;
use crate::cycle::Cycle;
use crate::node_cache::{CACHED_SCORES_MAX, Scored, Signature};

/// Calls `visit` with the name, the weight and the normalized scores of each plugin that has any.
pub fn for_each_plugin(
    cycle: &Cycle<'_>,
    mut cached: Option<&mut Signature>,
    nodes: &[NodeId],
    mut visit: impl FnMut(&'static str, i64, &[i64]),
) {
    let cluster = cycle.cluster;
    let pod = &**cycle.pod;
    let local = || cycle.profile.scores.iter().filter(|(plugin, _)| plugin.is_node_local());
    if let Some(signature) = &mut cached {
        for &id in nodes {
            let entry = &mut signature.scored[id.index()];
            let generation = cluster.generation(id);
            if entry.generation != generation {
                *entry = Scored { generation, ..Scored::default() };
                for (score, (plugin, _)) in entry.scores.iter_mut().zip(local()) {
                    *score = i32::try_from(plugin.score_node(pod, &cluster[id])).unwrap_or(i32::MAX);
                }
            }
        }
    }
    let mut scores = Vec::with_capacity(nodes.len());
    for (index, (plugin, weight)) in local().enumerate() {
        scores.clear();
        match cached.as_ref().filter(|_| index < CACHED_SCORES_MAX) {
            Some(cached) => scores.extend(nodes.iter().map(|id| i64::from(cached.scored[id.index()].scores[index]))),
            None => scores.extend(nodes.iter().map(|id| plugin.score_node(pod, &cluster[*id]))),
        }
        plugin.normalize(&mut scores);
        visit(plugin.name(), *weight, &scores);
    }
    for (plugin, weight) in cycle.profile.scores.iter().filter(|(plugin, _)| !plugin.is_node_local()) {
        if let Some(scores) = plugin.score(cluster, pod, nodes) {
            visit(plugin.name(), *weight, &scores);
        }
    }
}

/// Returns one of the nodes with the highest sum of `totals` and the weighted plugin scores.
pub fn select(
    cycle: &Cycle<'_>,
    cached: Option<&mut Signature>,
    nodes: &[NodeId],
    mut totals: Vec<i64>,
    rng: &mut Rng,
) -> Option<NodeId> {
    if nodes.len() <= 1 {
        return nodes.first().copied();
    }
    for_each_plugin(cycle, cached, nodes, |_, weight, scores| {
        totals.iter_mut().zip(scores).for_each(|(total, score)| *total += weight * score);
    });
    let highest = totals.iter().copied().max()?;
    let ties = || nodes.iter().zip(&totals).filter(|(_, total)| **total == highest);
    ties().nth(rng.below(ties().count())).map(|(id, _)| *id)
}
