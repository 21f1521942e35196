//! Flags of the components that run on every node.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_supervisor::{AgentOptions, ProxyAddresses};

#[derive(Debug, Args)]
pub struct AgentFlags {
    /// Resolver configuration for pods and for the upstream servers of cluster DNS; "" for none.
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath, default_value = crate::commands::dns::HOST_RESOLV_CONF)]
    resolv_conf: String,
    #[command(flatten)]
    registries: crate::flags::registries::Options,
    #[command(flatten)]
    proxy_mode: crate::flags::proxy::ProxyModeFlags,
    #[command(flatten)]
    cni: crate::flags::overlay::CniFlags,
    /// Address of the service proxy's health check, as in kube-proxy.
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = ProxyAddresses::default().healthz)]
    healthz_bind_address: SocketAddr,
    /// Address of the service proxy's metrics, as in kube-proxy.
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = ProxyAddresses::default().metrics)]
    metrics_bind_address: SocketAddr,
    /// Maximum number of processes and threads per pod; -1 for 90% of the host's limit.
    #[arg(long, value_name = "NUMBER", default_value_t = -1, allow_negative_numbers = true)]
    pod_max_pids: i64,
    #[command(flatten)]
    node: crate::flags::node::NodeFlags,
    #[command(flatten)]
    runtime: crate::flags::runtime::RuntimeFlags,
}

impl AgentFlags {
    /// Parses and validates the flags. The node's `pod_cidr` is `None` if it is not known yet.
    pub fn options(&self, data_dir: &DataDir, pod_cidr: Option<&str>) -> Result<AgentOptions> {
        Ok(AgentOptions {
            node: self.node.options(pod_cidr.unwrap_or("10.0.0.0/8"))?,
            runtime: self.runtime.options()?,
            resolv_conf: crate::commands::dns::resolv_conf(&self.resolv_conf)?,
            shim: std::env::current_exe().context("find this binary")?,
            proxy: ProxyAddresses { healthz: self.healthz_bind_address, metrics: self.metrics_bind_address },
            cni: self.cni.options()?,
            proxy_backend: self.proxy_mode.backend()?,
            pod_pids_max: pids_max(self.pod_max_pids)?,
            registries: self.registries.resolve(data_dir.root(), |name| std::env::var(name).ok())?,
        })
    }
}

/// Source: `--pod-max-pids` of the kubelet.
pub fn pids_max(requested: i64) -> Result<Option<u64>> {
    match u64::try_from(requested) {
        Ok(0) => bail!("--pod-max-pids 0: must be positive, or -1"),
        Ok(max) => Ok(Some(max)),
        Err(_) if requested == -1 => Ok(None),
        Err(_) => bail!("--pod-max-pids {requested}: must be positive, or -1"),
    }
}
