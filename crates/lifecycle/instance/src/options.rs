//! The configuration of a node, and its checks.
//!
//! `up`, `init`, `join` and `coracle kubelet` each turn their flags into one [`NodeConfig`], and start the node from it.
//! Only [`NodeConfig::check_host`] reads the host. The other checks are pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use coracle_cri::CgroupDriver;
use coracle_cri_grpc::RemoteConfig;
use coracle_network::overlay::Backend;
use coracle_plan_host::mtu::IPV6_MIN;
use ipnet::IpNet;

use crate::cluster_network::ClusterNetwork;

/// Stands for the range of a node that has none yet.
const WIDEST_POD_CIDR: &str = "10.0.0.0/8";

/// What the user has chosen for a node. The start adds what follows from the host and the cluster.
#[derive(Debug, Clone, Default)]
pub struct NodeConfig {
    /// The kubelet's settings. Its `node_ips` are those of `--node-ip`: if there are none, or only `0.0.0.0` or `::`, the
    /// start detects an address.
    pub kubelet: coracle_kubelet::Config,
    /// `--max-pods`, if it was given. The default need not fit into the pod CIDR.
    pub requested_pods: Option<u32>,
    /// The pod network. `coracle kubelet` leaves it to `coracle network`.
    pub network: NetworkOptions,
    /// Which container runtime is used, and its handlers.
    pub runtime: RuntimeOptions,
    /// How registries are reached.
    pub registries: Registries,
    /// The binary that runs as the container shim.
    pub shim: PathBuf,
}

impl NodeConfig {
    /// Fails if the settings contradict each other, or do not suit the node's `pod_cidr`, where that is known.
    pub fn check(&self, pod_cidr: Option<&str>) -> Result<()> {
        self.kubelet.validate()?;
        let Some(count) = self.requested_pods else { return Ok(()) };

        let pod_cidr = pod_cidr.unwrap_or(WIDEST_POD_CIDR);
        let cidr: IpNet = pod_cidr.parse().with_context(|| format!("pod CIDR {pod_cidr:?}"))?;
        let size = 1_u64.checked_shl(u32::from(cidr.max_prefix_len() - cidr.prefix_len())).unwrap_or(u64::MAX);
        // Less the network address, the gateway and IPv4's broadcast address.
        let usable = size.saturating_sub(2 + u64::from(cidr.addr().is_ipv4()));
        ensure!(
            u64::from(count) <= usable,
            "--max-pods {count}: the pod CIDR {cidr} has addresses for {usable} pods: lower it, or create the cluster with a larger --pod-cidr"
        );
        Ok(())
    }

    /// Fails if the settings do not suit the cluster's network, which a worker learns only from the API server.
    pub fn check_network(&self, cluster: &ClusterNetwork) -> Result<()> {
        let is_cni = cluster.overlay.backend.as_deref() == Some(Backend::Cni.name());
        self.network.check(is_cni, &cluster.cluster_cidrs())
    }

    /// Fails if this host lacks cgroups, or an address of `--node-ip`.
    pub fn check_host(&self) -> Result<()> {
        coracle_host::cgroup::Cgroups::discover()?;
        crate::host_address::validate_node_ips(&self.kubelet.node_ips)
    }

    /// Returns `ips`, followed by the external addresses: all that the Node lists and its certificate names.
    #[must_use]
    pub fn with_external_ips(&self, ips: &[IpAddr]) -> Vec<IpAddr> {
        ips.iter().chain(self.kubelet.external_ips.iter().filter(|ip| !ips.contains(ip))).copied().collect()
    }
}

/// What the user has chosen for a node's pod network.
#[derive(Debug, Clone, Default)]
pub struct NetworkOptions {
    /// `--pod-mtu`. `None`: computed from the host's links.
    pub pod_mtu: Option<u32>,
    /// The plugins of `--network cni` and `--cni-chain`.
    pub cni: coracle_network::cni::Config,
    /// Ports that Services and host ports get even if the host or the cluster uses them.
    pub redirectable_ports: Vec<u16>,
    /// What pods reach through the host's firewall. `None` if it was not chosen.
    pub open_to_pods: Option<coracle_network::OpenToPods>,
}

