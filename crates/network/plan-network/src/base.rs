//! The part of the table that does not depend on any Service.

use coracle_nft::{ChainHook, Expr, Family, Field, Hook, MARK_MASQUERADE, Parts, Proto, Rule, Set, Type};
use ipnet::IpNet;

use crate::{Mode, Settings, ipvs};

const PRIORITY_DESTINATION_NAT: i32 = -100;
const PRIORITY_BEFORE_DESTINATION_NAT: i32 = -110;
const PRIORITY_SOURCE_NAT: i32 = 100;
const PRIORITY_FILTER: i32 = 0;

/// Verdicts by address, protocol and port.
pub(crate) const SERVICE_IPS: &str = "service-ips";
/// Verdicts by protocol and port, where the destination is the host.
pub(crate) const SERVICE_NODEPORTS: &str = "service-nodeports";
pub(crate) const FIREWALL_IPS: &str = "firewall-ips";
pub(crate) const NO_ENDPOINT_SERVICES: &str = "no-endpoint-services";
pub(crate) const NO_ENDPOINT_NODEPORTS: &str = "no-endpoint-nodeports";
/// The maps whose keys are the destinations of Services.
pub const DESTINATION_MAPS: [&str; 6] =
    [SERVICE_IPS, SERVICE_NODEPORTS, FIREWALL_IPS, NO_ENDPOINT_SERVICES, NO_ENDPOINT_NODEPORTS, ipvs::VIRTUAL_SERVERS];
pub(crate) const CLUSTER_IPS: &str = "cluster-ips";
/// Pairs of an endpoint's address with itself, to detect hairpin traffic.
pub(crate) const HAIRPINS: &str = "hairpins";
/// The address, protocol and port of each program that listens on the number of a node port.
pub(crate) const HOST_LISTENERS: &str = "host-listeners";
/// The addresses of the other nodes.
pub(crate) const OTHER_NODES: &str = "other-nodes";
pub(crate) const MARK_FOR_MASQUERADE: &str = "mark-for-masquerade";
pub(crate) const REJECT: &str = "reject-chain";

pub(crate) fn base(settings: &Settings) -> Parts {
    let mut parts = Parts::default();
    sets(&mut parts);
    nat_chains(settings, &mut parts);
    filter_chains(settings, &mut parts);
    if settings.mode == Mode::Ipvs {
        ipvs::add_chains(&mut parts);
    }
    parts
}

fn sets(parts: &mut Parts) {
    let by_address = vec![Type::Address, Type::Proto, Type::Port];
    let by_port = vec![Type::Proto, Type::Port];
    for name in [SERVICE_IPS, FIREWALL_IPS, NO_ENDPOINT_SERVICES] {
        parts.set(name, Set::verdicts(by_address.clone()));
    }
    for name in [SERVICE_NODEPORTS, NO_ENDPOINT_NODEPORTS] {
        parts.set(name, Set::verdicts(by_port.clone()));
    }
    parts.set(CLUSTER_IPS, Set::plain(vec![Type::Address]));
    parts.set(HOST_LISTENERS, Set::plain(by_address));
    parts.set(OTHER_NODES, Set::plain(vec![Type::Address]));
    parts.set(HAIRPINS, Set::plain(vec![Type::Address, Type::Address]));
}

pub(crate) fn by_address(map: &str) -> Expr {
    let fields = vec![Field::Destination, Field::L4Proto, Field::DestinationPort];
    Expr::VerdictMap { fields, map: map.to_owned() }
}

/// Looks up the node port at the host's addresses, except at `excluded` and where a program listens.
fn by_node_port(map: &str, excluded: Vec<IpNet>) -> Rule {
    let mut exprs = vec![Expr::DestinationLocal { not: false }];
    exprs.extend(excluded.into_iter().map(|net| Expr::Destination { net, not: true }));
    let fields = vec![Field::Destination, Field::L4Proto, Field::DestinationPort];
    exprs.push(Expr::InSet { fields, set: HOST_LISTENERS.to_owned(), not: true });
    exprs.push(Expr::VerdictMap { fields: vec![Field::L4Proto, Field::DestinationPort], map: map.to_owned() });
    Rule::new(exprs)
}

/// Prepends the rules that exempt the host's own sockets from a Service lookup.
fn exempt_host_sockets(settings: &Settings, rules: Vec<Rule>) -> Vec<Rule> {
    let own = settings.host_sockets.iter();
    let own = own.filter_map(|(protocol, socket)| Rule::exempt_host_socket(settings.family, *protocol, *socket));
    own.chain(rules).collect()
}

