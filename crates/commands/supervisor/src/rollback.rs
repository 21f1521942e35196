//! Rolls back the host network after a failed start.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_host_net::{HostNet as _, Kernel};

use crate::Names;
use crate::cluster::Config;
use crate::names::HostNames;
use crate::node::{network_config, proxy_config};

/// State of the host network before a start.
#[expect(clippy::large_enum_variant, reason = "there is one")]
pub(crate) enum NetworkRollback {
    /// The cluster had no network on the host.
    Fresh { host: Arc<Kernel>, network: coracle_network::Config, proxy: coracle_proxy::Config, names: HostNames },
    /// Running pods may use the network, or the cluster has no node.
    Used,
}

impl NetworkRollback {
    pub(crate) async fn of(config: &Config, names: &Names) -> Result<Self> {
        if !config.node {
            return Ok(Self::Used);
        }
        let host = Arc::new(Kernel::new().context("open netlink")?);
        if host.routes().await?.iter().any(|route| route.device == names.host.bridge) {
            return Ok(Self::Used);
        }
        let proxy = proxy_config(&config.settings.node_name, names);
        Ok(Self::Fresh { host, network: network_config(names), proxy, names: names.host.clone() })
    }

    /// Removes the network that a failed start created, unless pods are attached to it.
    pub(crate) async fn undo(self) {
        let Self::Fresh { host, network, proxy, names } = self else { return };
        if !host.bridge_ports(&network.bridge).await.is_ok_and(|ports| ports.is_empty()) {
            return;
        }
        if let Err(error) = coracle_proxy::reset(&proxy, &*host).await {
            tracing::warn!(%error, "failed to remove the Service rules after a failed start");
        }
        for left in coracle_network::reset(&network, &*host).await {
            tracing::warn!(
                what = left.what,
                why = left.reason,
                "failed to remove a host resource after a failed start"
            );
        }
        if let Err(error) = crate::dns::remove(&names) {
            tracing::warn!(%error, "failed to stop the DNS server after a failed start");
        }
        crate::traces::forget_data_dir(&names.run_dir);
    }
}
