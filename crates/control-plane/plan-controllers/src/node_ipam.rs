//! Assigns each node one pod CIDR per address family. Source: `pkg/controller/nodeipam/ipam/range_allocator.go`.
//!
//! The Nodes are the only record of what is allocated, so a deleted node frees its ranges and nothing can leak.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::{Action, EventKind, Plan};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

/// Why cluster CIDRs cannot be divided among nodes, with a remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidCidrs(String);

/// A cluster CIDR holds at most 2^16 node ranges. Source: `clusterSubnetMaxDiff`.
const MASK_DIFFERENCE_MAX: u8 = 16;
/// A range needs the network address, the gateway, a pod and the broadcast address.
const HOST_BITS_MIN: u8 = 2;

/// The ranges from which nodes get their pod CIDRs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIpam {
    /// At most one per family, the primary family first. If empty, nothing is assigned.
    pub cluster_cidrs: Vec<IpNet>,
    /// Prefix length of a node's IPv4 range.
    pub mask_size_ipv4: u8,
    /// Prefix length of a node's IPv6 range.
    pub mask_size_ipv6: u8,
    /// Never assigned, such as the service CIDRs.
    pub excluded_cidrs: Vec<IpNet>,
    /// The ranges that nodes already use, by node name. No other node gets them.
    pub preassigned: BTreeMap<String, Vec<IpNet>>,
}

impl Default for NodeIpam {
    fn default() -> Self {
        Self {
            cluster_cidrs: Vec::new(),
            mask_size_ipv4: 24,
            mask_size_ipv6: 64,
            excluded_cidrs: Vec::new(),
            preassigned: BTreeMap::new(),
        }
    }
}

impl NodeIpam {
    /// Fails with a message for the user if the cluster CIDRs cannot be divided among nodes.
    pub fn validate(&self) -> Result<(), InvalidCidrs> {
        for (index, cidr) in self.cluster_cidrs.iter().enumerate() {
            if let Some(other) = self.cluster_cidrs[..index].iter().find(|other| same_family(other, cidr)) {
                return Err(InvalidCidrs(format!(
                    "the cluster CIDRs {other} and {cidr} have the same address family: keep one"
                )));
            }
            let longest = (cidr.prefix_len() + MASK_DIFFERENCE_MAX).min(cidr.max_prefix_len() - HOST_BITS_MIN);
            let shortest = cidr.prefix_len();
            let mask = self.mask_size(cidr);
            if !(shortest..=longest).contains(&mask) {
                return Err(InvalidCidrs(format!(
                    "the cluster CIDR {cidr} cannot be divided into /{mask} ranges for nodes: choose another CIDR, or a node mask size from {shortest} to {longest}"
                )));
            }
        }
        Ok(())
    }

    fn mask_size(&self, cidr: &IpNet) -> u8 {
        if cidr.addr().is_ipv4() { self.mask_size_ipv4 } else { self.mask_size_ipv6 }
    }
}

