//! What the overlay reads from and changes in the node's own network.

use std::sync::atomic::Ordering;

use ipnet::IpNet;

use super::Network;
use crate::pool::Pool;
use crate::{Config, Error};

impl Network {
    /// Sets the addresses that BGP advertises besides the pod CIDRs.
    pub fn advertise(&self, addresses: std::collections::BTreeSet<std::net::IpAddr>) {
        self.advertised.send_if_modified(|current| std::mem::replace(current, addresses.clone()) != addresses);
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn pod_cidrs(&self) -> Vec<IpNet> {
        self.state().pools.iter().map(Pool::cidr).collect()
    }

    /// The MTU of new pods.
    pub(crate) fn mtu(&self) -> u32 {
        self.mtu.load(Ordering::Relaxed)
    }

    /// Lowers the MTU of new pods. Running pods learn it by path MTU discovery from this node.
    pub(crate) fn limit_mtu(&self, mtu: u32) {
        self.mtu.fetch_min(mtu, Ordering::Relaxed);
    }

    /// Holds off [`Network::stop_repairing`] while the guard lives. `None` once that has been called.
    pub(crate) async fn begin_repair(&self) -> Option<tokio::sync::MutexGuard<'_, bool>> {
        Some(self.stopped.lock().await).filter(|stopped| !**stopped)
    }

    /// Exempts traffic to the networks behind other nodes from masquerading.
    pub(crate) async fn set_peer_cidrs(&self, cidrs: Vec<IpNet>) -> Result<(), Error> {
        self.state().peer_cidrs = exemptions(&self.config, cidrs);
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
