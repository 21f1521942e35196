//! Detects failed nodes by connecting to their kubelets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_millis(800);
const FAILURES_MAX: u8 = 3;

/// The consecutive failures of each target.
#[derive(Default)]
pub(super) struct Probes(BTreeMap<SocketAddr, u8>);

impl Probes {
    /// A new target counts as healthy.
    pub fn set_targets(&mut self, targets: &BTreeSet<SocketAddr>) {
        self.0 = targets.iter().map(|target| (*target, self.0.get(target).copied().unwrap_or(0))).collect();
    }

    pub fn has_failed(&self, target: &SocketAddr) -> bool {
        self.0.get(target).is_some_and(|failures| *failures >= FAILURES_MAX)
    }

    pub async fn run(&mut self) {
        let probe = |target: SocketAddr| async move {
            let connected = tokio::time::timeout(TIMEOUT, TcpStream::connect(target)).await;
            (target, connected.is_ok_and(|result| result.err().is_none_or(|error| is_own_failure(&error))))
        };
        for (target, may_be_up) in self.0.keys().copied().map(probe).collect::<JoinSet<_>>().join_all().await {
            self.0
                .entry(target)
                .and_modify(|failures| *failures = if may_be_up { 0 } else { failures.saturating_add(1) });
        }
    }
}

/// Returns whether no packet has left this node, so that the error says nothing about the target.
fn is_own_failure(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::NetworkDown | ErrorKind::AddrNotAvailable)
}
