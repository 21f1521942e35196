//! The IPVS mode: virtual servers, and the chains that lead packets to them.
//!
//! IPVS sees only packets that the host sends or receives. Packets to a virtual server therefore get [`MARK_LOCAL`], for
//! which a routing rule selects local delivery. Unlike with addresses on a dummy interface, the host does not answer ARP
//! for Service addresses, and neither its sockets nor host ports are reachable on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use coracle_nft::{ChainHook, ChainType, Data, Expr, Family, Hook, Key, Parts, Proto, Rule, Set, Type, Verdict};

use crate::Planner;
use crate::base::by_address;

/// The bit of the packet mark that requests local delivery.
pub const MARK_LOCAL: u32 = coracle_nft::MARK_IPVS;
/// After DNAT at -100, which takes precedence.
const PRIORITY_STEER: i32 = -90;
/// For the host's own packets: after DNAT, and before IPVS at -98.
const PRIORITY_STEER_OUTPUT: i32 = -99;
/// IPVS passes a translated packet through the output hook again, where NAT at -100 routes it by its mark.
const PRIORITY_UNMARK_OUTPUT: i32 = -150;
/// Before IPVS at 98, so that the mark does not affect the route of a tunnel's packet.
const PRIORITY_UNMARK: i32 = 0;

pub(crate) const VIRTUAL_SERVERS: &str = "virtual-servers";
const TO_IPVS: &str = "to-ipvs";
const DRAINING: &str = "to-ipvs-if-established";

/// The protocol and address that clients connect to.
pub type Frontend = (Proto, SocketAddr);

/// The desired state of IPVS for one address and port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VirtualServer {
    /// How long a client sticks to its real server; `None` without session affinity.
    pub persistence_seconds: Option<u32>,
    /// The endpoints that get new connections.
    pub real_servers: BTreeSet<SocketAddr>,
}

/// The virtual servers of all Services. Node ports get one for each of the host's addresses.
///
/// No endpoint on the host is a real server. The table translates the new connections of a port that has one, and the
/// virtual server only keeps those that it has.
pub fn virtual_servers(planner: &Planner, host_addresses: &[IpAddr]) -> BTreeMap<Frontend, VirtualServer> {
    let settings = planner.settings();
    let is_link_local = |address: &IpAddr| matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let is_usable = |ip: &&IpAddr| Family::of(**ip) == settings.family && !ip.is_loopback() && !is_link_local(ip);
    let node_addresses: Vec<IpAddr> = host_addresses.iter().filter(is_usable).copied().collect();
    let is_host_socket = |protocol: Proto, address: SocketAddr| {
        settings.host_sockets.iter().any(|(own_protocol, own)| {
            let on_all = own.ip().is_unspecified() && host_addresses.contains(&address.ip());
            (*own_protocol, own.port()) == (protocol, address.port()) && (on_all || own.ip() == address.ip())
        })
    };
    let is_elsewhere = |endpoint: &SocketAddr| !node_addresses.contains(&endpoint.ip());
    let mut servers = BTreeMap::new();
    for port in planner.ports() {
        let by_address = port.external_addresses().map(|address| SocketAddr::new(address, port.port));
        let free = node_addresses.iter().filter(|address| !port.listeners.contains(address));
        let node_ports = free.filter_map(|address| Some(SocketAddr::new(*address, port.node_port?)));
        let external = by_address.chain(node_ports).map(|address| (address, port.external_local));
        for (address, local) in external.chain([(SocketAddr::new(port.cluster_ip, port.port), port.internal_local)]) {
            if !is_host_socket(port.protocol, address) {
                servers.entry((port.protocol, address)).or_insert_with(|| VirtualServer {
                    persistence_seconds: port.affinity_seconds,
                    real_servers: port.endpoints(local).iter().copied().filter(is_elsewhere).collect(),
                });
            }
        }
    }
    servers
}

pub(crate) fn add_chains(parts: &mut Parts) {
    parts.set(VIRTUAL_SERVERS, Set::verdicts(vec![Type::Address, Type::Proto, Type::Port]));
    parts.chain(TO_IPVS, vec![Rule::new(vec![Expr::MarkOr(MARK_LOCAL)])]);
    parts.chain(DRAINING, vec![Rule::new(vec![Expr::CtEstablished, Expr::MarkOr(MARK_LOCAL)])]);
    let steer = vec![Rule::new(vec![by_address(VIRTUAL_SERVERS)])];
    parts.base_chain("ipvs-prerouting", ChainHook::filter(Hook::Prerouting, PRIORITY_STEER), steer.clone());
    // IPVS keeps a packet's route if the endpoint is on the host, so that route must be local.
    let reroute = ChainHook { chain_type: ChainType::Route, hook: Hook::Output, priority: PRIORITY_STEER_OUTPUT };
    parts.base_chain("ipvs-output", reroute, steer);
    let marked = Expr::Mark { value: 0, mask: MARK_LOCAL, not: true };
    let unmark = vec![Rule::new(vec![marked, Expr::MarkXor(MARK_LOCAL)])];
    parts.base_chain("ipvs-input", ChainHook::filter(Hook::Input, PRIORITY_UNMARK), unmark.clone());
    parts.base_chain("ipvs-translated", ChainHook::filter(Hook::Output, PRIORITY_UNMARK_OUTPUT), unmark);
}

/// Without endpoints, new connections stay on the forwarding path, where they are rejected.
pub(crate) fn steer(key: Key, has_endpoints: bool, parts: &mut Parts) {
    let chain = if has_endpoints { TO_IPVS } else { DRAINING };
    parts.element(VIRTUAL_SERVERS, key, Some(Data::Verdict(Verdict::Goto(chain.to_owned()))));
}
