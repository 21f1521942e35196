//! Settings of a node that come from the command line.

use std::net::{IpAddr, SocketAddr};

use coracle_instance::{HostNames, NodeConfig, Scope};
use coracle_well_known::ports;

/// The configuration of a node, and the options of what `up`, `init` and `join` run beside its kubelet.
#[derive(Debug, Clone, Default)]
pub struct AgentOptions {
    /// The kubelet, the runtime and the pod network.
    pub node: NodeConfig,
    /// Finds the containers outside of pods, which a backup of their volumes freezes.
    pub containers: Option<coracle_backup::ListContainers>,
    /// Where the kubelet listens.
    pub kubelet_addresses: KubeletAddresses,
    /// Where the service proxy serves its health checks and metrics.
    pub proxy: ProxyAddresses,
    /// How the service proxy programs the kernel.
    pub proxy_backend: ProxyBackend,
    /// Whether the node rejects the binaries of `coracle upgrade`.
    pub manual_upgrades: bool,
    /// The ports of `--publish`.
    pub published: coracle_instance::publish::Published,
}

/// Where the kubelet listens, as far as the user has chosen it.
#[derive(Debug, Clone, Copy, Default)]
pub struct KubeletAddresses {
    /// The address of its API. `None` for all.
    pub ip: Option<IpAddr>,
    /// The port of its API. `None` for the one that the cluster has reserved.
    pub port: Option<u16>,
    /// The unauthenticated `/healthz`, if there is to be one.
    pub healthz: Option<SocketAddr>,
}

/// How the service proxy programs the kernel.
#[derive(Debug, Clone, Default)]
pub struct ProxyBackend {
    /// nftables, iptables or IPVS.
    pub mode: coracle_proxy::Mode,
    /// The algorithm that picks an endpoint in IPVS mode, such as `rr`.
    pub ipvs_scheduler: String,
    /// The size and the timeouts of connection tracking.
    pub conntrack: coracle_network::conntrack::Settings,
}

impl ProxyBackend {
    /// Adds the mode to the names and ranges that the start has chosen.
    pub(crate) fn apply(&self, config: coracle_proxy::Config) -> coracle_proxy::Config {
        coracle_proxy::Config { mode: self.mode, ipvs_scheduler: self.ipvs_scheduler.clone(), ..config }
    }

    /// Applies [`Self::conntrack`] as soon as the kernel has loaded connection tracking.
    pub(crate) fn tune_conntrack(&self, names: &HostNames, scope: &Scope) -> anyhow::Result<()> {
        let settings = self.conntrack;
        let network = names.network_config();
        let host = coracle_host_net::Kernel::new()?;
        scope.spawn_once("conntrack settings", async move { settings.apply(&network, &host).await });
        Ok(())
    }
}

/// Health and metrics addresses of the service proxy.
#[derive(Debug, Clone, Copy)]
pub struct ProxyAddresses {
    /// `/healthz` and `/livez`.
    pub healthz: SocketAddr,
    /// `/metrics` and `/proxyMode`.
    pub metrics: SocketAddr,
}

impl Default for ProxyAddresses {
    /// kube-proxy's defaults.
    fn default() -> Self {
        Self {
            healthz: ([0, 0, 0, 0], ports::PROXY_HEALTH).into(),
            metrics: ([127, 0, 0, 1], ports::PROXY_METRICS).into(),
        }
    }
}
