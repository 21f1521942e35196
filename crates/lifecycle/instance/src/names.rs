//! Names of a cluster's host resources, unique so that several clusters can share a host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result};
pub use coracle_bootstrap::control::instance_name;
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_network::overlay::Backend;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The host resources that are named after the instance.
#[derive(Debug, Clone)]
pub struct HostNames {
    /// The bridge of the pods.
    pub bridge: String,
    /// The nftables table of the pod network.
    pub network_table: String,
    /// The nftables table of the service proxy.
    pub proxy_table: String,
    /// The nftables table of NetworkPolicies.
    pub policy_table: String,
    /// The nftables table of the load balancer.
    pub load_balancer_table: String,
    /// The instance's own cgroup, such as `/coracle`. See [`crate::pod_cgroups`] for those of pods.
    pub cgroup_root: String,
    /// Directory of sockets and other state that does not survive a reboot.
    pub run_dir: std::path::PathBuf,
    /// Prefix of the pods' network namespace names.
    pub netns_prefix: String,
}

impl HostNames {
    /// Returns the cgroup of the built-in runtime's shims.
    #[must_use]
    pub fn shim_cgroup(&self) -> String {
        format!("{}/shims", self.cgroup_root)
    }

    /// Derives the names from that of the instance.
    #[must_use]
    pub fn of(instance: &str) -> Self {
        let bridge = if instance == "coracle" { "coracle0".to_owned() } else { instance.replace("coracle-", "cor") };
        Self {
            bridge,
            network_table: format!("{instance}-network"),
            proxy_table: format!("{instance}-proxy"),
            policy_table: format!("{instance}-policy"),
            load_balancer_table: format!("{instance}-load-balancer"),
            cgroup_root: format!("/{instance}"),
            run_dir: Path::new("/run").join(instance),
            netns_prefix: instance.to_owned(),
        }
    }

    /// Returns the name of the bridge under `--network cni`, where its address is the same on every node. Calico does not
    /// take the address of a link named `cni*` for the node's.
    #[must_use]
    pub fn cni_bridge(&self) -> String {
        format!("cnidns{}", self.netns_prefix.strip_prefix("coracle-").unwrap_or("0"))
    }

    /// Returns the pod network's configuration, without CIDRs.
    pub fn network_config(&self) -> coracle_network::Config {
        coracle_network::Config {
            bridge: self.bridge.clone(),
            table: self.network_table.clone(),
            state_dir: Some("/run/coracle-network".into()),
            ..coracle_network::Config::default()
        }
    }

    /// Returns the service proxy's configuration, without CIDRs.
    pub fn proxy_config(&self, node_name: &str) -> coracle_proxy::Config {
        coracle_proxy::Config {
            node_name: node_name.to_owned(),
            table: self.proxy_table.clone(),
            ..coracle_proxy::Config::default()
        }
    }
}

/// A cluster's host resource names and well-known addresses.
#[derive(Debug, Clone)]
pub struct Names {
    /// The names of the host resources.
    pub host: HostNames,
    /// This node's range of the primary IP family.
    pub pod_cidr: IpNet,
    /// The range of cluster IPs of the primary IP family.
    pub service_cidr: IpNet,
    /// The pod CIDR and the service CIDR of the other IP family, in a dual-stack cluster.
    pub secondary: Option<(IpNet, IpNet)>,
    /// Under `--network cni`, the cluster's pod network of each IP family. Plugins may give a pod any address of it.
    pub cni_cidrs: Option<Vec<IpNet>>,
    /// The bridge's address: the first of the pod CIDR, except under `--network cni`.
    pub gateway: IpAddr,
    /// Tenth address of the service CIDR.
    pub dns: IpAddr,
    /// First address of the service CIDR.
    pub kubernetes: IpAddr,
    /// Whether it is a cluster of `up`, and not a node of `init` or `join`.
    pub is_of_up: bool,
    /// Whether other machines must be able to route to the pods.
    pub is_routed: bool,
    /// Where the kubelet listens, once its port is claimed.
    pub kubelet: Option<SocketAddr>,
}

impl Names {
    /// Fails if a CIDR is invalid or too small for the well-known addresses.
    pub fn of(settings: &ClusterSettings) -> Result<Self> {
        let pod_cidr = network("pod CIDR", &settings.pod_cidr)?;
        let service_cidr = network("service CIDR", &settings.service_cidr)?;
        let secondary = match settings.secondary.as_ref().filter(|other| !other.pod_cidr.is_empty()) {
            Some(other) => Some((network("pod CIDR", &other.pod_cidr)?, network("service CIDR", &other.service_cidr)?)),
            None => None,
        };
        let cni_cidrs = match settings.network.backend.as_deref() == Some(Backend::Cni.name()) {
            true => Some(crate::cluster_network::ClusterNetwork::of(settings)?.cluster_cidrs()),
            false => None,
        };
        let bridge_cidr = if cni_cidrs.is_some() { bridge_cidr(&service_cidr) } else { pod_cidr };
        let is_of_up = settings.init.is_none() && settings.server.is_none();
        Ok(Self {
            secondary,
            cni_cidrs,
            host: HostNames::of(&settings.instance),
            gateway: gateway_of(&bridge_cidr)?,
            dns: nth(&service_cidr, 10)?,
            kubernetes: nth(&service_cidr, 1)?,
            is_of_up,
            is_routed: !is_of_up || needs_routes(settings),
            kubelet: None,
            pod_cidr,
            service_cidr,
        })
    }

