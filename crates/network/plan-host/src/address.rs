//! Chooses the addresses of a node, and the IP families of a new cluster.
//!
//! A first choice is upstream's: an address on the link that leads to the control plane, or else on that of the main table's
//! default route. Later choices return to it whenever it is usable and its link leads to the control plane, because
//! other nodes know the node by it.
//! Source: `ChooseHostInterface` in `apimachinery/pkg/util/net`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_nft::Family;

use crate::{Address, Host, LinkKind, Route, is_global_unicast};

/// How many choices of one family are remembered.
const CHOICES_MAX: usize = 4;

/// An address that a node has had.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// The address.
    pub ip: IpAddr,
    /// The link that had it. Empty if that is unknown.
    pub link: String,
}

/// The earlier choices of a node. In each family, a later one stands in while those before it are unusable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History(pub Vec<Choice>);

/// Returns the node's address in each of `families`, and updates `history`. The result is `None` if the host has no address
/// of the first family; the second is optional. `target` is an address on the network that the nodes share.
pub fn choose(host: &Host, families: &[Family], target: Option<IpAddr>, history: &mut History) -> Option<Vec<IpAddr>> {
    let mut ips = Vec::new();
    for (index, family) in families.iter().enumerate() {
        match choose_one(host, *family, target, history) {
            Some(ip) => ips.push(ip),
            None if index == 0 => return None,
            None => {}
        }
    }
    Some(ips)
}

/// Returns the families of a new cluster for which the user has named none. Other machines must reach one that
/// `is_joinable`. Any other keeps IPv4, which most images expect, and needs IPv6 only to reach the outside.
#[must_use]
pub fn default_families(host: &Host, is_joinable: bool) -> &'static [Family] {
    let has = |family| choose(host, &[family], None, &mut History::default()).is_some();
    match (has(Family::Ip) || !has(Family::Ip6), is_joinable) {
        (true, _) => &[Family::Ip],
        (false, true) => &[Family::Ip6],
        (false, false) => &[Family::Ip, Family::Ip6],
    }
}

/// Returns the links that have IPv6 addresses of their own, and so need never send from that of another link. In a routed
/// fabric, which has the host's address on the loopback interface, there is none.
#[must_use]
pub fn links_with_ipv6(host: &Host) -> BTreeSet<&str> {
    let global = host.addresses.iter().filter(|it| it.net.addr().is_ipv6() && is_global_unicast(&it.net.addr()));
    let links: BTreeSet<&str> = global.map(|address| address.link.as_str()).collect();
    let is_fabric = links.iter().any(|name| host.link(name).is_some_and(|link| link.kind == LinkKind::Loopback));
    if is_fabric { BTreeSet::new() } else { links }
}

fn choose_one(host: &Host, family: Family, target: Option<IpAddr>, history: &mut History) -> Option<IpAddr> {
    let is_usable = |address: &&Address| {
        let ip = address.net.addr();
        let is_up = host.link(&address.link).is_some_and(|link| link.is_up);
        Family::of(ip) == family && is_global_unicast(&ip) && !address.is_tentative && is_up
    };
    let mut usable = Usable { host, addresses: host.addresses.iter().filter(is_usable).collect() };

    // While the routes still lead through a link without a carrier, no other address would reach the other nodes either.
    let has_carrier = |address: &Address| host.link(&address.link).is_some_and(|link| !link.lacks_carrier);
    if usable.by_route(family, target).is_some_and(has_carrier) {
        usable.addresses.retain(|address| has_carrier(address));
    }
    if let Some(target) = target {
        usable.leave_dead_ends(target);
    }

    let mut earlier: Vec<Choice> = history.0.extract_if(.., |choice| Family::of(choice.ip) == family).collect();

    let chosen = if let Some((index, address)) = usable.find_earlier(&earlier) {
        // A new address on the link of an earlier one only stands in for that.
        let is_same = earlier[index].ip == address.net.addr();
        earlier.truncate(index + usize::from(!is_same));
        earlier.push(Choice::of(address));
        Some(address)
    } else if let Some(address) = usable.by_route(family, target) {
        earlier.push(Choice::of(address));
        Some(address)
    } else {
        // Without a route, nothing says that other nodes reach it. So it is not remembered in place of a better one.
        let address = usable.on_any_lan();
        if earlier.is_empty() {
            earlier.extend(address.map(Choice::of));
        }
        address
    };

    if earlier.len() > CHOICES_MAX {
        earlier.remove(1);
    }
    history.0.extend(earlier);
    history.0.sort_by_key(|choice| Family::of(choice.ip));
    chosen.map(|address| address.net.addr())
}

