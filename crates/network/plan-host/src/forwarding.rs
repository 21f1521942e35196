//! Decides when the policy of iptables' chain `FORWARD` becomes `DROP`, and what still passes then.
//!
//! Source: Docker's `setupIPv4Forwarding`, which sets that policy when it has to turn forwarding on.

use crate::{Host, LinkKind};

/// What the chain `FORWARD` does with a packet that no rule decides on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Policy {
    /// The chain does not exist, which accepts the packet.
    #[default]
    Unset,
    /// `ACCEPT`.
    Accept,
    /// `DROP`.
    Drop,
}

/// The state of the chain `FORWARD` in one IP family.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Chain {
    /// Its policy.
    pub policy: Policy,
    /// Whether it has the rules that Coracle adds together with the policy.
    pub has_own_rules: bool,
}

/// The links whose traffic the policy must not cut off.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exceptions {
    /// Coracle's bridges and tunnels. Packets pass from and to them.
    pub own: Vec<String>,
    /// The links that forwarded although the host as a whole did not. Packets pass from them.
    pub forwarding: Vec<String>,
    /// The host's bridges. Packets pass between the ports of each.
    pub bridges: Vec<String>,
}

impl Chain {
    /// Returns whether a reload of the firewall has undone the policy. `was_dropping` is whether the host had it by
    /// itself. An owner who has only changed the policy has not removed any rule, and gets their way.
    #[must_use]
    pub fn needs_repair(self, was_dropping: bool) -> bool {
        if was_dropping { self.policy == Policy::Unset } else { !self.has_own_rules }
    }
}

impl Exceptions {
    /// Returns the exceptions of a host. `filters_bridges` is whether `br_netfilter` sends bridged frames through the chain.
    #[must_use]
    pub fn of(host: &Host, forwards: impl Fn(&str) -> bool, filters_bridges: bool) -> Self {
        let mut exceptions = Self { own: host.own_links().into_iter().map(str::to_owned).collect(), ..Self::default() };
        for link in &host.links {
            if forwards(&link.name) {
                exceptions.forwarding.push(link.name.clone());
            }
            if filters_bridges && link.kind == LinkKind::Bridge {
                exceptions.bridges.push(link.name.clone());
            }
        }
        exceptions
    }
}

/// Returns the links between which the policy ends the routing: those with an address that are not Coracle's.
#[must_use]
pub fn separated_links(host: &Host) -> Vec<String> {
    let links = host.links.iter().filter(|link| link.kind != LinkKind::Loopback);
    let addressed = links.filter(|link| host.addresses.iter().any(|address| address.link == link.name));
    addressed.map(|link| link.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::host;

    #[test]
    fn a_reload_is_repaired_and_the_owners_choice_is_not() {
        for (policy, has_own_rules, was_dropping, expected) in [
            (Policy::Unset, false, false, true),
            (Policy::Unset, false, true, true),
            (Policy::Accept, false, false, true),
            (Policy::Drop, false, false, true),
            (Policy::Drop, true, false, false),
            (Policy::Drop, false, true, false),
            (Policy::Accept, true, false, false),
            (Policy::Accept, false, true, false),
        ] {
            let chain = Chain { policy, has_own_rules };
            assert_eq!(chain.needs_repair(was_dropping), expected, "{chain:?}, {was_dropping}");
        }
    }

    #[test]
    fn the_policy_separates_only_foreign_links_with_an_address() {
        let host = host("eth0 192.0.2.5/24; wg0 10.8.0.2/24; unplugged eth1; own 10.244.0.0/24");
        assert_eq!(separated_links(&host), ["eth0", "wg0"]);
    }

    #[test]
    fn a_route_to_another_node_does_not_open_its_link() {
        let mut host = host("eth0 192.0.2.5/24; own 10.244.0.0/24");
        host.own_ranges.push(("10.244.1.0/24".parse().expect("a range"), "eth0".to_owned()));
        let expected = Exceptions { own: vec!["coracle0".to_owned()], ..Exceptions::default() };
        assert_eq!(Exceptions::of(&host, |_| false, true), expected);
    }
}
