//! The network settings that all nodes share, and the ConfigMap from which workers read them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::{ClusterSettings, NetworkSettings, SecondaryFamily};
use coracle_network::overlay;
use coracle_plan_controllers::node_ipam::NodeIpam;
use ipnet::IpNet;

use crate::names::comma_separated;

/// Name of the ConfigMap in `kube-system`.
pub const CONFIG_MAP: &str = "coracle-config";

/// Prefix lengths of a node's range, and of the cluster's range when it is not given.
const IPV4_PREFIXES: (u8, u8) = (24, 16);
const IPV6_PREFIXES: (u8, u8) = (64, 48);

/// The networks of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterNetwork {
    /// The range from which nodes get their pod CIDRs.
    pub cluster_cidr: IpNet,
    /// The range of cluster IPs.
    pub service_cidr: IpNet,
    /// The cluster CIDR and the service CIDR of the other IP family, in a dual-stack cluster.
    pub secondary: Option<(IpNet, IpNet)>,
    /// The DNS domain, such as `cluster.local`.
    pub domain: String,
    /// How pods on different nodes reach each other.
    pub overlay: NetworkSettings,
    /// The names of the built-in parts that are turned off.
    pub disabled: BTreeSet<String>,
}

impl ClusterNetwork {
    /// Parses the stored settings.
    pub fn of(settings: &ClusterSettings) -> Result<Self> {
        let secondary = match &settings.secondary {
            Some(other) => {
                Some((cluster_cidr(&other.cluster_cidr, &other.pod_cidr)?, parse("service CIDR", &other.service_cidr)?))
            }
            None => None,
        };
        Ok(Self {
            cluster_cidr: cluster_cidr(&settings.cluster_cidr, &settings.pod_cidr)?,
            secondary,
            service_cidr: parse("service CIDR", &settings.service_cidr)?,
            domain: settings.cluster_domain.clone(),
            overlay: settings.network.clone(),
            disabled: settings.disabled.clone(),
        })
    }

    /// Returns the cluster CIDR of each IP family, the primary one first.
    pub fn cluster_cidrs(&self) -> Vec<IpNet> {
        [self.cluster_cidr].into_iter().chain(self.secondary.map(|(pods, _)| pods)).collect()
    }

    /// Returns the service CIDR of each IP family, the primary one first.
    pub fn service_cidrs(&self) -> Vec<IpNet> {
        [self.service_cidr].into_iter().chain(self.secondary.map(|(_, services)| services)).collect()
    }

    /// Copies the values into the settings of a worker.
    pub fn store_in(&self, settings: &mut ClusterSettings) {
        settings.cluster_cidr = Some(self.cluster_cidr.to_string());
        settings.service_cidr = self.service_cidr.to_string();
        let stored = settings.secondary.take().unwrap_or_default();
        settings.secondary = self.secondary.map(|(pods, services)| SecondaryFamily {
            cluster_cidr: Some(pods.to_string()),
            service_cidr: services.to_string(),
            ..stored
        });
        settings.cluster_domain.clone_from(&self.domain);
        settings.network.clone_from(&self.overlay);
        settings.disabled.clone_from(&self.disabled);
    }

    /// Returns the data of [`CONFIG_MAP`].
    pub fn to_config_map(&self) -> BTreeMap<String, String> {
        let backend = self.overlay.backend.clone().unwrap_or_else(|| overlay::Backend::default().to_string());
        let data = [
            ("clusterCIDRs", comma_separated(&self.cluster_cidrs())),
            ("serviceCIDRs", comma_separated(&self.service_cidrs())),
            ("clusterDomain", self.domain.clone()),
            ("disabled", Vec::from_iter(self.disabled.iter().cloned()).join(",")),
            ("network", backend),
            ("networkCrossSubnet", self.overlay.cross_subnet.to_string()),
        ];
        data.map(|(key, value)| (key.to_owned(), value)).into()
    }

    /// Parses the data of [`CONFIG_MAP`].
    pub fn from_config_map(data: &BTreeMap<String, String>) -> Result<Self> {
        let get = |key: &str| data.get(key).with_context(|| format!("ConfigMap kube-system/{CONFIG_MAP} has no {key}"));
        let (cluster_cidr, secondary_pods) = parse_pair("cluster CIDR", get("clusterCIDRs")?)?;
        let (service_cidr, secondary_services) = parse_pair("service CIDR", get("serviceCIDRs")?)?;
        // Earlier releases do not publish it.
        let disabled = data.get("disabled").into_iter().flat_map(|names| names.split(','));
        Ok(Self {
            cluster_cidr,
            service_cidr,
            secondary: secondary_pods.zip(secondary_services),
            domain: get("clusterDomain")?.clone(),
            overlay: NetworkSettings {
                backend: Some(get("network")?.clone()),
                cross_subnet: get("networkCrossSubnet")? == "true",
            },
            disabled: disabled.filter(|name| !name.is_empty()).map(str::to_owned).collect(),
        })
    }

    /// Returns the configuration of the network between nodes. Fails if the backend is unknown or its options conflict.
    pub fn overlay_config(&self, node_name: &str) -> Result<overlay::Config> {
        let backend = match self.overlay.backend.as_deref().map(str::parse::<overlay::Backend>) {
            Some(Err(error)) => bail!("the cluster's --network: {error}"),
            Some(Ok(backend)) => backend,
            None => overlay::Backend::default(),
        };
        let cross_subnet = self.overlay.cross_subnet;
        let cluster_cidrs = self.cluster_cidrs();
        let config = overlay::Config {
            node_name: node_name.to_owned(),
            backend,
            cross_subnet,
            cluster_cidrs,
            ..Default::default()
        };
        config.validate()?;
        Ok(config)
    }

