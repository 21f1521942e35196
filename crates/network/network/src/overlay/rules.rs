//! The nftables table that keeps everything but nodes away from the tunnel.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use coracle_host_net::Opening;
use coracle_nft::{ChainHook, Expr, Family, Field, Hook, Parts, Proto, Rule, Set, Type, Value};

use super::names::Names;
use crate::rules::guard_loopback;

const NODES: &str = "nodes";
const ENDPOINTS: &str = "endpoints";
const PRIORITY_FILTER: i32 = 0;
const PRIORITY_SOURCE_NAT: i32 = 100;

/// `openings` is what nodes send to each other, and `sources` are the hosts that may. With `any_host`, so may all others,
/// because the tunnel authenticates its peers and their addresses are unknown.
pub(super) fn table(
    family: Family,
    names: &Names,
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
    let from_pods = || Expr::InInterface { name: names.bridge.clone(), not: false };
    let drop = |conditions: &[Expr], comment| -> Vec<Rule> {
        let rule = |traffic: Vec<Expr>| Rule::new([&traffic[..], conditions, &[Expr::Counter, Expr::drop()]].concat());
        openings.iter().filter_map(matches).map(|traffic| rule(traffic).comment(comment)).collect()
    };
    let mut input = if any_host { Vec::new() } else { drop(&[is_node(Field::Source, true)], "not from a node") };
    input.extend(drop(&[from_pods()], "from a pod"));
    if family == Family::Ip {
        input.extend(names.devices().iter().map(|device| guard_loopback(device, family)));
    }
    parts.base_chain("filter-input", ChainHook::filter(Hook::Input, PRIORITY_FILTER), input);
    // Masquerading would give the packet this node's address.
    let forward = drop(&[from_pods(), is_node(Field::Destination, false)], "from a pod");
    parts.base_chain("filter-forward", ChainHook::filter(Hook::Forward, PRIORITY_FILTER), forward);
    parts
}

/// Returns the rules that give the host's datagrams to `endpoints` the address `source`, if the kernel has chosen another.
pub(super) fn send_from(source: IpAddr, endpoints: &BTreeSet<SocketAddr>) -> Parts {
    let mut parts = Parts::default();
    parts.set(ENDPOINTS, Set::plain(vec![Type::Address, Type::Port]));
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.is_ipv4() == source.is_ipv4()) {
        parts.element(ENDPOINTS, vec![Value::Address(endpoint.ip()), Value::Port(endpoint.port())], None);
    }

    let fields = vec![Field::Destination, Field::DestinationPort];
    let rule = Rule::new(vec![
        Expr::L4Proto(Proto::Udp),
        Expr::InSet { fields, set: ENDPOINTS.to_owned(), not: false },
        Expr::Source { net: source.into(), not: true },
        Expr::SourceLocal { not: false },
        Expr::Snat(source),
    ]);
    parts.base_chain("nat-postrouting", ChainHook::nat(Hook::Postrouting, PRIORITY_SOURCE_NAT), vec![rule]);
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
