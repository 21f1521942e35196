//! Settings of a node that come from the command line.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use coracle_api_types::k8s_openapi::api::core::v1::Taint;
use coracle_kubelet::Reserved;

/// Options of the components of a node.
#[derive(Debug, Clone, Default)]
pub struct AgentOptions {
    pub node: NodeOptions,
    /// The binary that runs as the container shim.
    pub shim: PathBuf,
    pub runtime: crate::RuntimeOptions,
    /// The resolver configuration of pods and of cluster DNS.
    pub resolv_conf: PathBuf,
    pub registries: Registries,
    /// The plugins of `--network cni`.
    pub cni: crate::CniOptions,
    pub proxy: ProxyAddresses,
    pub proxy_backend: ProxyBackend,
    /// PID limit per pod; `None` for the kubelet's default.
    pub pod_pids_max: Option<u64>,
}

impl AgentOptions {
    /// Fails if this host cannot run a node with these options.
    pub(crate) fn check_host(&self) -> anyhow::Result<()> {
        coracle_host::cgroup::Cgroups::discover()?;
        crate::host_address::validate_node_ips(&self.node.ips)
    }
}

/// Options of the node, under the kubelet's names.
#[derive(Debug, Clone, Default)]
pub struct NodeOptions {
    /// `None` for the kubelet's default.
    pub max_pods: Option<u32>,
    /// `--node-ip`. Empty: detect an address of the pod CIDR's family. `0.0.0.0` or `::`: detect one of that family.
    pub ips: Vec<IpAddr>,
    pub labels: BTreeMap<String, String>,
    /// Applied when the Node is first registered.
    pub taints: Vec<Taint>,
    pub cloud: coracle_kubelet::Cloud,
    /// Sum of `--kube-reserved` and `--system-reserved`.
    pub reserved: Reserved,
    pub cpu_policy: coracle_kubelet::CpuPolicy,
    /// Grace periods at a shutdown of the host, by the lowest pod priority that they apply to.
    pub shutdown_periods: BTreeMap<i32, std::time::Duration>,
}

/// How the service proxy programs the kernel.
#[derive(Debug, Clone, Default)]
pub struct ProxyBackend {
    pub mode: coracle_proxy::Mode,
    pub ipvs_scheduler: String,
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
        Self { healthz: ([0, 0, 0, 0], 10256).into(), metrics: ([127, 0, 0, 1], 10249).into() }
    }
}

/// Registry settings for image pulls.
#[derive(Debug, Clone, Default)]
pub struct Registries {
    /// Mirror URLs by registry, tried before the registry itself; `*` matches every registry.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// `host:port` of registries that are accessed over plain HTTP.
    pub insecure: Vec<String>,
    pub proxies: coracle_image::Proxies,
    /// A PEM file of root certificates that are trusted in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// Directories in the layout of containerd's `certs.d`, in order of precedence.
    pub hosts_dirs: Vec<PathBuf>,
    /// Docker configuration files whose credentials every pod may use.
    pub node_credentials: coracle_keyring::ConfigFiles,
    pub credential_providers: Vec<coracle_keyring::ProviderConfig>,
}