    /// Returns the IPAM configuration. The `local` node keeps its range, and no node gets one that overlaps `in_use`.
    pub fn node_ipam(&self, local: Option<(&str, Vec<IpNet>)>, in_use: Vec<IpNet>) -> NodeIpam {
        NodeIpam {
            cluster_cidrs: self.cluster_cidrs(),
            mask_size_ipv4: IPV4_PREFIXES.0,
            mask_size_ipv6: IPV6_PREFIXES.0,
            excluded_cidrs: in_use.into_iter().chain(self.service_cidrs()).collect(),
            preassigned: local.map(|(name, cidrs)| (name.to_owned(), cidrs)).into_iter().collect(),
        }
    }

    /// Returns how many nodes the cluster CIDR has room for.
    pub fn nodes_max(&self) -> usize {
        let bits = prefixes(&self.cluster_cidr).0.saturating_sub(self.cluster_cidr.prefix_len());
        1_usize.checked_shl(bits.into()).unwrap_or(usize::MAX)
    }

    /// Fails if a machine's address lies in one of the cluster's networks.
    pub fn check_addresses(&self, addresses: &[IpAddr]) -> Result<()> {
        let pods = self.cluster_cidrs().into_iter().map(|cidr| ("--pod-network-cidr", cidr));
        for (flag, cidr) in pods.chain(self.service_cidrs().into_iter().map(|cidr| ("--service-cidr", cidr))) {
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

/// Like [`effective_cluster_cidr`], for the second IP family.
pub fn secondary_cluster_cidr(settings: &ClusterSettings) -> Result<Option<IpNet>> {
    Ok(ClusterNetwork::of(settings)?.secondary.map(|(pods, _)| pods))
}

/// Checks the network settings of a control plane.
pub fn validate_network(settings: &ClusterSettings) -> Result<()> {
    let network = ClusterNetwork::of(settings)?;
    network.overlay_config(&settings.node_name)?;
    if let Some((other, (pods, services))) = settings.secondary.as_ref().zip(network.secondary) {
        let flag = if other.cluster_cidr.is_some() { "--pod-network-cidr" } else { "--pod-cidr" };
        let own = parse("pod CIDR", &other.pod_cidr)?;
        validate_family(flag, if other.cluster_cidr.is_some() { pods } else { own }, services)?;
        validate_family("--pod-cidr", own, services)?;
    }
    if settings.cluster_cidr.is_some() {
        validate_family("--pod-network-cidr", network.cluster_cidr, network.service_cidr)?;
        first_node_cidr(network.cluster_cidr)?;
    } else if network.secondary.is_none() {
        return Ok(());
    }
    network
        .node_ipam(None, Vec::new())
        .validate()
        .map_err(|reason| anyhow::anyhow!("--pod-network-cidr {}: {reason}", comma_separated(&network.cluster_cidrs())))
}

fn validate_family(flag: &str, pods: IpNet, services: IpNet) -> Result<()> {
    ensure!(
        pods.addr().is_ipv4() == services.addr().is_ipv4(),
        "{flag} {pods} and --service-cidr {services} are not of the same family"
    );
    ensure!(
        !pods.contains(&services) && !services.contains(&pods),
        "{flag} {pods} and --service-cidr {services} overlap: choose a different range for one of them"
    );
    Ok(())
}

/// Returns the first of the ranges into which a cluster CIDR is divided.
pub fn first_node_cidr(cluster_cidr: IpNet) -> Result<IpNet> {
    let prefix = prefixes(&cluster_cidr).0;
    let first = cluster_cidr.subnets(prefix).ok().and_then(|mut subnets| subnets.next());
    first.with_context(|| format!("--pod-network-cidr {cluster_cidr} is too small: each node needs a /{prefix} of it"))
}

fn cluster_cidr(chosen: &Option<String>, pod_cidr: &str) -> Result<IpNet> {
    match chosen {
        Some(cidr) => parse("cluster CIDR", cidr),
        None => Ok(default_cluster_cidr(parse("pod CIDR", pod_cidr)?)),
    }
}

fn parse_pair(description: &str, text: &str) -> Result<(IpNet, Option<IpNet>)> {
    match text.split_once(',') {
        Some((first, second)) => Ok((parse(description, first)?, Some(parse(description, second)?))),
        None => Ok((parse(description, text)?, None)),
    }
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
    fn workers_learn_what_is_disabled() {
        let mut cluster = settings("10.8.0.0/24", None);
        cluster.disabled = ["dns", "proxy"].map(str::to_owned).into();
        let mut data = ClusterNetwork::of(&cluster).expect("network").to_config_map();
        let mut worker = ClusterSettings::default();
        ClusterNetwork::from_config_map(&data).expect("ConfigMap").store_in(&mut worker);
        assert_eq!(worker.disabled, cluster.disabled);
        data.remove("disabled");
        ClusterNetwork::from_config_map(&data).expect("that of an earlier release").store_in(&mut worker);
        assert!(worker.disabled.is_empty());
    }

    #[test]
    fn rejects_unusable_cluster_cidrs() {
        for (cidr, message) in [("10.0.0.0/8", "overlap"), ("10.8.0.0/25", "too small"), ("fd00::/48", "same family")] {
            let error = validate_network(&settings("10.244.0.0/24", Some(cidr))).expect_err(cidr).to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
