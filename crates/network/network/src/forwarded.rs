//! The chains of a cluster's table that decide on traffic from the host's other links.

use std::collections::BTreeSet;

use coracle_host_net::bridges::tunnel_names;
use coracle_nft::{ChainHook, Expr, Family, Hook, MARK_SERVED, Parts, Rule};
use ipnet::IpNet;

use crate::Config;

/// After conntrack, and before the DNAT of Services.
const PRIORITY_BEFORE_NAT: i32 = -150;
/// Around iptables' chain `FORWARD`.
const PRIORITY_BEFORE_FIREWALL: i32 = -10;
const PRIORITY_AFTER_FIREWALL: i32 = 10;
const UNPUBLISHED: &str = "unpublished";

pub(crate) struct Inputs<'a> {
    pub(crate) config: &'a Config,
    /// Those of ServiceCIDR objects.
    pub(crate) extra_service_cidrs: &'a [IpNet],
    /// The networks of the bridge, and of that of the local nodes.
    pub(crate) bridge_cidrs: &'a [IpNet],
    /// The bridges and tunnels of all of the host's clusters and engines.
    pub(crate) own_links: &'a BTreeSet<String>,
}

pub(crate) fn add_chains(inputs: &Inputs<'_>, family: Family, parts: &mut Parts) {
    let config = inputs.config;
    if config.service_cidrs.is_empty() {
        return;
    }

    let mut forward = if config.is_closed { close(inputs, family, parts) } else { Vec::new() };
    // The host's forwarding policy knows only our links. A node port may also lead back out to the LAN.
    forward.extend([from(&config.bridge), to(&config.bridge)].map(|link| Rule::new(vec![link, Expr::r#return()])));
    let plugins = of_family(&config.plugin_cidrs, family);
    let of_plugins = plugins.flat_map(|net| [Expr::Source { net, not: false }, Expr::Destination { net, not: false }]);
    for served in [Expr::CtDnat { not: false }].into_iter().chain(of_plugins) {
        forward.push(Rule::new(vec![served, Expr::MarkOr(MARK_SERVED)]));
    }
    parts.base_chain("filter-forward", ChainHook::filter(Hook::Forward, PRIORITY_BEFORE_FIREWALL), forward);

    let clear = Rule::new(vec![Expr::marked(MARK_SERVED, true), Expr::MarkXor(MARK_SERVED)]);
    parts.base_chain("clear-mark", ChainHook::filter(Hook::Forward, PRIORITY_AFTER_FIREWALL), vec![clear]);
}

/// Keeps other machines from pods, cluster IPs and the bridges' addresses. Returns the rules for the forward hook.
fn close(inputs: &Inputs<'_>, family: Family, parts: &mut Parts) -> Vec<Rule> {
    let config = inputs.config;
    let mut links = BTreeSet::from(tunnel_names(&config.bridge));
    links.extend([config.bridge.clone()].into_iter().chain(config.nodes_bridge.clone()));

    // What is published is at an address of the host or of a load balancer, and gets here only after DNAT.
    let mut allowed = vec![Expr::CtEstablished, Expr::CtDnat { not: false }, from("lo")];
    allowed.extend(links.union(inputs.own_links).map(|link| from(link)));
    let mut rules: Vec<Rule> = allowed.into_iter().map(|test| Rule::new(vec![test, Expr::r#return()])).collect();
    rules.push(Rule::new(vec![Expr::Counter, Expr::drop()]).comment("not published to other machines"));
    parts.chain(UNPUBLISHED, rules);

    let check = |test: Expr| Rule::new(vec![test, Expr::jump(UNPUBLISHED)]);
    let check_network = |net: IpNet| check(Expr::Destination { net, not: false });
    let services = of_family(&config.service_cidrs, family).chain(of_family(inputs.extra_service_cidrs, family));
    // A link that came later may have given the host an address in the range.
    let is_foreign = Expr::DestinationLocal { not: true };
    let check_service =
        |net| Rule::new(vec![Expr::Destination { net, not: false }, is_foreign.clone(), Expr::jump(UNPUBLISHED)]);
    let prerouting = ChainHook::filter(Hook::Prerouting, PRIORITY_BEFORE_NAT);
    parts.base_chain("closed-prerouting", prerouting, services.map(check_service).collect());
    let input = ChainHook::filter(Hook::Input, PRIORITY_BEFORE_FIREWALL);
    parts.base_chain("closed-input", input, of_family(inputs.bridge_cidrs, family).map(check_network).collect());

    // Pods are known by their link, because the nodes of kind may use the same range on a bridge of this host.
    links.iter().map(|link| check(to(link))).collect()
}

fn of_family(cidrs: &[IpNet], family: Family) -> impl Iterator<Item = IpNet> {
    cidrs.iter().map(IpNet::trunc).filter(move |net| Family::of(net.addr()) == family)
}

fn from(link: &str) -> Expr {
    Expr::InInterface { name: link.to_owned(), not: false }
}

fn to(link: &str) -> Expr {
    Expr::OutInterface { name: link.to_owned(), not: false }
}
