//! The table that marks the packets of pods that the host's firewall is to let in.

use std::net::SocketAddr;

use coracle_host_net::HostAccess;
use coracle_nft::{ChainHook, Expr, Family, Hook, MARK_IPVS, MARK_SERVED, Parts, Proto, Rule};
use ipnet::IpNet;

/// Before the firewalls, and before the proxy clears [`MARK_IPVS`].
const PRIORITY: i32 = -200;
const FROM_PODS: &str = "from-pods";
const FROM_NODES: &str = "from-nodes";
const SERVED: &str = "served";

/// What pods reach on a host whose firewall drops by default, besides what the firewall allows by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpenToPods {
    /// Every port.
    All,
    /// The sockets that Coracle serves, and these ports.
    Ports(Vec<(Proto, u16)>),
    /// Only what the table of another network marks, if there is one. See [`crate::Config::nodes_bridge`].
    MarkedElsewhere,
}

impl OpenToPods {
    pub(crate) fn access(&self) -> HostAccess {
        if *self == OpenToPods::All { HostAccess::All } else { HostAccess::Marked }
    }
}

pub(crate) fn table_name(network_table: &str) -> String {
    format!("{network_table}-host")
}

pub(crate) struct Inputs<'a> {
    pub(crate) bridge: &'a str,
    pub(crate) nodes_bridge: Option<&'a str>,
    /// The networks of other nodes' pods.
    pub(crate) peer_cidrs: &'a [IpNet],
    pub(crate) open: &'a [(Proto, SocketAddr)],
    /// Set for a firewall that accepts all packets of pods, marked or not.
    pub(crate) drop_others: bool,
}

pub(crate) fn table(family: Family, inputs: &Inputs<'_>) -> Parts {
    let peers = inputs.peer_cidrs.iter().filter(|net| Family::of(net.addr()) == family);
    let sources = peers.map(|net| Expr::Source { net: *net, not: false });
    let from_pods = [Expr::InInterface { name: inputs.bridge.to_owned(), not: false }].into_iter().chain(sources);
    let mut parts = Parts::default();
    let mut input: Vec<Rule> = from_pods.map(|source| Rule::new(vec![source, Expr::goto(FROM_PODS)])).collect();
    if let Some(bridge) = inputs.nodes_bridge {
        input.push(Rule::new(vec![Expr::InInterface { name: bridge.to_owned(), not: false }, Expr::goto(FROM_NODES)]));
    }
    parts.base_chain("filter-input", ChainHook::filter(Hook::Input, PRIORITY), input);
    let icmp = Expr::IpProtocol(if family == Family::Ip { 1 } else { 58 });
    let always = [Expr::CtEstablished, icmp, Expr::marked(MARK_IPVS, true)];
    let mut rules: Vec<Rule> = always.into_iter().map(|test| Rule::new(vec![test, Expr::goto(SERVED)])).collect();
    for (protocol, socket) in inputs.open {
        let address = socket.ip();
        let mut exprs = vec![Expr::L4Proto(*protocol), Expr::DestinationPort(socket.port())];
        if !address.is_unspecified() {
            if Family::of(address) != family || address.is_loopback() {
                continue;
            }
            exprs.push(Expr::Destination { net: address.into(), not: false });
        }
        exprs.push(Expr::goto(SERVED));
        rules.push(Rule::new(exprs));
    }
    // A packet from a tunnel inherits the mark of the one that carried it.
    rules.push(Rule::new(vec![Expr::marked(MARK_SERVED, true), Expr::MarkXor(MARK_SERVED)]));
    // The nodes also use the ports of the pod network, which are opened in the firewall itself.
    if inputs.nodes_bridge.is_some() {
        parts.chain(FROM_NODES, rules.clone());
    }
    if inputs.drop_others {
        rules.push(Rule::new(vec![Expr::Counter, Expr::drop()]).comment("not opened with --open-to-pods"));
    }
    parts.chain(FROM_PODS, rules);
    parts.chain(SERVED, vec![Rule::new(vec![Expr::MarkOr(MARK_SERVED)])]);
    parts
}
