//! The part of the table that does not depend on any policy.

use std::net::IpAddr;

use coracle_nft::{ChainHook, Expr, Field, Hook, MARK_EXTERNAL, MARK_INGRESS, MARK_MASQUERADE, Parts, Rule, Set, Type};

use crate::policy::Direction;

/// After the service proxy's filter at 0, which rejects what no endpoint serves, and after IPVS at 99, which takes
/// packets out of the input hook before their destination is translated.
const PRIORITY: i32 = 110;
/// After conntrack, and before Services are translated.
const PRIORITY_BEFORE_DESTINATION_NAT: i32 = -110;
/// Before all masquerading.
const PRIORITY_SOURCE_NAT: i32 = 90;

/// Pairs of a local pod's address with itself.
pub(crate) const HAIRPINS: &str = "hairpins";
pub(crate) const DNS_SERVERS: &str = "dns-servers";
/// The addresses and ports of the built-in load balancer.
pub(crate) const LOAD_BALANCERS: &str = "load-balancers";

/// The verdict map from the address of a local pod to its profile.
pub(crate) fn pods_map(direction: Direction) -> String {
    format!("{}-pods", direction.name())
}

pub(crate) fn base(bridge: &str) -> Parts {
    let mut parts = Parts::default();
    parts.set(HAIRPINS, Set::plain(vec![Type::Address, Type::Address]));
    parts.set(DNS_SERVERS, Set::plain(vec![Type::Address]));
    let lookup = |direction: Direction| {
        Rule::new(vec![Expr::VerdictMap { fields: vec![direction.pod_field()], map: pods_map(direction) }])
    };
    for direction in Direction::BOTH {
        parts.set(pods_map(direction), Set::verdicts(vec![Type::Address]));
        let unknown = Rule::new(vec![Expr::Counter, Expr::drop()]).comment("not the address of a known pod");
        parts.chain(direction.name(), vec![lookup(direction), unknown]);
    }
    parts.chain("egress-if-pod", vec![lookup(Direction::Egress)]);
    parts.chain("ingress-if-pod", vec![lookup(Direction::Ingress)]);

    let established = || Rule::new(vec![Expr::CtEstablished, Expr::accept()]);
    let hairpin = || {
        let fields = vec![Field::Source, Field::Destination];
        Rule::new(vec![Expr::InSet { fields, set: HAIRPINS.to_owned(), not: false }, Expr::accept()])
    };
    let egress = || Rule::new(vec![Expr::InInterface { name: bridge.to_owned(), not: false }, Expr::jump("egress")]);
    let ingress = || Rule::new(vec![Expr::OutInterface { name: bridge.to_owned(), not: false }, Expr::jump("ingress")]);
    let hook = |hook| ChainHook::filter(hook, PRIORITY);
    parts.base_chain("filter-forward", hook(Hook::Forward), vec![established(), hairpin(), egress(), ingress()]);
    parts.base_chain("filter-input", hook(Hook::Input), vec![established(), egress()]);
    // IPVS forwards through the output hook, with the client's address as the source.
    let from_node = Rule::new(vec![
        Expr::marked(MARK_INGRESS | MARK_EXTERNAL, false),
        Expr::SourceLocal { not: false },
        Expr::accept(),
    ])
    .comment("from the node, but not from its Ingress controller");
    let mut output = vec![established(), from_node, hairpin(), Rule::new(vec![Expr::jump("egress-if-pod")]), ingress()];
    // This hook still shows the interface that the packet had before its destination was translated.
    output
        .push(Rule::new(vec![Expr::OutInterface { name: bridge.to_owned(), not: true }, Expr::jump("ingress-if-pod")]));
    parts.base_chain("filter-output", hook(Hook::Output), output);
    parts
}

/// Adds the chains that make source addresses tell who sent a packet. `pods` is the set of all nodes' pod CIDRs.
pub(crate) fn sources(parts: &mut Parts, pods: &str, ingress_address: IpAddr) {
    let is_pod = |field| Expr::InSet { fields: vec![field], set: pods.to_owned(), not: false };
    parts.set(LOAD_BALANCERS, Set::plain(vec![Type::Address, Type::Proto, Type::Port]));
    let fields = vec![Field::Destination, Field::L4Proto, Field::DestinationPort];
    let to_load_balancer = Expr::InSet { fields, set: LOAD_BALANCERS.to_owned(), not: false };
    let mark = Rule::new(vec![Expr::CtNew, to_load_balancer, Expr::MarkOr(MARK_INGRESS)]);
    let forged = Rule::new(vec![Expr::CtNew, is_pod(Field::Source), Expr::WrongInterface, Expr::Counter, Expr::drop()])
        .comment("a pod's address on an interface that does not lead to it");
    let hook = |hook| ChainHook::filter(hook, PRIORITY_BEFORE_DESTINATION_NAT);
    parts.base_chain("source-prerouting", hook(Hook::Prerouting), vec![forged, mark.clone()]);
    parts.base_chain("source-output", hook(Hook::Output), vec![mark]);
    let leaves = Expr::OutInterface { name: "lo".to_owned(), not: true };
    let mut translate = vec![Expr::marked(MARK_INGRESS, true), leaves, is_pod(Field::Destination)];
    // The request to masquerade would otherwise pass on to the packet of a tunnel.
    translate.extend([Expr::MarkOr(MARK_MASQUERADE), Expr::MarkXor(MARK_MASQUERADE), Expr::Snat(ingress_address)]);
    let postrouting = ChainHook::nat(Hook::Postrouting, PRIORITY_SOURCE_NAT);
    parts.base_chain("source-postrouting", postrouting, vec![Rule::new(translate)]);
}
