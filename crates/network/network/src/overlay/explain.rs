//! Says how a node sends packets to the pods of another, by planning its routes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_host_net::{RouteEntry, RouteTable};
use coracle_nft::Family;
use ipnet::IpNet;

use super::names::Names;
use super::nodes::NodeInfo;
use super::plan::{Inputs, plan};
use super::{Backend, Config, mesh};

/// Why packets do not reach a pod on another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NoRoute(String);

/// Describes the route of the node `config.node_name` to a pod's address, or says why it has none. `installed` is that node's
/// routing table, if it is this host. Without it, all nodes are taken to be on one link and to have learned all routes.
pub fn explain_route(
    config: &Config,
    network: &crate::Config,
    nodes: &[Node],
    address: IpAddr,
    installed: Option<&RouteTable>,
) -> Result<String, NoRoute> {
    let mut nodes: Vec<NodeInfo> = nodes.iter().map(NodeInfo::of).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let local = nodes
        .iter()
        .find(|node| node.name == config.node_name)
        .ok_or_else(|| NoRoute("the Node does not exist".to_owned()))?;
    let peers: Vec<&NodeInfo> = nodes.iter().filter(|node| node.name != local.name).collect();
    let owns = |node: &&NodeInfo| node.pod_cidrs.iter().any(|cidr| cidr.contains(&address));
    let peer =
        peers.iter().copied().find(owns).ok_or_else(|| NoRoute(format!("{address} is in no node's pod CIDR")))?;
    let on_link =
        |address: IpAddr| RouteEntry { net: address.into(), gateway: None, device: "uplink".to_owned(), onlink: false };
    let assumed = RouteTable { peers: Vec::new(), foreign: peer.sources().map(on_link).collect() };
    let announced = |cidr: &IpNet| Some((*cidr, peer.endpoint(Family::of(cidr.addr()))?));
    let learned: BTreeMap<IpNet, IpAddr> =
        peer.pod_cidrs.iter().filter(|_| config.backend.uses_bgp()).filter_map(announced).collect();
    let names = &Names::of(network);
    let routes = installed.unwrap_or(&assumed);
    let (pod_cidrs, learned) = (&local.pod_cidrs, &learned);
    let plan = plan(&Inputs { config, names, local, pod_cidrs, peers: &peers, routes, learned, prefers_ipv4: false });
    let is_wanted = |route: &&RouteEntry| route.net.contains(&address);
    let Some(route) = plan.routes.values().find(is_wanted) else {
        let problem = plan.problems.iter().find(|problem| problem.contains(&format!("node {} ", peer.name)));
        return Err(NoRoute(
            problem.cloned().unwrap_or_else(|| format!("node {} has not published a usable address", peer.name)),
        ));
    };
    let tunneled = names.devices().contains(&route.device);
    let mut way =
        if tunneled { format!("through the {} tunnel", config.backend) } else { "without a tunnel".to_owned() };
    if config.backend == Backend::Mesh {
        let hop = mesh::next_hop(local, peer, &peers)
            .ok_or_else(|| NoRoute(format!("node {} does not respond", peer.name)))?;
        way.extend((hop.name != peer.name).then(|| format!(", relayed by node {}", hop.name)));
    }
    let planned = format!("{} to node {} {way}", route.net, peer.name);
    match installed.map(|table| table.peers.iter().find(is_wanted)) {
        None => Ok(planned),
        Some(Some(route)) => Ok(format!("{planned} ({route})")),
        Some(None) if config.backend.uses_bgp() && !tunneled => {
            Ok(format!("BGP has not learned {}; a router must know it", route.net))
        }
        Some(None) => Err(NoRoute(format!("this host lacks the route {route}: see `coracle net status`"))),
    }
}
