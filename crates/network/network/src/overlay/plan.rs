//! Turns Nodes into routes, neighbor entries and tunnel endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use coracle_host_net::{PublicKey, RouteEntry, RouteTable, VxlanPeers, WireguardPeer};
use coracle_nft::Family;
use ipnet::IpNet;

use super::names::Names;
use super::nodes::{NodeInfo, VNI};
use super::status::Links;
use super::{Backend, Config, mesh, udp};

pub(super) struct Inputs<'a> {
    pub(super) config: &'a Config,
    pub(super) names: &'a Names,
    pub(super) local: &'a NodeInfo,
    /// The local pod CIDRs. Only their families are routed.
    pub(super) pod_cidrs: &'a [IpNet],
    /// The other nodes, sorted by name.
    pub(super) peers: &'a [&'a NodeInfo],
    pub(super) routes: &'a RouteTable,
    /// The next hop of each prefix that BGP has learned.
    pub(super) learned: &'a BTreeMap<IpNet, IpAddr>,
    /// Whether tunnels carry IPv6 over IPv4 where they can, which the kernel is willing to fragment.
    pub(super) prefers_ipv4: bool,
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
    pub(super) wireguard: BTreeMap<PublicKey, WireguardPeer>,
    pub(super) links: Links,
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
    for (prefix, next_hop) in inputs.learned.iter().filter(|(prefix, _)| has_local_family(inputs, prefix)) {
        if let Err(reason) =
            planner.learned_route(*prefix, *next_hop).map(|route| planner.plan.routes.insert(*prefix, route))
        {
            planner.plan.problems.insert(format!("The BGP route to {prefix} is not used: {reason}"));
        }
    }
    planner.plan
}

/// Returns a problem for each node that is to be reached at an address which this host has too, as when virtual machines
/// all get the same one from their NAT. `own` are the addresses of this host.
pub(super) fn shared_addresses(peers: &[&NodeInfo], own: &[IpAddr]) -> Vec<String> {
    let problem = |peer: &&NodeInfo| {
        let mut endpoints = [Family::Ip, Family::Ip6].into_iter().filter_map(|family| peer.endpoint(family));
        let address = endpoints.find(|address| own.contains(address))?;
        Some(format!(
            "The address {address} of node {} is also one of this machine: restart Coracle there with --node-ip and an address that other nodes reach",
            peer.name
        ))
    };
    peers.iter().filter(|peer| !peer.is_behind_nat).filter_map(problem).collect()
}

fn has_local_family(inputs: &Inputs<'_>, cidr: &IpNet) -> bool {
    inputs.pod_cidrs.iter().any(|own| own.addr().is_ipv4() == cidr.addr().is_ipv4())
}