fn nat_chains(settings: &Settings, parts: &mut Parts) {
    let to_services = || vec![Rule::new(vec![Expr::jump("services")])];
    parts.base_chain("nat-prerouting", ChainHook::nat(Hook::Prerouting, PRIORITY_DESTINATION_NAT), to_services());
    parts.base_chain("nat-output", ChainHook::nat(Hook::Output, PRIORITY_DESTINATION_NAT), to_services());
    let node_ports = by_node_port(SERVICE_NODEPORTS, settings.family.untranslatable());
    let services = vec![Rule::new(vec![by_address(SERVICE_IPS)]), node_ports];
    parts.chain("services", exempt_host_sockets(settings, services));
    parts.chain(MARK_FOR_MASQUERADE, vec![Rule::new(vec![Expr::MarkOr(MARK_MASQUERADE)])]);
    let unmarked = Expr::Mark { value: 0, mask: MARK_MASQUERADE, not: false };
    let to_itself =
        Expr::InSet { fields: vec![Field::Source, Field::Destination], set: HAIRPINS.to_owned(), not: false };
    // IPVS does not record its translation in the connection's status.
    let translated = match settings.mode {
        Mode::Ipvs => Expr::OutInterface { name: "lo".to_owned(), not: true },
        Mode::Nftables | Mode::Iptables => Expr::CtDnat { not: false },
    };
    let hairpin = Rule::new(vec![translated, to_itself, Expr::Masquerade]);
    let postrouting = vec![
        hairpin.comment("an endpoint that calls its own Service"),
        Rule::new(vec![unmarked, Expr::r#return()]),
        Rule::new(vec![Expr::MarkXor(MARK_MASQUERADE)]),
        Rule::new(vec![Expr::Masquerade]),
    ];
    parts.base_chain("nat-postrouting", ChainHook::nat(Hook::Postrouting, PRIORITY_SOURCE_NAT), postrouting);
}

fn filter_chains(settings: &Settings, parts: &mut Parts) {
    let new_to = |chains: &[&str]| -> Vec<Rule> {
        chains.iter().map(|chain| Rule::new(vec![Expr::CtNew, Expr::jump(*chain)])).collect()
    };
    let before = |hook| ChainHook::filter(hook, PRIORITY_BEFORE_DESTINATION_NAT);
    let after = |hook| ChainHook::filter(hook, PRIORITY_FILTER);
    parts.base_chain("filter-prerouting-pre-dnat", before(Hook::Prerouting), new_to(&["firewall-check"]));
    parts.base_chain("filter-output-pre-dnat", before(Hook::Output), new_to(&["firewall-check"]));
    let input = ["nodeport-endpoints-check", "service-endpoints-check"];
    parts.base_chain("filter-input", after(Hook::Input), new_to(&input));
    let passing = ["service-endpoints-check", "cluster-ips-check"];
    let mut forward = new_to(&passing);
    for net in settings.checked_networks() {
        for of_pods in [Expr::Source { net, not: false }, Expr::Destination { net, not: false }] {
            forward.push(Rule::new(vec![Expr::CtInvalid, Expr::L4Proto(Proto::Tcp), of_pods, Expr::drop()]));
        }
    }
    parts.base_chain("filter-forward", after(Hook::Forward), forward);
    parts.base_chain("filter-output", after(Hook::Output), new_to(&passing));

    let firewall = vec![Rule::new(vec![by_address(FIREWALL_IPS)])];
    parts.chain("firewall-check", exempt_host_sockets(settings, firewall));
    let services = vec![Rule::new(vec![by_address(NO_ENDPOINT_SERVICES)])];
    parts.chain("service-endpoints-check", exempt_host_sockets(settings, services));
    let nodeports = vec![by_node_port(NO_ENDPOINT_NODEPORTS, settings.unfiltered_addresses())];
    parts.chain("nodeport-endpoints-check", exempt_host_sockets(settings, nodeports));
    parts.chain("cluster-ips-check", cluster_ips_check(settings));
    parts.chain(REJECT, vec![Rule::new(vec![Expr::Reject])]);
}

/// A packet to a ClusterIP that reaches this chain untranslated matches no Service port.
fn cluster_ips_check(settings: &Settings) -> Vec<Rule> {
    let known = Expr::InSet { fields: vec![Field::Destination], set: CLUSTER_IPS.to_owned(), not: false };
    let mut rules = vec![Rule::new(vec![known, Expr::Reject]).comment("Reject traffic to invalid ports of ClusterIPs")];
    let cidrs = settings.service_cidrs.iter().filter(|net| Family::of(net.addr()) == settings.family);
    for net in cidrs {
        let unknown = Expr::Destination { net: *net, not: false };
        rules.push(Rule::new(vec![unknown, Expr::drop()]).comment("Drop traffic to unallocated ClusterIPs"));
    }
    rules
}
