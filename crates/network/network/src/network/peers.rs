//! What the overlay reads from and changes in the node's own network.

use std::collections::BTreeSet;

use ipnet::IpNet;
use tokio::sync::watch;

use super::Network;
use crate::pool::Pool;
use crate::{Config, Error};

impl Network {
    /// Sets the addresses that BGP advertises besides the pod CIDRs.
    pub fn advertise(&self, addresses: BTreeSet<std::net::IpAddr>) {
        self.advertised.send_if_modified(|current| std::mem::replace(current, addresses.clone()) != addresses);
    }

    /// The names of the nodes whose pod networks have stopped answering this node.
    pub fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<String>> {
        self.unreachable.subscribe()
    }

    /// The pod CIDRs of the other nodes.
    pub fn peer_pod_cidrs(&self) -> watch::Receiver<BTreeSet<IpNet>> {
        self.peer_pod_cidrs.subscribe()
    }

    pub(crate) fn set_peer_pod_cidrs(&self, cidrs: &BTreeSet<IpNet>) {
        self.peer_pod_cidrs.send_if_modified(|current| std::mem::replace(current, cidrs.clone()) != *cidrs);
    }

    /// What the network was started with.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The node's own pod CIDRs.
    pub fn pod_cidrs(&self) -> Vec<IpNet> {
        self.state().pools.iter().map(Pool::cidr).collect()
    }

    /// Holds off [`Network::stop_repairing`] while the guard lives. `None` once that has been called.
    pub(crate) async fn begin_repair(&self) -> Option<tokio::sync::MutexGuard<'_, bool>> {
        Some(self.stopped.lock().await).filter(|stopped| !**stopped)
    }

    /// Exempts traffic to the networks behind other nodes from masquerading.
    pub(crate) async fn set_peer_cidrs(&self, cidrs: Vec<IpNet>) -> Result<(), Error> {
        self.state().peer_cidrs = exemptions(&self.config, cidrs);
        self.sync_access_tables(None).await?;
        // Until `reconcile`, the table of the previous run holds host ports that this one does not know.
        if self.tables.lock().await.is_empty() {
            return Ok(());
        }
        self.update_tables().await
    }
}

/// The fewest networks that cover those not already exempt.
pub(super) fn exemptions(config: &Config, mut cidrs: Vec<IpNet>) -> Vec<IpNet> {
    cidrs.retain(|cidr| !config.non_masquerade_cidrs.iter().any(|exempt| exempt.contains(cidr)));
    IpNet::aggregate(&cidrs)
}
