//! Checks what the other Nodes claim, before any route, tunnel, filter or BGP session is derived from it.
//!
//! A node writes its addresses and annotations itself, and upstream's API server also lets it choose its pod CIDR. What
//! two nodes claim goes to one of them, so that a false claim costs only the node that makes it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use super::nodes::{NodeInfo, vtep_mac};
use super::{Backend, Config};

pub(super) type Nodes = BTreeMap<String, NodeInfo>;

/// Returns the Nodes without their false claims, and a problem for each of those. `previous` is the last result.
pub(super) fn check(
    claimed: &Nodes,
    previous: &Nodes,
    config: &Config,
    services: &[IpNet],
) -> (Nodes, BTreeSet<String>) {
    let mut nodes: Vec<NodeInfo> = claimed.values().cloned().collect();
    let mut checker = Checker { config, services, previous, pod_cidrs: BTreeMap::new(), problems: BTreeSet::new() };
    nodes.sort_by_key(|node| (node.name != config.node_name, !node.is_control_plane, node.created));
    checker.check_pod_cidrs(&mut nodes);
    checker.check_addresses(&mut nodes);
    checker.check_tunnels(&mut nodes);
    (nodes.into_iter().map(|node| (node.name.clone(), node)).collect(), checker.problems)
}

struct Checker<'a> {
    config: &'a Config,
    services: &'a [IpNet],
    previous: &'a Nodes,
    /// The accepted pod CIDRs, which are disjoint, and their nodes.
    pod_cidrs: BTreeMap<IpNet, String>,
    problems: BTreeSet<String>,
}

impl Checker<'_> {
    fn is_local(&self, name: &str) -> bool {
        name == self.config.node_name
    }

    fn reject(&mut self, node: &str, claim: &str, reason: &str) {
        self.problems.insert(format!("Ignoring the {claim} of node {node}: {reason}"));
    }

    /// The first node keeps the range that it had before there was a cluster CIDR.
    fn check_pod_cidrs(&mut self, nodes: &mut [NodeInfo]) {
        let first = nodes.iter().map(|node| node.created).min();
        let cluster = &self.config.cluster_cidrs;
        for node in nodes {
            let may_be_outside = cluster.is_empty() || node.is_control_plane || Some(node.created) == first;
            node.pod_cidrs.retain(|cidr| {
                let reason = match self.pod_cidr_owner(cidr) {
                    _ if self.is_local(&node.name) => None,
                    Some(owner) => Some(format!("it overlaps that of node {owner}")),
                    None if self.services.iter().any(|other| other.contains(cidr) || cidr.contains(other)) => {
                        Some("it overlaps the Service network".to_owned())
                    }
                    None if may_be_outside || cluster.iter().any(|all| all.contains(cidr)) => None,
                    None => Some("it is outside the cluster's pod network".to_owned()),
                };
                match &reason {
                    Some(reason) => {
                        self.reject(
                            &node.name,
                            &format!("pod CIDR {cidr}"),
                            &format!("{reason}; delete the Node and join it again"),
                        );
                    }
                    None => drop(self.pod_cidrs.insert(*cidr, node.name.clone())),
                }
                reason.is_none()
            });
        }
    }

    /// Two CIDRs overlap only if one contains the other, so the neighbors in sort order are the only candidates.
    fn pod_cidr_owner(&self, cidr: &IpNet) -> Option<&str> {
        let before = self.pod_cidrs.range(..*cidr).next_back().filter(|(other, _)| other.contains(cidr));
        let after = self.pod_cidrs.range(*cidr..).next().filter(|(other, _)| cidr.contains(*other));
        before.or(after).map(|(_, owner)| owner.as_str())
    }

    /// A new machine may get the address of one that is gone, so a Ready node wins over one that is not.
    fn check_addresses(&mut self, nodes: &mut [NodeInfo]) {
        let owners =
            self.owners(nodes, |node| node.sources().collect(), |node, ip| (node.addresses.contains(ip), node.ready));
        for node in nodes.iter_mut().filter(|node| node.name != self.config.node_name) {
            let mut is_own = |ip: &IpAddr| {
                let reason = match self.pod_cidr_owner(&IpNet::from(*ip)).filter(|owner| *owner != node.name) {
                    Some(owner) => format!("it belongs to the pods of node {owner}"),
                    None if self.services.iter().any(|cidr| cidr.contains(ip)) => "it is a Service's".to_owned(),
                    None if !is_unicast(*ip) => "no other machine can have it".to_owned(),
                    None => match owners.get(ip).filter(|owner| **owner != node.name) {
                        Some(owner) => format!("node {owner} has it too; delete the Node that is gone"),
                        None => return true,
                    },
                };
                self.reject(&node.name, &format!("address {ip}"), &reason);
                false
            };
            node.addresses.retain(&mut is_own);
            node.published.addresses.retain(|_, ip| is_own(ip));
        }
    }

    /// The traffic for a MAC address or a key goes to one endpoint. Agents derive their MAC address from their name.
    fn check_tunnels(&mut self, nodes: &mut [NodeInfo]) {
        let macs = self.owners(
            nodes,
            |node| node.published.vteps.values().map(|(_, mac)| *mac).collect(),
            |node, mac| (*mac == vtep_mac(&node.name, node.published.port_for(Backend::Vxlan)), true),
        );
        let keys = self.owners(nodes, |node| Vec::from_iter(node.published.public_key), |_, _| (true, true));
        for node in nodes {
            let of_macs = node.published.vteps.values().filter_map(|(_, mac)| macs.get(mac));
            let of_key = node.published.public_key.and_then(|key| keys.get(&key));
            let other = of_macs.chain(of_key).find(|owner| **owner != node.name);
            if let Some(other) = other.filter(|_| !self.is_local(&node.name)) {
                self.reject(
                    &node.name,
                    "tunnel",
                    &format!("node {other} has the same MAC address or key; restart its agent"),
                );
                node.published.addresses.clear();
                node.published.vteps.clear();
                node.published.public_key = None;
            }
        }
    }

    /// Gives each claimed value to the local node, else to a control plane, else to the node with the best `merit`, else
    /// to the one that had it, else to the oldest.
    fn owners<T: Ord + Copy>(
        &self,
        nodes: &[NodeInfo],
        claims: fn(&NodeInfo) -> Vec<T>,
        merit: fn(&NodeInfo, &T) -> (bool, bool),
    ) -> BTreeMap<T, String> {
        let mut ranked = Vec::new();
        for node in nodes {
            let had = self.previous.get(&node.name).map(claims).unwrap_or_default();
            for value in claims(node) {
                let rank =
                    (self.is_local(&node.name), node.is_control_plane, merit(node, &value), had.contains(&value));
                ranked.push((Reverse(rank), value, &node.name));
            }
        }
        // The sort is stable, and the nodes are in order of age.
        ranked.sort_by_key(|(rank, ..)| *rank);
        let mut owners = BTreeMap::new();
        for (_, value, name) in ranked {
            owners.entry(value).or_insert_with(|| name.clone());
        }
        owners
    }
}