impl Choice {
    fn of(address: &Address) -> Self {
        Self { ip: address.net.addr(), link: address.link.clone() }
    }
}

/// The addresses of one family that work.
struct Usable<'a> {
    host: &'a Host,
    addresses: Vec<&'a Address>,
}

impl<'a> Usable<'a> {
    /// Removes the addresses of the links from which the route to another machine's `target` has moved away.
    fn leave_dead_ends(&mut self, target: IpAddr) {
        let host = self.host;
        let (None, Some(route)) = (host.address(target), host.route_to(target)) else { return };
        let Some(routed) = self.of_route(route, Some(target)) else { return };

        // A link without a subnet may still be getting its routes.
        let has_subnet = |link: &str| {
            let mut own = host.addresses.iter().filter(|it| it.link == link && is_global_unicast(&it.net.addr()));
            own.any(|it| Family::of(it.net.addr()) == Family::of(target) && host.subnets_of(it).next().is_some())
        };
        let is_dead_end = |link: &str| has_subnet(link) && !host.also_leads_to(link, target, route);
        self.addresses.retain(|address| address.link == routed.link || !is_dead_end(&address.link));
    }

    /// Returns the first earlier choice that is usable or has a successor on its link: its position, and that address.
    fn find_earlier(&self, earlier: &[Choice]) -> Option<(usize, &'a Address)> {
        earlier.iter().enumerate().find_map(|(index, choice)| {
            let mut on_its_link = earlier.iter().enumerate().skip(index).filter(|(_, it)| it.link == choice.link);
            let known = on_its_link.find_map(|(index, it)| Some((index, self.find(it.ip)?)));
            known.or_else(|| Some((index, self.on_link(&choice.link, Some(choice.ip))?)))
        })
    }

