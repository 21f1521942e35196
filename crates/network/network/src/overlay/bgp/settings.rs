//! The cluster's BGP topology, from a ConfigMap, and each node's part in it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use coracle_api_meta::{LabelSelector, yaml};
use coracle_api_types::k8s_openapi::api::core::v1::ConfigMap;
use coracle_bgp::{Config, PeerConfig};
use coracle_nft::Family;
use ipnet::IpNet;
use serde::{Deserialize, Deserializer};

use crate::overlay::Backend;
use crate::overlay::config::BGP_PORT;
use crate::overlay::nodes::NodeInfo;

pub(crate) const CONFIG_MAP_NAMESPACE: &str = "kube-system";
pub(crate) const CONFIG_MAP: &str = "coracle-bgp";
const KEY: &str = "config.yaml";
/// The first private AS number, and Calico's default.
const AS_NUMBER_DEFAULT: u32 = 64512;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct Settings {
    as_number: AsNumber,
    /// The first entry that matches a node overrides `as_number`.
    nodes: Vec<NodeOverride>,
    /// Whether nodes peer with each other.
    node_to_node_mesh: bool,
    /// If it matches any node, the other nodes peer only with those.
    route_reflector_selector: Option<Selector>,
    peers: Vec<Peer>,
    /// Networks outside the nodes' pod CIDRs to which routes are accepted.
    #[serde(deserialize_with = "cidrs")]
    accept: Vec<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NodeOverride {
    node_selector: Selector,
    as_number: AsNumber,
}

/// A router that is not a node.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Peer {
    address: IpAddr,
    as_number: AsNumber,
    port: Option<std::num::NonZeroU16>,
    /// The nodes that peer with it; all by default.
    #[serde(default)]
    node_selector: Selector,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "u32")]
struct AsNumber(u32);

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
struct Selector(LabelSelector);

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            as_number: AsNumber(AS_NUMBER_DEFAULT),
            nodes: Vec::new(),
            node_to_node_mesh: true,
            route_reflector_selector: None,
            peers: Vec::new(),
            accept: Vec::new(),
        }
    }
}

impl Settings {
    /// Without the ConfigMap, all nodes form a full mesh in one AS.
    pub(crate) fn of(config_map: Option<&ConfigMap>) -> Result<Settings, String> {
        let Some(config_map) = config_map else { return Ok(Settings::default()) };
        let text = config_map.data.as_ref().and_then(|data| data.get(KEY));
        text.map_or_else(|| Err(format!("it has no key {KEY}")), |text| Settings::parse(text)).map_err(|reason| {
            format!("ConfigMap {CONFIG_MAP_NAMESPACE}/{CONFIG_MAP} is invalid ({reason}): correct or delete it")
        })
    }

    fn parse(text: &str) -> Result<Settings, String> {
        let document = yaml::first(text)?;
        match document.duplicates.into_iter().next() {
            Some(duplicate) => Err(duplicate),
            None if document.value.is_null() => Ok(Settings::default()),
            None => coracle_json::from_value(document.value).map_err(|error| error.to_string()),
        }
    }

    /// The addresses of the routers that the node peers with.
    pub(in crate::overlay) fn routers(&self, node: &NodeInfo) -> impl Iterator<Item = IpAddr> {
        self.peers.iter().filter(|peer| peer.node_selector.matches(node)).map(|peer| peer.address)
    }

    /// The configuration of the local node's speaker.
    pub(in crate::overlay) fn speaker(&self, local: &NodeInfo, pod_cidrs: &[IpNet], others: &[&NodeInfo]) -> Config {
        let addresses = local.primary_addresses();
        let is_reflector =
            |node: &NodeInfo| self.route_reflector_selector.as_ref().is_some_and(|selector| selector.matches(node));
        let with_all = is_reflector(local) || !others.iter().any(|node| is_reflector(node));
        let mut peers = BTreeMap::new();
        let mut origins = BTreeMap::new();
        for node in others.iter().filter(|node| self.node_to_node_mesh && (with_all || is_reflector(node))) {
            let config = PeerConfig { as_number: self.as_number(node), port: node.published.port_for(Backend::Bgp) };
            let address = addresses.keys().find_map(|family| node.endpoint(*family));
            peers.extend(address.map(|address| (address, config)));
            origins.extend(address.filter(|_| !is_reflector(node)).map(|address| (address, node.pod_cidrs.clone())));
        }
        for peer in self.peers.iter().filter(|peer| peer.node_selector.matches(local)) {
            let port = peer.port.map_or(BGP_PORT, u16::from);
            origins.remove(&peer.address);
            peers.insert(peer.address, PeerConfig { as_number: peer.as_number.0, port });
        }
        peers.retain(|address, _| !local.addresses.contains(address));
        let router_id = match addresses.get(&Family::Ip) {
            Some(IpAddr::V4(address)) => *address,
            _ => Ipv4Addr::from_bits((crate::names::fnv1a(&local.name) as u32).max(1)),
        };
        Config {
            as_number: self.as_number(local),
            router_id,
            reflector: is_reflector(local),
            networks: pod_cidrs.to_vec(),
            next_hops: addresses.into_values().collect(),
            accepted: self.accept.iter().copied().collect(),
            whole: others.iter().flat_map(|node| &node.pod_cidrs).copied().collect(),
            origins,
            peers,
        }
    }

