//! The network settings that all nodes share, and the ConfigMap from which workers read them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::{ClusterSettings, NetworkSettings};
use coracle_controllers::NodeIpam;
use coracle_network::overlay;
use ipnet::IpNet;

/// Name of the ConfigMap in `kube-system`.
pub(crate) const CONFIG_MAP: &str = "coracle-config";

/// Prefix lengths of a node's range, and of the cluster's range when it is not given.
const IPV4_PREFIXES: (u8, u8) = (24, 16);
const IPV6_PREFIXES: (u8, u8) = (64, 48);

/// The networks of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterNetwork {
    /// The range from which nodes get their pod CIDRs.
    pub cluster_cidr: IpNet,
    pub service_cidr: IpNet,
    pub domain: String,
    pub overlay: NetworkSettings,
}

impl ClusterNetwork {
    pub fn of(settings: &ClusterSettings) -> Result<Self> {
        let cluster_cidr = match &settings.cluster_cidr {
            Some(cidr) => parse("cluster CIDR", cidr)?,
            None => default_cluster_cidr(parse("pod CIDR", &settings.pod_cidr)?),
        };
        Ok(Self {
            cluster_cidr,
            service_cidr: parse("service CIDR", &settings.service_cidr)?,
            domain: settings.cluster_domain.clone(),
            overlay: settings.network.clone(),
        })
    }

    /// Copies the values into the settings of a worker.
    pub fn store_in(&self, settings: &mut ClusterSettings) {
        settings.cluster_cidr = Some(self.cluster_cidr.to_string());
        settings.service_cidr = self.service_cidr.to_string();
        settings.cluster_domain.clone_from(&self.domain);
        settings.network.clone_from(&self.overlay);
    }

    pub fn to_config_map(&self) -> BTreeMap<String, String> {
        let backend = self.overlay.backend.clone().unwrap_or_else(|| overlay::Backend::default().to_string());
        let data = [
            ("clusterCIDRs", self.cluster_cidr.to_string()),
            ("serviceCIDRs", self.service_cidr.to_string()),
            ("clusterDomain", self.domain.clone()),
            ("network", backend),
            ("networkCrossSubnet", self.overlay.cross_subnet.to_string()),
        ];
        data.map(|(key, value)| (key.to_owned(), value)).into()
    }

    pub fn from_config_map(data: &BTreeMap<String, String>) -> Result<Self> {
        let get = |key: &str| data.get(key).with_context(|| format!("ConfigMap kube-system/{CONFIG_MAP} has no {key}"));
        Ok(Self {
            cluster_cidr: parse("cluster CIDR", get("clusterCIDRs")?)?,
            service_cidr: parse("service CIDR", get("serviceCIDRs")?)?,
            domain: get("clusterDomain")?.clone(),
            overlay: NetworkSettings {
                backend: Some(get("network")?.clone()),
                cross_subnet: get("networkCrossSubnet")? == "true",
            },
        })
    }

    pub fn overlay_config(&self, node_name: &str) -> Result<overlay::Config> {
        let backend = match self.overlay.backend.as_deref().map(str::parse::<overlay::Backend>) {
            Some(Err(error)) => bail!("the cluster's --network: {error}"),
            Some(Ok(backend)) => backend,
            None => overlay::Backend::default(),
        };
        let config =
            overlay::Config { node_name: node_name.to_owned(), backend, cross_subnet: self.overlay.cross_subnet };
        config.validate()?;
        Ok(config)
    }

    /// Returns the IPAM configuration. The `local` node keeps its range, and no node gets one that overlaps `in_use`.
    pub fn node_ipam(&self, local: Option<(&str, IpNet)>, in_use: Vec<IpNet>) -> NodeIpam {
        NodeIpam {
            cluster_cidrs: vec![self.cluster_cidr],
            mask_size_ipv4: IPV4_PREFIXES.0,
            mask_size_ipv6: IPV6_PREFIXES.0,
            excluded_cidrs: in_use.into_iter().chain([self.service_cidr]).collect(),
            preassigned: local.map(|(name, cidr)| (name.to_owned(), vec![cidr])).into_iter().collect(),
        }
    }

    /// Returns how many nodes the cluster CIDR has room for.
    pub fn nodes_max(&self) -> usize {
        let bits = prefixes(&self.cluster_cidr).0.saturating_sub(self.cluster_cidr.prefix_len());
        1_usize.checked_shl(bits.into()).unwrap_or(usize::MAX)
    }

    /// Fails if a machine's address lies in one of the cluster's networks.
    pub fn check_addresses(&self, addresses: &[IpAddr]) -> Result<()> {
        for (flag, cidr) in [("--pod-network-cidr", self.cluster_cidr), ("--service-cidr", self.service_cidr)] {
            if let Some(address) = addresses.iter().find(|address| cidr.contains(*address)) {
                bail!(
                    "the cluster's {flag} {cidr} overlaps this machine's address {address}: use another address (--node-ip), or create the cluster with another {flag}"
                );
            }
        }
        Ok(())
    }
}

