//! The bridge that connects the local nodes with each other and, through the host, with the outside.
//!
//! It is a second pod network whose sandboxes are the nodes, so it is masqueraded, admitted by firewalls and repaired in
//! the same way.

use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_cri::{PodNetwork as _, PodNetworkRequest};
use coracle_host::{mount, netns};
use coracle_host_net::{HostNet as _, Kernel};
use coracle_instance::HostNames;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::names::gateway_of;
use coracle_network::{Network, OpenToPods};
use ipnet::{IpNet, Ipv6Net};

use crate::NodeDir;

/// The interface that the pod network gives a namespace.
const INTERFACE: &str = "eth0";

/// The bridge of a cluster's local nodes.
pub struct Switch {
    network: Arc<Network>,
    cidr: IpNet,
    /// The cluster's range of each IP family. The bridge always has IPv4, and IPv6 too if the cluster has.
    cluster_cidrs: Vec<IpNet>,
    /// The host's IPv4 address on the bridge.
    pub(crate) gateway: IpAddr,
    netns_dir: PathBuf,
}

impl Switch {
    /// Creates or adopts the bridge, if the cluster has local nodes. `open` is what the first node's pods reach through
    /// the host's firewall.
    pub async fn start(data_dir: &DataDir, settings: &ClusterSettings, open: &OpenToPods) -> Result<Option<Self>> {
        let Some(cidr) = cidr_of(settings) else { return Ok(None) };
        let instance = &settings.instance;
        let gateway = gateway_of(&cidr)?;
        let cluster_cidrs = ClusterNetwork::of(settings)?.cluster_cidrs();
        let names = coracle_instance::Names::of(settings)?;
        let pods = [cluster_cidrs.clone(), names.pod_cidrs()].concat();
        let pod_cidrs = [cidr].into_iter().chain(ipv6_cidr(cidr, &cluster_cidrs)).collect();
        let open_to_pods = if *open == OpenToPods::All { OpenToPods::All } else { OpenToPods::MarkedElsewhere };
        let has_run = !NodeDir::list(data_dir)?.is_empty();
        let settings = coracle_network::Config {
            pod_cidrs,
            non_masquerade_cidrs: pods,
            open_to_pods,
            has_run,
            drops_forwarded: coracle_instance::configs::drops_forwarded(&names, data_dir),
            ..network_config(instance)
        };
        let host = Arc::new(Kernel::new().context("open netlink")?);
        let network = Network::start(settings, host).await.context("set up the network of the local nodes")?;
        let switch = Self { network, cidr, cluster_cidrs, gateway, netns_dir: netns_dir(instance) };
        let nodes = NodeDir::list(data_dir)?;
        let live = nodes.iter().filter(|node| is_namespace(&switch.netns(node))).map(|node| switch.request(node));
        switch.network.reconcile(&live.collect::<Vec<_>>()).await?;

        Ok(Some(switch))
    }

    /// Returns the name of the bridge, if the cluster has local nodes.
    #[must_use]
    pub fn bridge(settings: &ClusterSettings) -> Option<String> {
        cidr_of(settings).map(|_| network_config(&settings.instance).bridge)
    }

    /// Returns the host's addresses on the bridge.
    #[must_use]
    pub fn host_ips(&self) -> Vec<IpAddr> {
        self.node_ips(self.gateway)
    }

    /// Returns the addresses that a Node publishes, given its IPv4 address on the bridge.
    pub fn node_ips(&self, address: IpAddr) -> Vec<IpAddr> {
        let in_family = |cidr: &IpNet| if cidr.addr().is_ipv4() { address } else { to_ipv6(address).into() };
        self.cluster_cidrs.iter().map(in_family).collect()
    }

    /// Returns the lowest address that none of the nodes has.
    pub(crate) fn free_address(&self, nodes: &[NodeDir]) -> Result<IpAddr> {
        let is_free = |address: &IpAddr| *address != self.gateway && nodes.iter().all(|node| node.address != *address);
        self.cidr.hosts().find(is_free).with_context(|| format!("{} has no free address", self.cidr))
    }

    pub(crate) fn netns(&self, node: &NodeDir) -> PathBuf {
        self.netns_dir.join(&node.instance)
    }

    /// Creates the node's network namespace unless it exists, and attaches it.
    pub(crate) async fn connect(&self, node: &NodeDir) -> Result<()> {
        let path = self.netns(node);
        if !is_namespace(&path) {
            netns::remove_at(&path)?;
            netns::create_at(&path)?;
        }
        self.network.setup(&self.request(node)).await?;
        let runtime = tokio::runtime::Handle::current();
        let inside = netns::run_in(&path, || {
            let _context = runtime.enter();
            Kernel::new()
        })??;
        // Unlike pods, nodes are each other's neighbors, which `--network host-gw` needs.
        if let Some(cidr) = ipv6_cidr(self.cidr, &self.cluster_cidrs) {
            inside.replace_route(cidr, INTERFACE, to_ipv6(node.address).into()).await?;
        }
        Ok(inside.replace_route(self.cidr, INTERFACE, node.address).await?)
    }

    pub(crate) async fn disconnect(&self, node: &NodeDir) -> Result<()> {
        Ok(self.network.teardown(&self.request(node)).await?)
    }