/// Assigns ranges to the nodes that lack them, oldest first, and reports exhaustion and overlaps.
#[must_use]
pub fn plan(ipam: &NodeIpam, nodes: &[Arc<Node>]) -> Plan {
    let is_real = |node: &&Node| node.label(coracle_plan_core::SIMULATED_NODE_LABEL).is_none();
    let mut nodes: Vec<&Node> = nodes.iter().map(Arc::as_ref).filter(is_real).collect();
    nodes.sort_by_key(|node| (node.metadata.creation_timestamp.as_ref().map(|time| time.0), node.name()));
    let mut plan = Plan::nothing();
    let mut assigned = Ranges::default();
    for node in &nodes {
        for cidr in pod_cidrs(node) {
            if let Some((other, owner)) = assigned.overlap(&cidr) {
                let message = format!(
                    "Pod CIDR {cidr} overlaps {other} of node {owner}: delete one of the nodes and join it again"
                );
                plan.push_independent(Action::event(*node, EventKind::Warning, "CIDROverlap", message));
            }
            assigned.insert(cidr, node.name());
        }
    }
    let mut used = assigned.clone();
    for cidr in ipam.excluded_cidrs.iter().chain(ipam.preassigned.values().flatten()) {
        used.insert(cidr.trunc(), "");
    }
    // New nodes go first, because upstream's API server does not let a Node gain a second family.
    nodes.sort_by_key(|node| pod_cidrs(node).len());
    for node in nodes.into_iter().filter(|node| pod_cidrs(node).len() < ipam.cluster_cidrs.len() && !node.is_deleting())
    {
        match choose(ipam, node, &assigned, &used) {
            Ok(cidrs) => {
                cidrs.iter().for_each(|cidr| used.insert(*cidr, node.name()));
                let cidrs: Vec<String> = cidrs.iter().map(IpNet::to_string).collect();
                if let Some(primary) = cidrs.first() {
                    plan.push_independent(Action::merge(
                        node,
                        "",
                        json!({"spec": {"podCIDR": primary, "podCIDRs": cidrs}}),
                    ));
                }
            }
            Err(message) => plan.push_independent(Action::event(node, EventKind::Warning, "CIDRNotAvailable", message)),
        }
    }
    plan
}

/// The ranges that are set on the node.
#[must_use]
pub fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let cidrs = spec.pod_cidrs.as_deref().filter(|cidrs| !cidrs.is_empty()).unwrap_or(spec.pod_cidr.as_slice());
    cidrs.iter().filter_map(|cidr| cidr.parse::<IpNet>().ok()).map(|cidr| cidr.trunc()).collect()
}

/// The node's ranges followed by one of each family that it lacks; all of those or none.
fn choose(ipam: &NodeIpam, node: &Node, assigned: &Ranges, used: &Ranges) -> Result<Vec<IpNet>, String> {
    let preassigned = ipam.preassigned.get(node.name()).map_or(&[][..], Vec::as_slice);
    let of_family = |cluster: &IpNet| {
        if let Some(cidr) = preassigned.iter().find(|cidr| same_family(cidr, cluster)).map(IpNet::trunc) {
            return match assigned.overlap(&cidr) {
                Some((_, owner)) => Err(format!("Pod CIDR {cidr} is in use by node {owner}: delete that node")),
                None => Ok(cidr),
            };
        }
        let mask = ipam.mask_size(cluster);
        let candidates = cluster.subnets(mask).into_iter().flatten();
        candidates.take(1 << MASK_DIFFERENCE_MAX).find(|cidr| used.overlap(cidr).is_none()).ok_or_else(|| {
            format!("No /{mask} range is left in the cluster CIDR {cluster}: delete a node that is no longer used")
        })
    };
    let own = pod_cidrs(node);
    let missing = ipam.cluster_cidrs.iter().filter(|cluster| !own.iter().any(|cidr| same_family(cidr, cluster)));
    own.iter().copied().map(Ok).chain(missing.map(of_family)).collect()
}

fn same_family(a: &IpNet, b: &IpNet) -> bool {
    a.addr().is_ipv4() == b.addr().is_ipv4()
}

/// Disjoint ranges and their owners.
#[derive(Clone, Default)]
struct Ranges(BTreeMap<IpNet, String>);

impl Ranges {
    /// Two CIDRs overlap only if one contains the other, so the neighbors in sort order are the only candidates.
    fn overlap(&self, cidr: &IpNet) -> Option<(IpNet, &str)> {
        let before = self.0.range(..*cidr).next_back().filter(|(other, _)| other.contains(cidr));
        let after = self.0.range(*cidr..).next().filter(|(other, _)| cidr.contains(*other));
        before.or(after).map(|(other, owner)| (*other, owner.as_str()))
    }