    /// Returns the node's pod CIDR of each IP family, the primary one first.
    #[must_use]
    pub fn pod_cidrs(&self) -> Vec<IpNet> {
        [self.pod_cidr].into_iter().chain(self.secondary.map(|(pods, _)| pods)).collect()
    }

    /// Returns the service CIDR of each IP family, the primary one first.
    #[must_use]
    pub fn service_cidrs(&self) -> Vec<IpNet> {
        [self.service_cidr].into_iter().chain(self.secondary.map(|(_, services)| services)).collect()
    }

    /// Returns the networks of the bridge.
    pub(crate) fn bridge_cidrs(&self) -> Vec<IpNet> {
        match self.cni_cidrs {
            Some(_) => self.service_cidrs().iter().map(bridge_cidr).collect(),
            None => self.pod_cidrs(),
        }
    }

    /// Returns the networks from which the service proxy expects the traffic of pods.
    pub(crate) fn pod_sources(&self) -> Vec<IpNet> {
        let mut cidrs = self.pod_cidrs();
        for (own, all) in
            cidrs.iter_mut().zip(self.cni_cidrs.iter().flatten()).filter(|(own, all)| all.contains(&**own))
        {
            *own = *all;
        }
        cidrs
    }

    /// Describes the networks for the start-up's output.
    pub fn describe_networks(&self) -> String {
        let cni =
            self.cni_cidrs.as_ref().map(|_| "; a CNI plugin must make the node Ready and enforce NetworkPolicies");
        let pods = comma_separated(&self.pod_cidrs());
        let services = comma_separated(&self.service_cidrs());
        format!("pods {pods}, services {services}{}", cni.unwrap_or_default())
    }
}

/// Joins the items with commas, as flags take them.
pub fn comma_separated(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Returns the address of the bridge of the node that has this pod CIDR.
pub fn gateway_of(pod_cidr: &IpNet) -> Result<IpAddr> {
    nth(pod_cidr, 1)
}

fn network(description: &str, text: &str) -> Result<IpNet> {
    text.parse().with_context(|| format!("{description} {text:?}"))
}

fn nth(cidr: &IpNet, n: u8) -> Result<IpAddr> {
    let address = match cidr.network() {
        IpAddr::V4(first) => IpAddr::V4(Ipv4Addr::from(u32::from(first) + u32::from(n))),
        IpAddr::V6(first) => IpAddr::V6((u128::from(first) + u128::from(n)).into()),
    };
    anyhow::ensure!(cidr.contains(&address), "network {cidr} holds too few addresses");
    Ok(address)
}

/// Returns the hostname if it can be made a valid node name, otherwise `node`.
#[must_use]
pub fn default_node_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim().to_ascii_lowercase().replace('_', "-");
    let is_valid = coracle_api_meta::names::is_dns1123_subdomain(&name).is_empty();
    if is_valid { name } else { "node".to_owned() }
}

/// Returns whether this process is root, which running pods requires.
#[must_use]
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns whether the user of `up` has asked for routers, or for workers whose pod traffic takes no tunnel of ours. The
/// pods of a CNI plugin cannot be told from other machines: the plugin chooses their links and addresses.
fn needs_routes(settings: &ClusterSettings) -> bool {
    let uses = |backend: Backend| settings.network.backend.as_deref() == Some(backend.name());
    let takes_workers = settings.listen.parse::<SocketAddr>().is_ok_and(|listen| !listen.ip().is_loopback());
    uses(Backend::Bgp)
        || uses(Backend::Cni)
        || takes_workers && (uses(Backend::HostGw) || settings.network.cross_subnet)
}

/// Returns the bridge's network under `--network cni`, where the pod CIDR is the plugin's. No pod is attached to the bridge:
/// it holds the address of cluster DNS, which is the same on every node. IPv4 uses the range for benchmarks (RFC 2544).
fn bridge_cidr(service_cidr: &IpNet) -> IpNet {
    match service_cidr {
        IpNet::V4(cidr) => Ipv4Net::new_assert(Ipv4Addr::new(198, 19, cidr.addr().octets()[1], 0), 30).into(),
        IpNet::V6(cidr) => {
            Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0x198, 0x19, cidr.addr().segments()[2], 0, 0, 0, 0), 126).into()
        }
    }
}

/// Marks the directory of a local node. The node's own process neither writes nor removes it.
pub const LOCAL_NODE_FILE: &str = "local-node.json";

/// Returns the data directory of the cluster, if `data_dir` is that of a local node.
pub fn cluster_of(data_dir: &DataDir) -> Option<DataDir> {
    let cluster = data_dir.root().parent()?.parent()?;
    data_dir.root().join(LOCAL_NODE_FILE).exists().then(|| DataDir::new(cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_names_are_unique_and_stable() {
        assert_eq!(instance_name(Path::new("/var/lib/coracle")), "coracle");
        let other = instance_name(Path::new("/tmp/a"));
        assert_eq!(other, instance_name(Path::new("/tmp/a")));
        assert_ne!(other, instance_name(Path::new("/tmp/b")));
        let settings = ClusterSettings {
            format_version: 1,
            node_name: "n".to_owned(),
            pod_cidr: "10.244.0.0/24".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            listen: String::new(),
            instance: other,
            ..ClusterSettings::default()
        };
        let names = Names::of(&settings).expect("names");
        assert!(names.host.bridge.len() <= 15, "{}", names.host.bridge);
        assert_eq!(
            (names.gateway.to_string(), names.dns.to_string()),
            ("10.244.0.1".to_owned(), "10.96.0.10".to_owned())
        );
    }
}
