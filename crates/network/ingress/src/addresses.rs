//! Keeps a node out of the status of an object for which it cannot listen, where another program would answer.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_backoff::Backoff;
use coracle_client::{Api, Client, Patch, PatchParams};
use coracle_json::json;
use coracle_tasks::warn_limited;
use coracle_well_known::names::UNBOUND_PORTS;
use tokio::sync::watch;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The addresses of the nodes that serve, each with the ports that it lacks.
#[derive(Default, PartialEq)]
pub(crate) struct Addresses(BTreeSet<(String, BTreeSet<u16>)>);

impl Addresses {
    pub fn add(&mut self, address: String, node: &Node) {
        let unbound = node.annotation(UNBOUND_PORTS).unwrap_or_default().split(',');
        self.0.insert((address, unbound.filter_map(|port| port.parse().ok()).collect()));
    }

    /// Returns those of the ports that every node has tried in vain.
    pub fn unbound(&self, ports: &[u16]) -> Vec<u16> {
        let is_unbound = |port: &u16| !self.0.is_empty() && self.0.iter().all(|(_, unbound)| unbound.contains(port));
        ports.iter().copied().filter(is_unbound).collect()
    }

    /// Returns those that listen on one of the ports, sorted.
    pub fn with_any(&self, ports: &[u16]) -> Vec<String> {
        let listening = self.0.iter().filter(|(_, unbound)| ports.iter().any(|port| !unbound.contains(port)));
        let mut addresses = Vec::from_iter(listening.map(|(address, _)| address.clone()));
        addresses.dedup();
        addresses
    }
}

/// Writes the unbound ports to the Node, from their first change on.
pub(crate) async fn publish(client: &Client, name: &str, mut unbound: watch::Receiver<Option<BTreeSet<u16>>>) {
    let mut delays = BACKOFF.delays();
    while unbound.changed().await.is_ok() {
        let ports = Vec::from_iter(unbound.borrow_and_update().iter().flatten().map(u16::to_string));
        let list = (!ports.is_empty()).then(|| ports.join(","));
        let patch = Patch::Merge(json!({"metadata": {"annotations": {(UNBOUND_PORTS): list}}}));

        if let Err(error) = Api::<Node>::all(client).patch_status(name, &patch, &PatchParams::default()).await {
            // The kubelet may not have registered the Node yet.
            if !error.is_not_found() {
                warn_limited!(%error, "failed to report the ports of the Ingress proxy");
            }
            tokio::time::sleep(delays.failed()).await;
            unbound.mark_changed();
        } else {
            delays.reset();
        }
    }
}
