//! The settings of a node that joining and removing it need too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use coracle_api_types::k8s_openapi::api::core::v1::Taint;
use coracle_kubelet::Reserved;

/// Options of the node, under the kubelet's names.
#[derive(Debug, Clone, Default)]
pub struct NodeOptions {
    /// `None` for the kubelet's default.
    pub max_pods: Option<u32>,
    /// `--node-ip`. Empty: detect an address of the pod CIDR's family. `0.0.0.0` or `::`: detect one of that family.
    pub ips: Vec<IpAddr>,
    /// `--node-external-ip`: what 1:1 NAT translates to the node's addresses.
    pub external_ips: Vec<IpAddr>,
    /// `--pod-mtu`. `None`: computed from the host's links.
    pub pod_mtu: Option<u32>,
    /// `--node-labels`.
    pub labels: BTreeMap<String, String>,
    /// Applied when the Node is first registered.
    pub taints: Vec<Taint>,
    /// What the node leaves to a cloud controller manager.
    pub cloud: coracle_kubelet::Cloud,
    /// Sum of `--kube-reserved` and `--system-reserved`.
    pub reserved: Reserved,
    /// Whether pods get exclusive CPUs.
    pub cpu_policy: coracle_kubelet::CpuPolicy,
    /// Grace periods at a shutdown of the host, by the lowest pod priority that they apply to.
    pub shutdown_periods: BTreeMap<i32, std::time::Duration>,
}

impl NodeOptions {
    /// Returns `ips`, followed by the external addresses: all that the Node lists and its certificate names.
    #[must_use]
    pub fn with_external_ips(&self, ips: &[IpAddr]) -> Vec<IpAddr> {
        ips.iter().chain(self.external_ips.iter().filter(|ip| !ips.contains(ip))).copied().collect()
    }
}

/// Registry settings for image pulls.
#[derive(Debug, Clone, Default)]
pub struct Registries {
    /// Mirror URLs by registry, tried before the registry itself; `*` matches every registry.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// `host:port` of registries that are accessed over plain HTTP.
    pub insecure: Vec<String>,
    /// The HTTP proxies through which registries are reached.
    pub proxies: coracle_image::Proxies,
    /// A PEM file of root certificates that are trusted in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// Directories in the layout of containerd's `certs.d`, in order of precedence.
    pub hosts_dirs: Vec<PathBuf>,
    /// Docker configuration files whose credentials every pod may use.
    pub node_credentials: coracle_keyring::ConfigFiles,
    /// Programs that supply credentials for matching images.
    pub credential_providers: Vec<coracle_keyring::ProviderConfig>,
}
