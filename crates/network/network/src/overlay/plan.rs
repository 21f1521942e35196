//! Turns Nodes into routes, neighbor entries and tunnel endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use coracle_host_net::{RouteEntry, RouteTable, VxlanPeers};
use coracle_nft::Family;
use ipnet::IpNet;

use super::names::Names;
use super::nodes::{NodeInfo, VNI};
use super::{Backend, Config};

pub(super) struct Inputs<'a> {
    pub(super) config: &'a Config,
    pub(super) names: &'a Names,
    pub(super) local: &'a NodeInfo,
    /// The local pod CIDRs. Only their families are routed.
    pub(super) pod_cidrs: &'a [IpNet],
    /// The other nodes, sorted by name.
    pub(super) peers: &'a [&'a NodeInfo],
    pub(super) routes: &'a RouteTable,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) routes: BTreeMap<IpNet, RouteEntry>,
    /// The pod CIDRs of the other nodes, whether or not they have a route.
    pub(super) peer_cidrs: BTreeSet<IpNet>,
    /// By the family of the underlay.
    pub(super) vxlan: BTreeMap<Family, VxlanPeers>,
    /// Where the agent sends the packets for each pod CIDR.
    pub(super) endpoints: BTreeMap<IpNet, SocketAddr>,
    /// Why pods are unreachable, with the remedy.
    pub(super) problems: BTreeSet<String>,
}

/// A node that cannot be routed to is a problem, and does not affect the others.
pub(super) fn plan(inputs: &Inputs<'_>) -> Plan {
    let mut planner = Planner::new(inputs);
    for peer in inputs.peers {
        for cidr in peer.pod_cidrs.iter().filter(|cidr| has_local_family(inputs, cidr)) {
            if let Err(reason) = planner.add_peer(peer, *cidr) {
                planner.plan.problems.insert(format!("No route to the pods of node {} ({cidr}): {reason}", peer.name));
            }
        }
    }
    planner.plan
}

fn has_local_family(inputs: &Inputs<'_>, cidr: &IpNet) -> bool {
    inputs.pod_cidrs.iter().any(|own| own.addr().is_ipv4() == cidr.addr().is_ipv4())
}

