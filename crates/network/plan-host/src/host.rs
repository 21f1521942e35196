//! The snapshot of a host's network, and the kernel's choice of a route in it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use coracle_nft::Family;
use ipnet::IpNet;

/// Source: `RT_TABLE_MAIN`.
pub const MAIN_TABLE: u32 = 254;
/// VPNs override the default route with two routes of /1, or with `2000::/3`.
const OUTSIDE_PREFIX_LEN_MAX: u8 = 3;

/// A host's network, without the links, addresses and routes that Coracle has added. Lists have the kernel's order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// The interfaces.
    pub links: Vec<Link>,
    /// Their addresses.
    pub addresses: Vec<Address>,
    /// The routes of all tables. A route with several next hops is listed once for each.
    pub routes: Vec<Route>,
    /// The routing rules. A family without any has only the main table.
    pub rules: Vec<Rule>,
    /// The servers of the host's resolver.
    pub name_servers: Vec<IpAddr>,
    /// The entries of ARP and NDP that have a MAC address.
    pub neighbors: Vec<Neighbor>,
    /// The networks that Coracle has routed, each with its link. New ranges avoid them, and nothing else depends on them.
    pub own_ranges: Vec<(IpNet, String)>,
}

/// An interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    /// Such as `eth0`.
    pub name: String,
    /// What it connects.
    pub kind: LinkKind,
    /// In bytes.
    pub mtu: u32,
    /// Whether it is set up.
    pub is_up: bool,
    /// Whether nothing is connected to it, as when its cable is unplugged.
    pub lacks_carrier: bool,
    /// Whether it is a bridge for the containers or virtual machines of another program, which other hosts do not reach.
    pub is_internal: bool,
}

/// What a link connects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LinkKind {
    /// The machines of a LAN.
    #[default]
    Ethernet,
    /// The same, through several ports.
    Bridge,
    /// The host with itself.
    Loopback,
    /// The host with one peer, as the device of a VPN does.
    PointToPoint,
}

/// An address of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The address, with the prefix length of its subnet.
    pub net: IpNet,
    /// The name of its link.
    pub link: String,
    /// Whether it is one of IPv6's privacy extensions, which ends within days.
    pub is_temporary: bool,
    /// Whether its preferred lifetime is over. It still works.
    pub is_deprecated: bool,
    /// Whether duplicate address detection has not passed it, so that it does not work yet.
    pub is_tentative: bool,
}

/// An entry of ARP or NDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Neighbor {
    /// The address that the host has sent to.
    pub ip: IpAddr,
    /// Whether the kernel has made it without asking any machine, as it does for the host's own IPv6 addresses.
    pub is_noarp: bool,
}

/// A route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The destination.
    pub net: IpNet,
    /// The number of its table.
    pub table: u32,
    /// What happens to a packet.
    pub action: Action,
    /// The name of the output link. Empty if it has none.
    pub link: String,
    /// The next hop; `None` if the destination is on the link.
    pub gateway: Option<IpAddr>,
    /// The source address that it asks for.
    pub source: Option<IpAddr>,
    /// Of two routes to the same destination, the kernel uses the one with the lower metric.
    pub metric: u32,
    /// An MTU of its own.
    pub mtu: Option<u32>,
}

/// What a route does with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Sends it on a link.
    Send,
    /// Drops or rejects it.
    Reject,
    /// Leaves it to the next rule.
    Throw,
}

/// A routing rule. Source: ip-rule(8).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The destinations that it selects: a /0 for all of its family.
    pub to: IpNet,
    /// Whether it selects by something that the host's ordinary packets lack, such as a mark or an input link.
    pub is_selective: bool,
    /// Whether it applies to the packets that it does not select.
    pub is_inverted: bool,
    /// The table to look into; `None` rejects the packet.
    pub table: Option<u32>,
    /// A route with this prefix length or less is passed over.
    pub suppressed_prefix_len: Option<u8>,
}

impl Address {
    /// Returns an address without flags.
    #[must_use]
    pub fn new(net: IpNet, link: &str) -> Self {
        Self { net, link: link.to_owned(), is_temporary: false, is_deprecated: false, is_tentative: false }
    }
}

impl Route {
    /// Returns a route of the main table to a network on the link.
    #[must_use]
    pub fn new(net: IpNet, link: &str) -> Self {
        let link = link.to_owned();
        Self { net, table: MAIN_TABLE, action: Action::Send, link, gateway: None, source: None, metric: 0, mtu: None }
    }
}

impl Rule {
    /// Returns a rule that looks up all packets for `to` in a table.
    #[must_use]
    pub fn new(to: IpNet, table: u32) -> Self {
        Self { to, is_selective: false, is_inverted: false, table: Some(table), suppressed_prefix_len: None }
    }
}

