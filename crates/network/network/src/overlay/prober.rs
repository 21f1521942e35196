//! Probes the pod gateways of other nodes in the background, to report blocked ports and MTU black holes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use coracle_tasks::Task;
use futures::future::join_all;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::status::reach;

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Nodes that are probed in turn in one round. As many that failed before are probed again.
const ROUND_NODES_MAX: usize = 4;
/// Failed rounds before a report. The first may meet a node that is still setting up.
const FAILURES_MIN: u32 = 3;

/// What to probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Targets {
    /// A pod gateway of each Ready node, by name.
    pub(super) gateways: BTreeMap<String, IpAddr>,
    pub(super) mtu: u32,
}

pub(super) struct Prober {
    targets: watch::Sender<Targets>,
    unreachable: watch::Receiver<BTreeMap<String, String>>,
    _task: AbortOnDropHandle<()>,
}

impl Prober {
    pub(super) fn start() -> Prober {
        let (targets, receiver) = watch::channel(Targets::default());
        let (sender, unreachable) = watch::channel(BTreeMap::new());
        Prober {
            targets,
            unreachable,
            _task: AbortOnDropHandle::new(Task::endless("node prober", run(receiver, sender)).spawn()),
        }
    }

    /// Sets the targets, and returns those that are unreachable, with the reason.
    pub(super) fn update(&self, targets: Targets) -> BTreeMap<String, String> {
        let mut unreachable = self.unreachable.borrow().clone();
        unreachable.retain(|node, _| targets.gateways.contains_key(node));
        self.targets.send_replace(targets);
        unreachable
    }
}

async fn run(targets: watch::Receiver<Targets>, unreachable: watch::Sender<BTreeMap<String, String>>) {
    let mut failures: BTreeMap<String, (u32, String)> = BTreeMap::new();
    for round in 0.. {
        tokio::time::sleep(ROUND_INTERVAL).await;
        let Targets { gateways, mtu } = targets.borrow().clone();
        failures.retain(|node, _| gateways.contains_key(node));
        let due: BTreeSet<String> = turn(&gateways, round).chain(turn(&failures, round)).cloned().collect();
        let results = join_all(due.iter().map(|node| reach(gateways[node], mtu))).await;
        for (node, result) in due.into_iter().zip(results) {
            let count = failures.remove(&node).map_or(0, |(count, _)| count);
            failures.extend(result.err().map(|reason| (node, (count.saturating_add(1), reason))));
        }
        let lasting = failures.iter().filter(|(_, (count, _))| *count >= FAILURES_MIN);
        unreachable.send_replace(lasting.map(|(node, (_, reason))| (node.clone(), reason.clone())).collect());
    }
}

/// The nodes whose turn it is.
fn turn<T>(nodes: &BTreeMap<String, T>, round: usize) -> impl Iterator<Item = &String> {
    let turns = nodes.len().div_ceil(ROUND_NODES_MAX).max(1);
    nodes.keys().skip(round % turns * ROUND_NODES_MAX).take(ROUND_NODES_MAX)
}