struct Planner<'a> {
    inputs: &'a Inputs<'a>,
    foreign: BTreeMap<IpNet, &'a RouteEntry>,
    /// The addresses of all nodes, except those inside the node's own pod CIDR.
    node_addresses: BTreeSet<IpAddr>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn new(inputs: &'a Inputs<'a>) -> Planner<'a> {
        let nodes = inputs.peers.iter().copied().chain([inputs.local]);
        let outside_pods = |node: &'a NodeInfo| {
            node.sources().filter(|address| !node.pod_cidrs.iter().any(|cidr| cidr.contains(address)))
        };
        Planner {
            inputs,
            // The kernel lists the preferred route of a prefix first.
            foreign: inputs.routes.foreign.iter().rev().map(|route| (route.net, route)).collect(),
            node_addresses: nodes.flat_map(outside_pods).collect(),
            plan: Plan::default(),
        }
    }

    fn add_peer(&mut self, peer: &NodeInfo, cidr: IpNet) -> Result<(), String> {
        self.check_destination(cidr)?;
        if !self.plan.peer_cidrs.insert(cidr) {
            return Err("another node has the same pod CIDR; delete one of them and join it again".to_owned());
        }
        let backend = self.inputs.config.backend;
        if let Some(other) = peer.published.backend.as_ref().filter(|other| *other != backend.name()) {
            return Err(format!("it uses the network backend {other:?} and this node uses {backend}; use one for all"));
        }
        // The node is still starting.
        if peer.addresses.is_empty() {
            return Ok(());
        }
        let direct = peer.endpoint(Family::of(cidr.addr())).and_then(|gateway| self.direct_route(cidr, gateway));
        let route = match backend {
            Backend::HostGw => Some(direct.ok_or(
                "it has no address in a subnet of this node, which --network host-gw needs; use --network vxlan",
            )?),
            Backend::Vxlan if self.inputs.config.cross_subnet && direct.is_some() => direct,
            Backend::Vxlan => self.add_vxlan_peer(peer, cidr)?,
            Backend::Udp => self.add_tun_peer(peer, cidr)?,
        };
        self.plan.routes.extend(route.map(|route| (cidr, route)));
        Ok(())
    }

    /// Rejects a route that would take traffic away from the host's other networks.
    fn check_destination(&self, cidr: IpNet) -> Result<(), String> {
        const REMEDY: &str = "choose a pod network that is not in use";
        if let Some(own) = self.inputs.pod_cidrs.iter().find(|own| own.contains(&cidr) || cidr.contains(*own)) {
            return Err(format!("it overlaps this node's pod CIDR {own}; delete one of the nodes and join it again"));
        }
        if let Some(address) = self.node_addresses.range(cidr.network()..=cidr.broadcast()).next() {
            return Err(format!("it contains the node address {address}; {REMEDY}"));
        }
        match self.foreign.get(&cidr) {
            Some(route) => Err(format!("this host has the route {route}; delete that route, or {REMEDY}")),
            None => Ok(()),
        }
    }

    /// The host's own route to an address.
    fn lookup(&self, address: IpAddr) -> Option<&'a RouteEntry> {
        let mut prefixes = std::iter::successors(Some(IpNet::from(address)), IpNet::supernet);
        prefixes.find_map(|net| self.foreign.get(&net).copied())
    }

    /// A plain route, if the gateway is on one of the host's links.
    fn direct_route(&self, net: IpNet, gateway: IpAddr) -> Option<RouteEntry> {
        let link = self.lookup(gateway).filter(|route| route.gateway.is_none() && !route.device.is_empty())?;
        Some(RouteEntry { net, gateway: Some(gateway), device: link.device.clone(), onlink: false })
    }

    /// The peer's tunnel endpoint: of the pod CIDR's family if both nodes have it, otherwise of the other. `None` until
    /// the peer's agent has published one.
    fn underlay(&self, peer: &NodeInfo, cidr: IpNet) -> Result<Option<SocketAddr>, String> {
        if peer.published.addresses.is_empty() {
            return Ok(None);
        }
        let families = if cidr.addr().is_ipv4() { [Family::Ip, Family::Ip6] } else { [Family::Ip6, Family::Ip] };
        let own = self.inputs.local.primary_addresses();
        let mut shared = families.iter().filter(|family| own.contains_key(family));
        let address = shared.find_map(|family| peer.published.addresses.get(family));
        let address = address.ok_or("the two nodes have no address family in common; set --node-ip")?;
        Ok(Some(SocketAddr::new(*address, peer.published.port_for(self.inputs.config.backend))))
    }

    /// As in flannel, the next hop is the network address of the peer's pod CIDR.
    fn add_vxlan_peer(&mut self, peer: &NodeInfo, cidr: IpNet) -> Result<Option<RouteEntry>, String> {
        let Some(endpoint) = self.underlay(peer, cidr)? else { return Ok(None) };
        let family = Family::of(endpoint.ip());
        let vtep = peer.published.vteps.get(&family);
        let (vni, mac) = *vtep.ok_or("its backend-data annotation is invalid; restart its agent")?;
        if vni != VNI {
            return Err(format!("it uses VNI {vni}; configure flannel with VNI {VNI}"));
        }
        let entries = self.plan.vxlan.entry(family).or_default();
        if *entries.fdb.entry(mac).or_insert(endpoint) != endpoint {
            return Err("another node has the same VtepMAC; restart its agent".to_owned());
        }
        entries.neighbors.insert(cidr.network(), mac);
        let device = self.inputs.names.vxlan(family);
        Ok(Some(RouteEntry { net: cidr, gateway: Some(cidr.network()), device, onlink: true }))
    }

    fn add_tun_peer(&mut self, peer: &NodeInfo, cidr: IpNet) -> Result<Option<RouteEntry>, String> {
        let Some(endpoint) = self.underlay(peer, cidr)? else { return Ok(None) };
        self.plan.endpoints.insert(cidr, endpoint);
        Ok(Some(RouteEntry { net: cidr, gateway: None, device: self.inputs.names.tun(), onlink: false }))
    }
}

#[cfg(test)]
mod tests;
