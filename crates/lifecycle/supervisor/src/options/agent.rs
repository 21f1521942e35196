//! Settings of a node that come from the command line.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use coracle_instance::{HostNames, NodeOptions, Registries, Scope};
use coracle_well_known::ports;

/// Options of the components of a node.
#[derive(Debug, Clone, Default)]
pub struct AgentOptions {
    /// What the Node registers with, and the kubelet's settings.
    pub node: NodeOptions,
    /// The binary that runs as the container shim.
    pub shim: PathBuf,
    /// Finds the containers outside of pods, which a backup of their volumes freezes.
    pub containers: Option<coracle_backup::ListContainers>,
    /// Which container runtime is used, and its handlers.
    pub runtime: crate::RuntimeOptions,
    /// The kubelet's settings. The agent sets its name, addresses, directories and domain.
    pub kubelet: coracle_kubelet::Config,
    /// Where the kubelet listens.
    pub kubelet_addresses: KubeletAddresses,
    /// How registries are reached.
    pub registries: Registries,
    /// The plugins of `--network cni`.
    pub cni: coracle_network::cni::Config,
    /// Where the service proxy serves its health checks and metrics.
    pub proxy: ProxyAddresses,
    /// How the service proxy programs the kernel.
    pub proxy_backend: ProxyBackend,
    /// What Services and pods may take of the host.
    pub host_guard: HostGuard,
    /// Whether the node rejects the binaries of `coracle upgrade`.
    pub manual_upgrades: bool,
    /// The ports of `--publish`.
    pub published: coracle_instance::publish::Published,
}

/// An administrator's exceptions from what guards the host against Services and pods.
#[derive(Debug, Clone, Default)]
pub struct HostGuard {
    /// Ports that Services and host ports get even if the host or the cluster uses them.
    pub redirectable_ports: Vec<u16>,
    /// What pods reach through the host's firewall. `None` if it was not chosen.
    pub open_to_pods: Option<coracle_network::OpenToPods>,
}

impl AgentOptions {
    /// Fails if this host cannot run a node with these options.
    pub(crate) fn check_host(&self) -> anyhow::Result<()> {
        coracle_host::cgroup::Cgroups::discover()?;
        coracle_instance::host_address::validate_node_ips(&self.node.ips)
    }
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
