//! Pings the pod gateways of other nodes. Their kernels answer, so a node whose agent is busy, stopped or of an older
//! release still counts as alive, as its pods are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_host_net::EchoSocket;
use coracle_nft::Family;
use coracle_tasks::{Task, warn_limited};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::reachability::{ROUND_INTERVAL, Reachability, Targets};

/// Probes until it is dropped.
pub(super) struct Heartbeat {
    targets: watch::Sender<Targets>,
    suspects: watch::Receiver<BTreeSet<String>>,
    unreachable: watch::Sender<BTreeSet<String>>,
    _task: AbortOnDropHandle<()>,
}

impl Heartbeat {
    /// The names of the unreachable nodes are sent to `unreachable`.
    pub(super) fn start(unreachable: watch::Sender<BTreeSet<String>>) -> Heartbeat {
        let (targets, receiver) = watch::channel(Targets::new());
        let (sender, suspects) = watch::channel(BTreeSet::new());
        let task = Task::endless("node heartbeat", run(receiver, sender, unreachable.clone())).spawn();
        Heartbeat { targets, suspects, unreachable, _task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn set_targets(&self, targets: Targets) {
        self.targets.send_replace(targets);
    }

    /// The nodes that this one is to report.
    pub(super) fn suspects(&mut self) -> BTreeSet<String> {
        self.suspects.borrow_and_update().clone()
    }

    /// Waits until the suspects differ from those last taken. Cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.suspects.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        publish(&self.unreachable, BTreeSet::new());
    }
}

async fn run(
    targets: watch::Receiver<Targets>,
    suspects: watch::Sender<BTreeSet<String>>,
    unreachable: watch::Sender<BTreeSet<String>>,
) {
    let mut sockets = BTreeMap::new();
    let mut state = Reachability::default();
    loop {
        let targets = targets.borrow().clone();
        let sent: BTreeSet<IpAddr> =
            targets.values().map(|(address, _)| *address).filter(|address| send(&mut sockets, *address)).collect();
        tokio::time::sleep(ROUND_INTERVAL).await;
        let replies: BTreeSet<IpAddr> = sockets.values().flat_map(EchoSocket::take_replies).collect();
        state.record(&targets, |address| sent.contains(&address).then(|| replies.contains(&address)));
        let before = unreachable.borrow().clone();
        let now = state.unreachable();
        for node in now.difference(&before) {
            tracing::warn!(
                "node {node} does not answer on the pod network; its endpoints get no new connections from here"
            );
        }
        for node in before.difference(&now) {
            tracing::info!("the endpoints of node {node} are no longer left out");
        }
        publish(&unreachable, now);
        publish(&suspects, state.suspects(&targets));
    }
}

fn send(sockets: &mut BTreeMap<Family, EchoSocket>, to: IpAddr) -> bool {
    let family = Family::of(to);
    if let Some(socket) = sockets.get(&family) {
        return socket.send(to);
    }
    match EchoSocket::open(family) {
        Ok(socket) => sockets.entry(family).or_insert(socket).send(to),
        Err(error) => {
            warn_limited!(error = error.chain(), "failed to probe the other nodes");
            false
        }
    }
}

fn publish(sender: &watch::Sender<BTreeSet<String>>, nodes: BTreeSet<String>) {
    if *sender.borrow() != nodes {
        sender.send_replace(nodes);
    }
}
