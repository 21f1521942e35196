//! The nftables tables that isolate networks and masquerade their traffic.

use std::net::{Ipv4Addr, Ipv6Addr};

use coracle_nft::{ChainHook, Expr, Hook, Parts, Rule};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::Network;

const PRIORITY_FILTER: i32 = 0;
const PRIORITY_SOURCE_NAT: i32 = 100;

/// Returns the table for the family of `net`. It also guards a default bridge that an earlier release has set up.
pub(super) fn table(network: &Network, net: IpNet, bridge: &str, default_bridge: &str) -> Parts {
    let from = || Expr::InInterface { name: bridge.to_owned(), not: false };
    let to = |name: &str| Expr::OutInterface { name: name.to_owned(), not: false };
    let mut forward = Vec::new();
    if !network.config.isolates() {
        forward.push(Rule::new(vec![from(), to(bridge), Expr::accept()]));
    }
    if network.config.internal {
        forward.push(Rule::new(vec![from(), Expr::drop()]));
    } else {
        forward.push(Rule::new(vec![Expr::CtEstablished, Expr::accept()]));
        forward.push(Rule::new(vec![Expr::CtDnat { not: false }, Expr::accept()]).comment("published ports"));
        forward.push(Rule::new(vec![from(), to(default_bridge), Expr::drop()]));
    }
    forward.push(Rule::new(vec![to(bridge), Expr::drop()]));
    let loopback = match net {
        IpNet::V4(_) => Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8).into(),
        IpNet::V6(_) => Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128).into(),
    };
    // `route_localnet` would let containers reach the host's loopback interface (CVE-2020-8558).
    let input = vec![from(), Expr::Destination { net: loopback, not: false }, Expr::CtDnat { not: true }, Expr::drop()];
    let local = Rule::new(vec![Expr::Source { net: loopback, not: false }, to(bridge), Expr::Masquerade]);
    let mut postrouting = vec![local.comment("localhost to a published port")];
    if network.config.masquerades() {
        let leaves = [bridge, "lo"].map(|name| Expr::OutInterface { name: name.to_owned(), not: true });
        postrouting.push(Rule::new([&[Expr::Source { net, not: false }], &leaves[..], &[Expr::Masquerade]].concat()));
    }
    let mut parts = Parts::default();
    parts.base_chain("forward", ChainHook::filter(Hook::Forward, PRIORITY_FILTER), forward);
    parts.base_chain("input", ChainHook::filter(Hook::Input, PRIORITY_FILTER), vec![Rule::new(input)]);
    parts.base_chain("postrouting", ChainHook::nat(Hook::Postrouting, PRIORITY_SOURCE_NAT), postrouting);
    parts
}

/// Returns the table that keeps other machines and networks from the default bridge, apart from its published ports.
pub(super) fn default_guard(bridge: &str) -> Parts {
    let to = || Expr::OutInterface { name: bridge.to_owned(), not: false };
    let allowed =
        [Expr::InInterface { name: bridge.to_owned(), not: false }, Expr::CtEstablished, Expr::CtDnat { not: false }];
    let mut forward = Vec::from(allowed.map(|condition| Rule::new(vec![to(), condition, Expr::accept()])));
    forward.push(Rule::new(vec![to(), Expr::drop()]));
    let mut parts = Parts::default();
    parts.base_chain("forward", ChainHook::filter(Hook::Forward, PRIORITY_FILTER), forward);
    parts
}
