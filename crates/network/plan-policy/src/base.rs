//! The part of the table that does not depend on any policy.

use coracle_nft::{ChainHook, Expr, Field, Hook, Parts, Rule, Set, Type};

use crate::policy::Direction;

/// After the service proxy's filter at 0, which rejects what no endpoint serves, and after IPVS at 99, which takes
/// packets out of the input hook before their destination is translated.
const PRIORITY: i32 = 110;

/// Pairs of a local pod's address with itself.
pub(crate) const HAIRPINS: &str = "hairpins";
pub(crate) const DNS_SERVERS: &str = "dns-servers";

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
    let from_node = Rule::new(vec![Expr::SourceLocal { not: false }, Expr::accept()]).comment("from the node");
    let output = vec![established(), from_node, hairpin(), Rule::new(vec![Expr::jump("egress-if-pod")]), ingress()];
    parts.base_chain("filter-output", hook(Hook::Output), output);
    parts
}