impl NetworkOptions {
    /// Fails if the options do not suit a network that `is_cni`, or the pod networks of the cluster.
    pub fn check(&self, is_cni: bool, cluster_cidrs: &[IpNet]) -> Result<()> {
        if let Some(mtu) = self.pod_mtu {
            ensure!(!is_cni, "--pod-mtu does not apply to --network cni: set the MTU in the plugin's configuration");
            let has_ipv6 = cluster_cidrs.iter().any(|cidr| cidr.addr().is_ipv6());
            ensure!(!has_ipv6 || mtu >= IPV6_MIN, "--pod-mtu {mtu}: pods with IPv6 need an MTU of at least {IPV6_MIN}");
        }
        Ok(())
    }

    /// Adds the options to the names and ranges that the start has chosen.
    #[must_use]
    pub fn apply(&self, config: coracle_network::Config) -> coracle_network::Config {
        coracle_network::Config { mtu: self.pod_mtu, redirectable_ports: self.redirectable_ports.clone(), ..config }
    }
}

/// Which runtime runs a node's pods.
#[derive(Debug, Clone, Default)]
pub struct RuntimeOptions {
    /// `None` selects the built-in runtime.
    pub remote: Option<RemoteConfig>,
    /// That of `remote`, if it is too old to report it.
    pub cgroup_driver: Option<CgroupDriver>,
    /// The cgroup in which `kubepods` is to be.
    pub cgroup_root: Option<String>,
    /// The built-in runtime's OCI runtimes, by RuntimeClass handler. The empty name is the default handler.
    pub oci_runtimes: BTreeMap<String, PathBuf>,
    /// Whether SELinux confines the built-in runtime's containers. `None` keeps the data directory's setting.
    pub selinux: Option<bool>,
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

#[cfg(test)]
mod tests {
    use coracle_bootstrap::ClusterSettings;

    use super::*;

    fn refusal(result: Result<()>) -> String {
        result.err().map(|error| format!("{error:#}")).unwrap_or_default()
    }

    #[test]
    fn only_a_requested_number_of_pods_must_fit_into_the_pod_cidr() {
        for (requested_pods, pod_cidr, expected) in [
            (None, Some("10.244.0.0/28"), ""),
            (Some(253), Some("10.244.0.0/24"), ""),
            (Some(254), Some("10.244.0.0/24"), "has addresses for 253 pods"),
            (Some(254), Some("fd00::/120"), ""),
            (Some(u32::MAX), Some("fd00::/64"), ""),
            (Some(254), None, ""),
            (Some(u32::MAX), None, "has addresses for 16777213 pods"),
        ] {
            let refusal = refusal(NodeConfig { requested_pods, ..NodeConfig::default() }.check(pod_cidr));
            assert!(refusal.contains(expected) && refusal.is_empty() == expected.is_empty(), "{pod_cidr:?}: {refusal}");
        }
    }

    #[test]
    fn the_mtu_must_suit_the_clusters_network() -> Result<()> {
        let ipv4 = ["10.244.0.0/24", "10.96.0.0/16"];
        let ipv6 = ["fd00:10:244::/64", "fd00:10:96::/112"];
        for (pod_mtu, backend, ranges, expected) in [
            (None, "cni", ipv6, ""),
            (Some(1500), "cni", ipv4, "does not apply to --network cni"),
            (Some(1279), "vxlan", ipv4, ""),
            (Some(1279), "vxlan", ipv6, "at least 1280"),
            (Some(1280), "vxlan", ipv6, ""),
        ] {
            let [pod_cidr, service_cidr] = ranges.map(str::to_owned);
            let mut settings = ClusterSettings { pod_cidr, service_cidr, ..ClusterSettings::default() };
            settings.network.backend = Some(backend.to_owned());
            let network = NetworkOptions { pod_mtu, ..NetworkOptions::default() };
            let config = NodeConfig { network, ..NodeConfig::default() };

            let refusal = refusal(config.check_network(&ClusterNetwork::of(&settings)?));
            assert!(refusal.contains(expected) && refusal.is_empty() == expected.is_empty(), "{pod_mtu:?}: {refusal}");
        }
        Ok(())
    }
}
