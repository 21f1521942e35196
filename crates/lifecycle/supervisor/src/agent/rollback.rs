//! Rolls back a node's changes to the host after a failed start.

use anyhow::{Context as _, Result};
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_detached::{dns, ingress};
use coracle_host_net::{HostNet as _, Kernel};
use coracle_instance::HostNames;
use coracle_instance::reservations::Logs;

use crate::scope::ProcessScope;

/// State of the host before a node starts.
pub(crate) struct NodeRollback {
    data_dir: DataDir,
    instance: String,
    host: Kernel,
    /// Whether the node's network existed, in which case running pods may use it.
    had_network: bool,
}

impl NodeRollback {
    pub async fn begin(data_dir: &DataDir, settings: &ClusterSettings) -> Result<Self> {
        let names = HostNames::of(&settings.instance);
        let host = Kernel::new().context("open netlink")?;
        let had_network =
            host.routes().await?.iter().any(|route| route.device == names.bridge || route.device == names.cni_bridge());
        coracle_instance::host_resources::record_data_dir(&names.run_dir, data_dir.root())?;
        Ok(Self { data_dir: data_dir.clone(), instance: settings.instance.clone(), host, had_network })
    }

    /// Call it after the tasks of `scope` have stopped.
    pub async fn undo(self, scope: &ProcessScope) {
        if let Some(network) = scope.network.get() {
            network.stop_repairing().await;
        }
        if !self.had_network {
            self.remove_network().await;
        }
        if !coracle_bootstrap::load_settings(&self.data_dir).is_ok_and(|settings| settings.begun) {
            for left in
                coracle_instance::reservations::release(Some(&self.data_dir), &self.instance, Logs::Remove).await
            {
                tracing::warn!("failed to clean up after the failed start: {left}");
            }
        }
    }

    /// Removes the network that the start created, unless pods are attached to it.
    async fn remove_network(&self) {
        let names = HostNames::of(&self.instance);
        if !self.host.bridge_ports(&names.bridge).await.is_ok_and(|ports| ports.is_empty()) {
            return;
        }
        if let Err(error) = coracle_proxy::reset(&names.proxy_config(""), &self.host).await {
            tracing::warn!(%error, "failed to remove the Service rules after a failed start");
        }
        for left in coracle_instance::bridge::reset_network(&names, &self.host).await {
            tracing::warn!(
                what = left.what,
                why = left.reason,
                "failed to remove a host resource after a failed start"
            );
        }
        if let Err(error) = ingress::server(&names.cgroup_root, &names.run_dir).remove() {
            tracing::warn!(%error, "failed to stop the Ingress proxy after a failed start");
        }
        if let Err(error) = dns::remove(&dns::server(&names.cgroup_root, &names.run_dir)) {
            tracing::warn!(%error, "failed to stop the DNS server after a failed start");
        }
        coracle_instance::host_resources::forget_data_dir(&names.run_dir);
    }
}
