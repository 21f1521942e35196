//! Flags of the components that run on every node.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use clap::{ArgMatches, Args};
use coracle_bootstrap::DataDir;
use coracle_supervisor::{AgentOptions, ProxyAddresses};

use crate::settings::{Change, Declare as _, Lifetime, Value, stores};

#[derive(Debug, Args)]
pub struct AgentFlags {
    #[command(flatten)]
    proxy_mode: crate::flags::proxy::ProxyModeFlags,
    #[command(flatten)]
    host_guard: crate::flags::host_guard::HostGuardFlags,
    #[command(flatten)]
    network: crate::flags::pod_network::PodNetworkFlags,
    /// Offers the built-in network to CNI add-ons such as Multus and Istio, and runs their plugins [default: true for a
    /// node that `init`, `join` or `service install` has created].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(lifetime = Lifetime::StartWithOwnDefault(stores::CNI_CHAIN))]
    cni_chain: Option<bool>,
    /// Address of the service proxy's health check, as in kube-proxy.
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = ProxyAddresses::default().healthz)]
    healthz_bind_address: SocketAddr,
    /// Address of the service proxy's metrics, as in kube-proxy.
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = ProxyAddresses::default().metrics)]
    metrics_bind_address: SocketAddr,
    /// Address that 1:1 NAT translates to this node's, or one of each IP family. The Node lists it as ExternalIP, its
    /// certificates name it, and tunnels end there. A control plane also advertises it.
    #[arg(long, value_name = "IP[,IP]", help_heading = "Node")]
    node_external_ip: Option<String>,
    /// Takes no binary from `coracle upgrade`, which names this node and leaves it to you.
    #[arg(long, help_heading = "Node")]
    #[arg(weakened_by(Change::Becomes(Value::Bool(false)), "`coracle upgrade` can replace this node's binary"))]
    manual_upgrades: bool,
    #[command(flatten)]
    pub kubelet: super::agent_kubelet::AgentKubeletFlags,
}

impl AgentFlags {
    /// Adds the fields of `--kubelet-config` to the flags, which were parsed from `matches`.
    pub fn read_kubelet_config(&mut self, matches: &ArgMatches, data_dir: &DataDir) -> Result<()> {
        for warning in self.kubelet.read_file(matches)?.into_iter().chain(self.kubelet.unread_file(data_dir)) {
            complain!("coracle: warning: {warning}");
        }
        Ok(())
    }

    /// Returns `--cluster-domain`, if it was given.
    pub fn cluster_domain(&self) -> Option<&str> {
        self.kubelet.settings.cluster_domain.as_deref()
    }

    /// Turns the flags into the checked configuration of the node and of what runs beside it. Call it once for a start.
    pub fn options(&self, data_dir: &DataDir) -> Result<AgentOptions> {
        let mut node = self.kubelet.config(data_dir)?;
        let external = self.node_external_ip.as_deref().unwrap_or_default();
        node.kubelet.external_ips =
            super::node::external_ips(external, &node.kubelet.cloud).context("--node-external-ip")?;
        node.kubelet.host_paths = coracle_kubelet::HostPaths {
            base: coracle_clusters::first_directory(data_dir)?,
            locate: Some(crate::commands::rootless::locate_host_path),
        };
        node.network = self.network.options(&self.host_guard)?;
        node.network.cni.is_chained = self.cni_chain;

        Ok(AgentOptions {
            node,
            kubelet_addresses: self.kubelet.addresses(),
            containers: Some(crate::commands::backup::containers),
            proxy: ProxyAddresses { healthz: self.healthz_bind_address, metrics: self.metrics_bind_address },
            proxy_backend: self.proxy_mode.backend()?,
            manual_upgrades: self.manual_upgrades,
            published: coracle_instance::publish::Published::default(),
        })
    }
}