struct Planner<'a> {
    inputs: &'a Inputs<'a>,
    foreign: BTreeMap<IpNet, &'a RouteEntry>,
    /// The addresses of all nodes, except those inside the node's own pod CIDR.
    node_addresses: BTreeSet<IpAddr>,
    /// The node of each pod CIDR.
    owners: BTreeMap<IpNet, &'a NodeInfo>,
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
            owners: BTreeMap::new(),
            plan: Plan::default(),
        }
    }

    fn add_peer(&mut self, peer: &'a NodeInfo, cidr: IpNet) -> Result<(), String> {
        self.check_destination(cidr)?;
        if !self.plan.peer_cidrs.insert(cidr) {
            return Err("another node has the same pod CIDR; delete one of them and join it again".to_owned());
        }
        self.owners.insert(cidr, peer);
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
            Backend::Mesh => self.add_mesh_peer(peer, cidr)?,
            Backend::Bgp | Backend::Ipip | Backend::Cni => None,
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

    /// The peer's tunnel endpoint: of the preferred family if both nodes have it, otherwise of the other. `None` until
    /// the peer's agent has published one.
    fn underlay(&self, peer: &NodeInfo, preferred: Family) -> Result<Option<SocketAddr>, String> {
        if peer.published.addresses.is_empty() {
            return Ok(None);
        }
        let preferred = if self.inputs.prefers_ipv4 { Family::Ip } else { preferred };
        let families = [preferred, Family::Ip, Family::Ip6];
        let own = self.inputs.local.primary_addresses();
        let mut shared = families.iter().filter(|family| own.contains_key(family));
        let address = shared.find_map(|family| peer.published.addresses.get(family));
        let address = address.ok_or("the two nodes have no address family in common; set --node-ip")?;
        Ok(Some(SocketAddr::new(*address, peer.published.port_for(self.inputs.config.backend))))
    }

    /// As in flannel, the next hop is the network address of the peer's pod CIDR.
    fn add_vxlan_peer(&mut self, peer: &NodeInfo, cidr: IpNet) -> Result<Option<RouteEntry>, String> {
        let Some(endpoint) = self.underlay(peer, Family::of(cidr.addr()))? else { return Ok(None) };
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
        let Some(endpoint) = self.underlay(peer, Family::of(cidr.addr()))? else { return Ok(None) };
        self.plan.endpoints.insert(cidr, endpoint);
        Ok(Some(RouteEntry { net: cidr, gateway: None, device: self.inputs.names.tun(), onlink: false }))
    }

    /// The pod CIDR goes to the peer or to its relay; the probe address always goes to the peer.
    fn add_mesh_peer(&mut self, peer: &'a NodeInfo, cidr: IpNet) -> Result<Option<RouteEntry>, String> {
        if !self.allow(peer, mesh::probe_address(&cidr).into())? {
            return Ok(None);
        }
        let next_hop = mesh::next_hop(self.inputs.local, peer, self.inputs.peers);
        if next_hop.is_none() {
            let name = &peer.name;
            let port = peer.published.port_for(Backend::Mesh);
            let problem = format!(
                "Node {name} does not respond, and no node can relay to it: check that it runs and that its UDP port {port} is open"
            );
            self.plan.problems.insert(problem);
        }
        if let Some(relay) = next_hop.filter(|relay| relay.name != peer.name) {
            self.plan.links.relays.insert(peer.name.clone(), relay.name.clone());
        }
        self.allow(next_hop.unwrap_or(peer), cidr)?;
        Ok(Some(RouteEntry { net: cidr, gateway: None, device: self.inputs.names.wireguard(), onlink: false }))
    }

    /// Sends the network to the node over WireGuard. Returns `false` if the node has not published its key.
    fn allow(&mut self, node: &NodeInfo, net: IpNet) -> Result<bool, String> {
        let (Some(key), Some(endpoint)) = (node.published.public_key, self.underlay(node, Family::Ip)?) else {
            return Ok(false);
        };
        let keepalive_seconds = if self.inputs.local.is_behind_nat { mesh::KEEPALIVE_SECONDS } else { 0 };
        let peer = WireguardPeer { endpoint, allowed: BTreeSet::new(), roams: node.is_behind_nat, keepalive_seconds };
        self.plan.wireguard.entry(key).or_insert(peer).allowed.insert(net);
        Ok(true)
    }

    /// IP-in-IP ends at the node that has the pod CIDR, whichever router announced it. A next hop that is not on a link
    /// of the host is reached through the host's own gateway for it.
    fn learned_route(&self, net: IpNet, next_hop: IpAddr) -> Result<RouteEntry, String> {
        self.check_destination(net)?;
        let Config { backend, cross_subnet, .. } = *self.inputs.config;
        if backend == Backend::Ipip
            && net.addr().is_ipv4()
            && let Some(endpoint) =
                udp::lookup(&self.owners, net.network()).and_then(|owner| owner.endpoint(Family::Ip))
        {
            let tunneled = RouteEntry { net, gateway: Some(endpoint), device: self.inputs.names.ipip(), onlink: true };
            return Ok(self.direct_route(net, endpoint).filter(|_| cross_subnet).unwrap_or(tunneled));
        }
        let route = self.lookup(next_hop).filter(|route| !route.device.is_empty());
        let route = route.ok_or_else(|| format!("this host has no route to the next hop {next_hop}"))?;
        Ok(RouteEntry { net, gateway: route.gateway.or(Some(next_hop)), ..route.clone() })
    }
}

#[cfg(test)]
mod tests;