impl Host {
    /// Returns the link of this name.
    #[must_use]
    pub fn link(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    /// Returns the entry of an address of the host.
    #[must_use]
    pub fn address(&self, ip: IpAddr) -> Option<&Address> {
        self.addresses.iter().find(|address| address.net.addr() == ip)
    }

    /// Returns the bridges and tunnels of all of the host's clusters and engines.
    #[must_use]
    pub fn own_links(&self) -> BTreeSet<&str> {
        // The routes to other nodes may use a link of the host.
        let routed = self.own_ranges.iter().map(|(_, link)| link.as_str());
        routed.filter(|link| !link.is_empty() && self.link(link).is_none()).collect()
    }

    /// Returns whether `link` has a route to `target` that is as specific as `best`, so that only a metric or a rule has
    /// decided between the two.
    pub(crate) fn also_leads_to(&self, link: &str, target: IpAddr, best: &Route) -> bool {
        let is_specific = |route: &Route| route.net.prefix_len().max(OUTSIDE_PREFIX_LEN_MAX) >= best.net.prefix_len();
        let leads_there = |route: &Route| route.action == Action::Send && route.net.contains(&target);
        self.routes.iter().any(|route| route.link == link && leads_there(route) && is_specific(route))
    }

    /// Returns the route that the host's own packets to `target` take.
    pub(crate) fn route_to(&self, target: IpAddr) -> Option<&Route> {
        self.look_up(target, u8::MAX)
    }

    /// Returns the route to the outside, which may be that of a VPN.
    pub(crate) fn route_to_outside(&self, family: Family) -> Option<&Route> {
        let anywhere: IpAddr = match family {
            Family::Ip => Ipv4Addr::new(1, 0, 0, 0).into(),
            Family::Ip6 => Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0).into(),
        };
        self.look_up(anywhere, OUTSIDE_PREFIX_LEN_MAX)
    }

    /// Returns the default routes of the main table, the best first.
    pub(crate) fn default_routes(&self, family: Family) -> Vec<&Route> {
        let is_default = |route: &&Route| route.net.prefix_len() == 0 && Family::of(route.net.addr()) == family;
        let mut routes: Vec<&Route> = self.main_routes().filter(is_default).collect();
        routes.sort_by_key(|route| route.metric);
        routes
    }

    /// Returns the networks whose machines are neighbors on the link of `address`: its subnet, and the on-link routes
    /// around it. DHCPv6 gives a host only the latter.
    pub fn subnets_of<'a>(&'a self, address: &'a Address) -> impl Iterator<Item = IpNet> + 'a {
        let is_on_link = |route: &&Route| route.link == address.link && route.gateway.is_none();
        let routed = self.main_routes().filter(is_on_link).map(|route| route.net);

        let is_subnet = |net: &IpNet| {
            let has_neighbors = (OUTSIDE_PREFIX_LEN_MAX + 1..net.max_prefix_len()).contains(&net.prefix_len());
            has_neighbors && net.contains(&address.net.addr())
        };
        std::iter::once(address.net.trunc()).chain(routed).filter(is_subnet)
    }

    fn main_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.iter().filter(|route| route.table == MAIN_TABLE && route.action == Action::Send)
    }

    fn look_up(&self, target: IpAddr, prefix_len_max: u8) -> Option<&Route> {
        let only_main = Rule::new(IpNet::new_assert(target, 0), MAIN_TABLE);
        let mut rules: Vec<&Rule> = self.rules.iter().filter(|it| it.to.addr().is_ipv4() == target.is_ipv4()).collect();
        if rules.is_empty() {
            rules.push(&only_main);
        }

        for rule in rules {
            let is_selected = !rule.is_selective && rule.to.contains(&target);
            if is_selected == rule.is_inverted {
                continue;
            }

            let table = rule.table?;
            let matches = |route: &&Route| {
                route.table == table && route.net.prefix_len() <= prefix_len_max && route.net.contains(&target)
            };
            let best = self.routes.iter().filter(matches).min_by_key(|it| (Reverse(it.net.prefix_len()), it.metric));
            let Some(route) = best else { continue };

            let is_suppressed = rule.suppressed_prefix_len.is_some_and(|len| route.net.prefix_len() <= len);
            match route.action {
                Action::Reject => return None,
                Action::Send if !is_suppressed => return Some(route),
                Action::Send | Action::Throw => {}
            }
        }
        None
    }
}

/// As Go's `IP.IsGlobalUnicast`, which includes private ranges.
#[must_use]
pub fn is_global_unicast(ip: &IpAddr) -> bool {
    let is_link_scoped = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_scoped || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())
}