fn is_unicast(ip: IpAddr) -> bool {
    let is_broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
    ip.to_canonical() == ip && !(is_broadcast || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use coracle_nft::Family;

    use super::*;
    use crate::overlay::nodes::{Published, VNI};

    fn net(text: &str) -> IpNet {
        text.parse().expect("a CIDR")
    }

    fn node(name: &str, number: u8) -> NodeInfo {
        let address = IpAddr::from([192, 0, 2, number]);
        let published = Published {
            addresses: [(Family::Ip, address)].into(),
            vteps: [(Family::Ip, (VNI, vtep_mac(name, 8472)))].into(),
            public_key: Some([number; 32]),
            ..Published::default()
        };
        let name = name.to_owned();
        let pod_cidrs = vec![net(&format!("10.244.{number}.0/24"))];
        NodeInfo {
            name,
            addresses: vec![address],
            pod_cidrs,
            published,
            ready: true,
            created: number.into(),
            ..NodeInfo::default()
        }
    }

    fn run(nodes: &[NodeInfo], previous: &Nodes) -> (Nodes, Vec<String>) {
        let config =
            Config { node_name: "local".to_owned(), cluster_cidrs: vec![net("10.244.0.0/16")], ..Config::default() };
        let claimed = nodes.iter().map(|node| (node.name.clone(), node.clone())).collect();
        let (nodes, problems) = check(&claimed, previous, &config, &[net("10.96.0.0/16")]);
        (nodes, problems.into_iter().collect())
    }

    /// The rogue node is older than its victim.
    #[test]
    fn a_false_claim_costs_only_its_node() {
        let honest = [node("local", 1), node("rogue", 2), node("victim", 3)];
        let (before, problems) = run(&honest, &Nodes::new());
        assert!(problems.is_empty() && before.values().eq(&honest));
        type Claim = fn(&mut NodeInfo);
        let claims: [(Claim, &str); 11] = [
            (|node| node.pod_cidrs.push(net("10.244.1.128/25")), "overlaps that of node local"),
            (|node| node.pod_cidrs.push(net("10.96.0.0/24")), "overlaps the Service network"),
            (|node| node.pod_cidrs.push(net("198.51.100.0/24")), "outside the cluster's pod network"),
            (|node| node.addresses.push([192, 0, 2, 1].into()), "node local has it too"),
            (|node| node.addresses.push([192, 0, 2, 3].into()), "node victim has it too"),
            (|node| node.addresses.push([10, 244, 3, 7].into()), "belongs to the pods of node victim"),
            (|node| node.addresses.push([10, 96, 0, 10].into()), "it is a Service's"),
            (|node| node.addresses.push([127, 0, 0, 1].into()), "no other machine can have it"),
            (|node| node.published.addresses = [(Family::Ip, [192, 0, 2, 3].into())].into(), "node victim has it too"),
            (|node| node.published.vteps = [(Family::Ip, (VNI, vtep_mac("victim", 8472)))].into(), "same MAC address"),
            (|node| node.published.public_key = Some([3; 32]), "node victim has the same MAC address or key"),
        ];
        for (claim, expected) in claims {
            let mut claimed = honest.clone();
            claim(&mut claimed[1]);
            let (after, problems) = run(&claimed, &before);
            assert!(
                matches!(&problems[..], [only] if only.contains("of node rogue") && only.contains(expected)),
                "{problems:?}"
            );
            assert!(after["victim"] == honest[2] && after["rogue"] != claimed[1], "{expected}");
        }
    }

    #[test]
    fn the_older_node_keeps_a_pod_cidr_and_the_ready_one_an_address() {
        let gone = NodeInfo { ready: false, ..node("gone", 2) };
        let new =
            NodeInfo { addresses: gone.addresses.clone(), pod_cidrs: vec![net("10.244.2.0/25")], ..node("new", 3) };
        let (nodes, _) = run(&[node("local", 1), gone, new], &Nodes::new());
        assert_eq!(
            ["gone", "new"].map(|name| (nodes[name].pod_cidrs.len(), nodes[name].addresses.len())),
            [(1, 0), (0, 1)]
        );
    }

    #[test]
    fn the_first_node_may_have_a_range_outside_the_cluster_cidr() {
        let first = NodeInfo { pod_cidrs: vec![net("10.5.0.0/24")], ..node("first", 1) };
        assert_eq!(run(&[first, node("local", 2)], &Nodes::new()).1, [""; 0]);
    }
}