    fn as_number(&self, node: &NodeInfo) -> u32 {
        self.nodes
            .iter()
            .find(|entry| entry.node_selector.matches(node))
            .map_or(self.as_number, |entry| entry.as_number)
            .0
    }

    /// Returns whether the ConfigMap lists the address under `peers`.
    pub(crate) fn is_router(&self, address: &IpAddr) -> bool {
        self.peers.iter().any(|peer| peer.address == *address)
    }
}

impl Selector {
    fn matches(&self, node: &NodeInfo) -> bool {
        self.0.matches_with(|key| node.labels.get(key).map(String::as_str))
    }
}

impl TryFrom<String> for Selector {
    type Error = String;

    fn try_from(text: String) -> Result<Selector, String> {
        LabelSelector::parse(&text).map(Selector).map_err(|error| format!("selector {text:?}: {}", error.0))
    }
}

impl TryFrom<u32> for AsNumber {
    type Error = String;

    /// Source: RFC 6793, RFC 7300, RFC 7607.
    fn try_from(number: u32) -> Result<AsNumber, String> {
        match number {
            0 | 23456 | 65535 | u32::MAX => Err(format!("AS number {number} is reserved")),
            _ => Ok(AsNumber(number)),
        }
    }
}

fn cidrs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let invalid = |text: &String| serde::de::Error::custom(format!("{text:?} is not a CIDR"));
    let texts = Vec::<String>::deserialize(deserializer)?;
    texts.iter().map(|text| text.parse::<IpNet>().map(|net| net.trunc()).map_err(|_| invalid(text))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The AS number and peers of each of three nodes. Node N has the label `n=N`.
    fn topology(text: &str) -> Vec<String> {
        let settings = Settings::parse(text).expect("valid");
        let nodes = [1, 2, 3].map(|number: u8| NodeInfo {
            addresses: vec![[192, 0, 2, number].into()],
            labels: [("n".to_owned(), number.to_string())].into(),
            ..NodeInfo::default()
        });
        let describe = |local: &NodeInfo| {
            let config = settings.speaker(local, &[], &nodes.iter().filter(|node| *node != local).collect::<Vec<_>>());
            let peers = config.peers.iter().map(|(address, peer)| format!(" {address}@{}", peer.as_number));
            let role = if config.reflector { " reflects" } else { "" };
            format!("{}{role}:{}", config.as_number, peers.collect::<String>().replace("192.0.2.", ""))
        };
        nodes.iter().map(describe).collect()
    }

    #[test]
    fn topologies() {
        assert_eq!(topology("")[0], "64512: 2@64512 3@64512");
        assert_eq!(topology("{asNumber: 7, routeReflectorSelector: n=9}"), ["7: 2@7 3@7", "7: 1@7 3@7", "7: 1@7 2@7"]);
        assert_eq!(topology("{asNumber: 7, routeReflectorSelector: n=2}"), ["7: 2@7", "7 reflects: 1@7 3@7", "7: 2@7"]);
        let racks = "{asNumber: 7, nodeToNodeMesh: false, nodes: [{nodeSelector: n=3, asNumber: 8}],
                      peers: [{address: 192.0.2.9, asNumber: 1, nodeSelector: 'n!=1'}]}";
        assert_eq!(topology(racks), ["7:", "7: 9@1", "8: 9@1"]);
    }

    #[test]
    fn rejects_invalid_settings() {
        for (text, error) in [
            ("asn: 1", "asn"),
            ("asNumber: 0", "reserved"),
            ("asNumber: 1\nasNumber: 2", "already set"),
            ("accept: [10.0.0.0]", "not a CIDR"),
            ("peers: [{address: 192.0.2.9}]", "asNumber"),
            ("routeReflectorSelector: '=='", "selector"),
        ] {
            let message = Settings::parse(text).expect_err(text);
            assert!(message.contains(error), "{text}: {message}");
        }
    }
}
