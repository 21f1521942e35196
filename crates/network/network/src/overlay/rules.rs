//! The nftables table that keeps everything but nodes away from the tunnel.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_host_net::Opening;
use coracle_nft::{ChainHook, Expr, Family, Field, Hook, Parts, Proto, Rule, Set, Type, Value};

const NODES: &str = "nodes";
const PRIORITY_FILTER: i32 = 0;

/// `openings` is what nodes send to each other, and `sources` are the hosts that may. With `any_host`, so may all others,
/// because the tunnel authenticates its peers and their addresses are unknown.
pub(super) fn table(
    family: Family,
    bridge: &str,
    openings: &[Opening],
    sources: &BTreeSet<IpAddr>,
    any_host: bool,
) -> Parts {
    let mut parts = Parts::default();
    parts.set(NODES, Set::plain(vec![Type::Address]));
    for address in sources.iter().filter(|address| Family::of(**address) == family) {
        parts.element(NODES, vec![Value::Address(*address)], None);
    }
    let is_node = |field, not| Expr::InSet { fields: vec![field], set: NODES.to_owned(), not };
    let from_pods = || Expr::InInterface { name: bridge.to_owned(), not: false };
    let drop = |conditions: &[Expr], comment| -> Vec<Rule> {
        let rule = |traffic: Vec<Expr>| Rule::new([&traffic[..], conditions, &[Expr::Counter, Expr::drop()]].concat());
        openings.iter().filter_map(matches).map(|traffic| rule(traffic).comment(comment)).collect()
    };
    let mut input = if any_host { Vec::new() } else { drop(&[is_node(Field::Source, true)], "not from a node") };
    input.extend(drop(&[from_pods()], "from a pod"));
    parts.base_chain("filter-input", ChainHook::filter(Hook::Input, PRIORITY_FILTER), input);
    // Masquerading would give the packet this node's address.
    let forward = drop(&[from_pods(), is_node(Field::Destination, false)], "from a pod");
    parts.base_chain("filter-forward", ChainHook::filter(Hook::Forward, PRIORITY_FILTER), forward);
    parts
}

fn matches(opening: &Opening) -> Option<Vec<Expr>> {
    match *opening {
        Opening::Udp(port) => Some(vec![Expr::L4Proto(Proto::Udp), Expr::DestinationPort(port)]),
        Opening::Tcp(port) => Some(vec![Expr::L4Proto(Proto::Tcp), Expr::DestinationPort(port)]),
        Opening::Protocol(number) => Some(vec![Expr::IpProtocol(number)]),
        Opening::Network(_) | Opening::Pods(_) => None,
    }
}