    /// Of nested ranges, keeps the wider one.
    fn insert(&mut self, cidr: IpNet, owner: &str) {
        while let Some((other, _)) = self.overlap(&cidr) {
            if other.contains(&cidr) {
                return;
            }
            self.0.remove(&other);
        }
        self.0.insert(cidr, owner.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use coracle_plan_core::PlannedPatch;

    use super::*;

    fn nets(text: &str) -> Vec<IpNet> {
        text.split_whitespace().map(|cidr| cidr.parse().expect("a CIDR")).collect()
    }

    fn ipam(cluster_cidrs: &str) -> NodeIpam {
        NodeIpam { cluster_cidrs: nets(cluster_cidrs), ..NodeIpam::default() }
    }

    fn actions(ipam: &NodeIpam, nodes: &[(&str, &str)]) -> Vec<String> {
        let node = |(name, cidrs): &(&str, &str)| {
            let cidrs: Vec<&str> = cidrs.split_whitespace().collect();
            let node = json!({"metadata": {"name": name}, "spec": {"podCIDRs": cidrs}});
            Arc::new(coracle_json::from_value(node).expect("a node"))
        };
        let describe = |action: &Action| match action {
            Action::Patch { target, patch: PlannedPatch::Merge(patch), .. } => {
                assert_eq!(patch["spec"]["podCIDR"], patch["spec"]["podCIDRs"][0]);
                format!("{} {}", target.key.name, patch["spec"]["podCIDRs"]).replace('"', "")
            }
            Action::Event(event) => format!("{} {}", event.about.name, event.reason),
            other => panic!("unexpected {other}"),
        };
        plan(ipam, &nodes.iter().map(node).collect::<Vec<_>>()).actions().iter().map(describe).collect()
    }

    #[test]
    fn assigns_the_lowest_free_range_of_each_family() {
        let nodes = [("a", ""), ("b", "10.244.0.0/24 fd00:0:0:1::/64"), ("c", ""), ("d", "10.244.2.128/25")];
        assert_eq!(
            actions(&ipam("10.244.0.0/16 fd00::/56"), &nodes),
            ["a [10.244.1.0/24,fd00::/64]", "c [10.244.3.0/24,fd00:0:0:2::/64]", "d [10.244.2.128/25,fd00:0:0:3::/64]"]
        );
        assert_eq!(actions(&ipam(""), &nodes), [""; 0]);
    }

    #[test]
    fn skips_excluded_and_preassigned_ranges() {
        let preassigned = [("z".to_owned(), nets("10.244.2.0/24")), ("y".to_owned(), nets("10.9.0.0/20"))].into();
        let ipam = NodeIpam { excluded_cidrs: nets("10.244.0.0/23"), preassigned, ..ipam("10.244.0.0/16") };
        assert_eq!(
            actions(&ipam, &[("a", ""), ("y", ""), ("z", "")]),
            ["a [10.244.3.0/24]", "y [10.9.0.0/20]", "z [10.244.2.0/24]"]
        );
        assert_eq!(actions(&ipam, &[("a", "10.244.2.0/24"), ("z", "")]), ["z CIDRNotAvailable"]);
    }

    #[test]
    fn reports_exhaustion_and_overlap() {
        let ipam = ipam("10.244.0.0/23 fd00::/56");
        assert_eq!(
            actions(&ipam, &[("a", "10.244.0.0/24 fd00:0:0:1::/64"), ("b", ""), ("c", "")]),
            ["b [10.244.1.0/24,fd00::/64]", "c CIDRNotAvailable"]
        );
        assert_eq!(
            actions(
                &self::ipam("10.244.0.0/23"),
                &[("a", "10.244.1.0/24"), ("b", "10.244.0.0/22"), ("c", "10.244.3.0/24"), ("d", "")]
            ),
            ["b CIDROverlap", "c CIDROverlap", "d CIDRNotAvailable"]
        );
    }

    #[test]
    fn rejects_cidrs_that_cannot_be_divided() {
        assert_eq!(ipam("10.0.0.0/8 fd00::/48").validate(), Ok(()));
        assert_eq!(ipam("10.244.0.0/24").validate(), Ok(()));
        for cidrs in ["10.244.0.0/25", "fd00::/32", "10.1.0.0/16 10.2.0.0/16", "fd00::1/128"] {
            assert!(ipam(cidrs).validate().is_err(), "{cidrs}");
        }
    }
}