/// Returns the range from which nodes get their pod CIDRs, whether it was chosen or is the default.
pub fn effective_cluster_cidr(settings: &ClusterSettings) -> Result<IpNet> {
    Ok(ClusterNetwork::of(settings)?.cluster_cidr)
}

/// Checks the network settings of a control plane.
pub fn validate_network(settings: &ClusterSettings) -> Result<()> {
    let network = ClusterNetwork::of(settings)?;
    network.overlay_config(&settings.node_name)?;
    if settings.cluster_cidr.is_none() {
        return Ok(());
    }
    let (pods, services) = (network.cluster_cidr, network.service_cidr);
    ensure!(
        pods.addr().is_ipv4() == services.addr().is_ipv4(),
        "--pod-network-cidr {pods} and --service-cidr {services} are not of the same family"
    );
    ensure!(
        !pods.contains(&services) && !services.contains(&pods),
        "--pod-network-cidr {pods} and --service-cidr {services} overlap: choose a different range for one of them"
    );
    first_node_cidr(pods)?;
    network
        .node_ipam(None, Vec::new())
        .validate()
        .map_err(|reason| anyhow::anyhow!("--pod-network-cidr {pods}: {reason}"))
}

/// Returns the first of the ranges into which a cluster CIDR is divided.
pub fn first_node_cidr(cluster_cidr: IpNet) -> Result<IpNet> {
    let prefix = prefixes(&cluster_cidr).0;
    let first = cluster_cidr.subnets(prefix).ok().and_then(|mut subnets| subnets.next());
    first.with_context(|| format!("--pod-network-cidr {cluster_cidr} is too small: each node needs a /{prefix} of it"))
}

fn prefixes(cidr: &IpNet) -> (u8, u8) {
    if cidr.addr().is_ipv4() { IPV4_PREFIXES } else { IPV6_PREFIXES }
}

/// Returns the /16 (IPv6: /48) around the first node's range, or the one after that range if it leaves no room.
fn default_cluster_cidr(pod_cidr: IpNet) -> IpNet {
    let prefix = prefixes(&pod_cidr).1;
    let address = match pod_cidr.broadcast() {
        _ if pod_cidr.prefix_len() > prefix => pod_cidr.network(),
        IpAddr::V4(last) => IpAddr::V4(u32::from(last).wrapping_add(1).into()),
        IpAddr::V6(last) => IpAddr::V6(u128::from(last).wrapping_add(1).into()),
    };
    IpNet::new_assert(address, prefix).trunc()
}

fn parse(description: &str, text: &str) -> Result<IpNet> {
    text.parse().with_context(|| format!("{description} {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pod_cidr: &str, cluster_cidr: Option<&str>) -> ClusterSettings {
        ClusterSettings {
            node_name: "first".to_owned(),
            pod_cidr: pod_cidr.to_owned(),
            cluster_cidr: cluster_cidr.map(str::to_owned),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            ..ClusterSettings::default()
        }
    }

    #[test]
    fn derives_the_cluster_cidr_of_a_single_node() {
        for (pod_cidr, expected) in [
            ("10.244.3.0/24", "10.244.0.0/16"),
            ("10.244.0.0/16", "10.245.0.0/16"),
            ("fd00:1:2:3::/64", "fd00:1:2::/48"),
        ] {
            let network = ClusterNetwork::of(&settings(pod_cidr, None)).expect("network");
            assert_eq!(network.cluster_cidr.to_string(), expected);
        }
    }

    #[test]
    fn workers_read_what_the_control_plane_publishes() {
        let network = ClusterNetwork::of(&settings("10.8.0.0/24", Some("10.8.0.0/22"))).expect("network");
        let read = ClusterNetwork::from_config_map(&network.to_config_map()).expect("ConfigMap");
        assert_eq!((read.cluster_cidr, read.service_cidr), (network.cluster_cidr, network.service_cidr));
        assert_eq!((read.overlay.backend.as_deref(), read.nodes_max()), (Some("vxlan"), 4));
        let error = read.check_addresses(&["10.8.2.7".parse().expect("address")]).expect_err("overlap");
        assert!(error.to_string().contains("10.8.0.0/22 overlaps this machine's address 10.8.2.7"), "{error}");
    }

    #[test]
    fn rejects_unusable_cluster_cidrs() {
        for (cidr, message) in [("10.0.0.0/8", "overlap"), ("10.8.0.0/25", "too small"), ("fd00::/48", "same family")] {
            let error = validate_network(&settings("10.244.0.0/24", Some(cidr))).expect_err(cidr).to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