    fn by_route(&self, family: Family, target: Option<IpAddr>) -> Option<&'a Address> {
        let to_target = target.and_then(|target| match self.host.address(target) {
            // The first control plane has its own address as the target.
            Some(own) => self.stable(target).or_else(|| self.on_link(&own.link, Some(target))),
            None => self.of_route(self.host.route_to(target)?, Some(target)),
        });
        to_target.or_else(|| self.host.default_routes(family).into_iter().find_map(|route| self.of_route(route, None)))
    }

    fn of_route(&self, route: &Route, target: Option<IpAddr>) -> Option<&'a Address> {
        let asked_for = route.source.and_then(|source| self.stable(source));
        let on_link = || self.on_link(&route.link, route.gateway.filter(is_global_unicast).or(target));

        // In a routed fabric the links have no addresses. Source: RFC 5549.
        let on_loopback = || {
            let link = self.host.links.iter().find(|link| link.kind == LinkKind::Loopback)?;
            self.on_link(&link.name, None)
        };
        asked_for.or_else(on_link).or_else(on_loopback)
    }

    fn on_any_lan(&self) -> Option<&'a Address> {
        let lans = self.host.links.iter().filter(|link| matches!(link.kind, LinkKind::Ethernet | LinkKind::Bridge));
        let mut addresses = lans.filter(|link| !link.is_internal).filter_map(|link| self.on_link(&link.name, None));
        addresses.find(|address| self.host.subnets_of(address).next().is_some())
    }

    /// Returns the best address of a link for a new choice: not deprecated, in the subnet of `near`, and the first.
    fn on_link(&self, link: &str, near: Option<IpAddr>) -> Option<&'a Address> {
        let rank = |address: &&Address| {
            let is_near = near.is_some_and(|near| self.host.subnets_of(address).any(|subnet| subnet.contains(&near)));
            // A single address beside one with a subnet is often a virtual IP.
            let is_single = address.net.prefix_len() == address.net.max_prefix_len();
            (address.is_deprecated, Reverse(is_near), is_single)
        };
        self.addresses.iter().copied().filter(|address| address.link == link && !address.is_temporary).min_by_key(rank)
    }

    fn find(&self, ip: IpAddr) -> Option<&'a Address> {
        self.addresses.iter().copied().find(|address| address.net.addr() == ip)
    }

    fn stable(&self, ip: IpAddr) -> Option<&'a Address> {
        self.find(ip).filter(|address| !address.is_temporary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::host;

    const LAN: &str = "eth0 192.0.2.5/24; default eth0 192.0.2.1";
    const NAT: &str = "nat0 10.0.2.15/24; default nat0 10.0.2.2";

    fn chosen(text: &str, family: Family, target: &str, history: &mut History) -> String {
        choose(&host(text), &[family], target.parse().ok(), history).map_or(String::new(), |ips| ips[0].to_string())
    }

    #[test]
    fn a_first_choice_follows_the_routes() {
        let tunnel = "wg0 10.2.0.2/32; route 0.0.0.0/0 wg0 table=7; rule 254 suppress; rule 7";
        for (text, target, expected) in [
            (format!("{tunnel}; {LAN}"), "", "192.0.2.5"),
            (format!("{tunnel}; {LAN}"), "192.0.2.9", "192.0.2.5"),
            (
                format!("{LAN}; wg0 100.64.0.2/32; route 100.64.0.1/32 wg0 table=52; rule 52"),
                "100.64.0.1",
                "100.64.0.2",
            ),
            (format!("{NAT}; eth0 192.0.2.5/24"), "192.0.2.9", "192.0.2.5"),
            (format!("{NAT}; eth0 192.0.2.5/24; eth0 192.0.2.6/24"), "192.0.2.6", "192.0.2.6"),
            (format!("eth0 198.51.100.5/24; {LAN}"), "", "192.0.2.5"),
            (format!("eth0 192.0.2.77/32; {LAN}"), "", "192.0.2.5"),
            ("lo 10.9.9.9/32; default eth0 169.254.0.1".to_owned(), "", "10.9.9.9"),
            ("docker0 172.17.0.1/16; wg0 10.2.0.2/24; eth1 198.51.100.5/24".to_owned(), "", "198.51.100.5"),
            ("docker0 172.17.0.1/16; lo 10.9.9.9/32; eth0 169.254.3.4/16".to_owned(), "", ""),
        ] {
            assert_eq!(chosen(&text, Family::Ip, target, &mut History::default()), expected, "{text}");
        }
    }

    #[test]
    fn the_second_family_takes_the_link_that_leads_to_the_control_plane() {
        let text = format!("{NAT}; nat0 fec0::15/64; default nat0 fe80::2; eth0 192.0.2.5/24; eth0 fd00::5/64");
        assert_eq!(chosen(&text, Family::Ip6, "192.0.2.9", &mut History::default()), "fd00::5");
    }

    #[test]
    fn a_node_returns_to_its_address() {
        let history = &mut History::default();
        for (text, expected) in [
            (LAN, "192.0.2.5"),
            (&format!("{NAT}; {LAN}"), "192.0.2.5"),
            (NAT, "10.0.2.15"),
            (&format!("{NAT}; eth0 192.0.2.6/24"), "192.0.2.6"),
            (&format!("{NAT}; eth0 192.0.2.7/24; eth0 192.0.2.6/24"), "192.0.2.6"),
            ("", ""),
            (&format!("{NAT}; eth0 192.0.2.6/24; br0 192.0.2.5/24"), "192.0.2.5"),
        ] {
            assert_eq!(chosen(text, Family::Ip, "", history), expected, "{text}");
        }
        assert_eq!(history.0, [Choice { ip: [192, 0, 2, 5].into(), link: "br0".to_owned() }]);
    }

    #[test]
    fn a_node_leaves_an_unplugged_link_only_if_the_routes_do() {
        for (target, text, expected) in [
            ("", format!("{NAT}; {LAN}; unplugged eth0"), "10.0.2.15"),
            ("", format!("{LAN}; {NAT}; unplugged eth0"), "192.0.2.5"),
            ("", "eth0 192.0.2.5/24; eth1 198.51.100.5/24; unplugged eth0".to_owned(), "192.0.2.5"),
            ("192.0.2.9", format!("{NAT}; {LAN}; unplugged eth0"), "192.0.2.5"),
        ] {
            let history = &mut History::default();
            assert_eq!(chosen(LAN, Family::Ip, target, history), "192.0.2.5");
            assert_eq!(chosen(&text, Family::Ip, target, history), expected, "{text}");
            assert_eq!(chosen(&format!("{NAT}; {LAN}"), Family::Ip, target, history), "192.0.2.5", "after {text}");
        }
    }

    #[test]
    fn a_worker_leaves_a_link_that_no_longer_leads_to_its_control_plane() {
        let new = "eth1 198.51.100.2/24; default eth1 198.51.100.1";
        for (target, text, expected) in [
            ("192.0.2.9", format!("eth0 192.0.2.5/24; {new}; route 192.0.2.9/32 eth1"), "198.51.100.2"),
            ("203.0.113.9", format!("eth0 192.0.2.5/24; {new}"), "198.51.100.2"),
            ("203.0.113.9", format!("{LAN}; wg0 10.2.0.2/32; route 203.0.113.0/24 wg0"), "10.2.0.2"),
            // The old link still leads there.
            ("192.0.2.9", format!("eth0 192.0.2.5/24; {new}"), "192.0.2.5"),
            ("192.0.2.9", format!("eth1 192.0.2.6/24; {LAN}"), "192.0.2.5"),
            ("203.0.113.9", format!("{new}; {LAN}"), "192.0.2.5"),
            ("203.0.113.9", format!("{LAN}; wg0 10.2.0.2/32; route 128.0.0.0/1 wg0"), "192.0.2.5"),
        ] {
            let history = &mut History::default();
            assert_eq!(chosen(LAN, Family::Ip, target, history), "192.0.2.5");
            assert_eq!(chosen(&text, Family::Ip, target, history), expected, "{text}");
            assert_eq!(chosen(&format!("{LAN}; {new}"), Family::Ip, target, history), "192.0.2.5", "after {text}");
        }
    }

    #[test]
    fn a_temporary_address_stays_only_with_a_node_that_has_it() {
        let text = "eth0 fd00::9/64 temporary; eth0 fd01::5/64 deprecated; eth0 fd00::5/64; default eth0 fe80::1";
        assert_eq!(chosen(text, Family::Ip6, "", &mut History::default()), "fd00::5");

        let upgraded = Choice { ip: "fd00::9".parse().expect("an address"), link: String::new() };
        assert_eq!(chosen(text, Family::Ip6, "", &mut History(vec![upgraded])), "fd00::9");
    }

    #[test]
    fn only_a_host_with_ipv6_and_no_ipv4_gets_other_families() {
        let ipv6 = "eth0 2001:db8::5/64; docker0 172.17.0.1/16";
        assert_eq!(default_families(&host(ipv6), true), [Family::Ip6]);
        assert_eq!(default_families(&host(ipv6), false), [Family::Ip, Family::Ip6]);
        for text in ["", "eth0 fe80::2/64", &format!("{ipv6}; {LAN}")] {
            assert_eq!(default_families(&host(text), true), [Family::Ip], "{text}");
        }
    }
}