    fn request(&self, node: &NodeDir) -> PodNetworkRequest {
        PodNetworkRequest {
            sandbox_id: node.instance.clone(),
            netns_path: self.netns(node).to_string_lossy().into_owned(),
            ips: vec![node.address.to_string(), to_ipv6(node.address).to_string()],
            ..PodNetworkRequest::default()
        }
    }

    /// Removes the bridge unless a node is attached to it.
    pub async fn remove_if_unused(instance: &str) {
        let Ok(host) = Kernel::new() else { return };
        if host.bridge_ports(&network_config(instance).bridge).await.is_ok_and(|ports| ports.is_empty()) {
            for leftover in remove(instance, &host).await {
                tracing::warn!("failed to remove {leftover}");
            }
        }
    }
}

/// Removes the bridge and its rules. Returns what could not be removed.
pub async fn remove(instance: &str, host: &Kernel) -> Vec<String> {
    let leftovers = coracle_network::reset(&network_config(instance), host).await;
    leftovers.into_iter().map(|leftover| format!("{}: {}", leftover.what, leftover.reason)).collect()
}

pub(crate) async fn exists(instance: &str, host: &Kernel) -> Result<bool> {
    let config = network_config(instance);
    let is_routed = host.routes().await?.iter().any(|route| route.device == config.bridge);
    Ok(is_routed || host.has_table(coracle_nft::Family::Ip, &config.table).await?)
}

/// Returns the directory of the nodes' network namespaces. Each is named after its node's instance.
pub(crate) fn netns_dir(instance: &str) -> PathBuf {
    HostNames::of(instance).run_dir.join("local-nodes")
}

/// The file alone is left if `/run` has survived a reboot.
pub(crate) fn is_namespace(path: &Path) -> bool {
    mount::is_mountpoint(path).unwrap_or(false)
}

fn network_config(instance: &str) -> coracle_network::Config {
    // Tunnels are named after the start of a bridge's name, so that must differ from the pod bridge's.
    let bridge = if instance == "coracle" { "coracle-nodes".to_owned() } else { instance.replace("coracle-", "corn") };
    coracle_network::Config { bridge, table: format!("{instance}-nodes"), ..HostNames::of(instance).network_config() }
}

/// Maps `10.243.A.B` to `fd00:10:243:A::B`.
fn to_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => {
            let [_, _, network, host] = address.octets().map(u16::from);
            Ipv6Addr::new(0xfd00, 0x10, 0x243, network, 0, 0, 0, host)
        }
        IpAddr::V6(address) => address,
    }
}

fn ipv6_cidr(cidr: IpNet, cluster_cidrs: &[IpNet]) -> Option<IpNet> {
    let is_needed = cluster_cidrs.iter().any(|cidr| cidr.addr().is_ipv6());
    is_needed.then(|| Ipv6Net::new_assert(to_ipv6(cidr.network()), 64).into())
}

fn cidr_of(settings: &ClusterSettings) -> Option<IpNet> {
    settings.local_nodes_cidr.as_ref()?.parse().ok()
}

/// Returns the address at which local nodes reach the API server, if the cluster has any.
pub fn gateway(settings: &ClusterSettings) -> Option<IpAddr> {
    gateway_of(&cidr_of(settings)?).ok()
}

/// Chooses the networks of the nodes and of their pods. The pods get a range of their own, because other clusters on the
/// host take their first node's range from the usual one.
pub(crate) async fn choose_cidrs(data_dir: &DataDir, settings: &mut ClusterSettings) -> Result<()> {
    let mut taken = coracle_instance::host_network::taken(data_dir).await?;
    let names = coracle_instance::Names::of(settings)?;
    taken.reserve([names.pod_cidrs(), names.service_cidrs()].concat());
    let [nodes, pods] = taken.local_node_ranges().context(
        "--nodes needs a free /24 in 10.243.0.0/16 and a free /16 from 10.200.0.0 on: choose another --pod-cidr or --service-cidr, or remove a cluster",
    )?;
    settings.local_nodes_cidr = Some(nodes.to_string());
    if names.pod_cidr.addr().is_ipv4() {
        settings.cluster_cidr = Some(pods.to_string());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bridge_has_ipv6_only_if_the_cluster_has() -> Result<()> {
        let bridge = "10.243.2.0/24".parse()?;
        let ipv4 = "10.202.0.0/16".parse()?;
        let ipv6 = "fd00:10:244::/48".parse()?;
        assert_eq!(ipv6_cidr(bridge, &[ipv4]), None);
        assert_eq!(ipv6_cidr(bridge, &[ipv4, ipv6]), Some("fd00:10:243:2::/64".parse()?));
        assert_eq!(to_ipv6("10.243.2.17".parse()?).to_string(), "fd00:10:243:2::11");
        Ok(())
    }

    #[test]
    fn the_bridge_has_a_valid_name_of_its_own() {
        for instance in ["coracle", "coracle-01234567"] {
            let nodes = network_config(instance);
            let pods = HostNames::of(instance).network_config();
            assert!(nodes.bridge.len() <= 15 && nodes.bridge != pods.bridge && nodes.table != pods.table, "{instance}");
        }
    }
}
