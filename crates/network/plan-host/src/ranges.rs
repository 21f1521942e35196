//! Chooses the default ranges of clusters and of the engine, and finds what a range would take from the host.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use coracle_nft::Family;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::{Action, Host, LinkKind, MAIN_TABLE};

/// How many ranges of one block are tried, and so how many clusters can share a host.
const CANDIDATES_MAX: u8 = 100;
/// The same for clusters with added nodes.
const LOCAL_NODE_CANDIDATES_MAX: u8 = 40;
/// A route of the main table that is at least as wide as this is a catch-all, as a VPN's `10.0.0.0/8`. Its network is
/// mostly empty, and it yields to a narrower route.
const CATCH_ALL_PREFIX_LENS: (u8, u8) = (12, 32);
/// A route that is wider than this stands for the outside, in any table.
const NETWORK_PREFIX_LEN_MIN: u8 = 7;
/// The engine's subnets come from the first block that has room. No default range of a cluster is in any of them.
const ENGINE_BLOCKS: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::new(172, 24, 0, 0), 13),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 128, 0), 17),
    Ipv4Net::new_assert(Ipv4Addr::new(10, 72, 0, 0), 13),
];
const ENGINE_DEFAULT_PREFIX_LEN: u8 = 20;
/// Engines start their search for the default subnet at one of the first few, far from what Compose files tend to name.
const ENGINE_DEFAULT_STARTS: usize = 16;
/// A bridge has at most 1023 ports.
const ENGINE_PREFIX_LEN: u8 = 22;

/// The networks that a new range must leave alone.
#[derive(Debug, Clone, Default)]
pub struct Taken {
    needs: Vec<Need>,
    /// The ranges of clusters and of the engine.
    reserved: Vec<IpNet>,
}

/// Something that the host reaches. It is displayed as in "the host's name server 10.96.0.10".
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    what: &'static str,
    net: IpNet,
    /// Whether a range inside of `net` hides a part of it.
    is_dense: bool,
}

impl fmt::Display for Need {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.net.prefix_len() == self.net.max_prefix_len() {
            true => write!(formatter, "the host's {} {}", self.what, self.net.addr()),
            false => write!(formatter, "the host's {} {}", self.what, self.net),
        }
    }
}

impl Taken {
    /// Returns what `host` needs, and the ranges that Coracle has routed there.
    #[must_use]
    pub fn of(host: &Host) -> Self {
        let mut taken = Self::default();
        taken.add(host);
        taken
    }

    /// Adds another network that must stay reachable: for an ordinary user, that of the real host.
    pub fn add(&mut self, host: &Host) {
        let single = |what, ip: IpAddr| Need { what, net: ip.into(), is_dense: true };
        self.needs.extend(host.name_servers.iter().map(|ip| single("name server", *ip)));
        self.needs.extend(host.routes.iter().filter_map(|route| Some(single("gateway", route.gateway?))));
        self.needs.extend(host.addresses.iter().map(|address| single("address", address.net.addr())));
        self.needs.extend(host.neighbors.iter().filter(|it| !it.is_noarp).map(|it| single("neighbor", it.ip)));

        for address in &host.addresses {
            if host.link(&address.link).is_some_and(|link| link.kind != LinkKind::PointToPoint) {
                self.needs.extend(host.subnets_of(address).map(|net| Need { what: "subnet", net, is_dense: true }));
            }
        }

        for route in host.routes.iter().filter(|route| route.net.prefix_len() >= NETWORK_PREFIX_LEN_MIN) {
            let catch_all = if route.net.addr().is_ipv4() { CATCH_ALL_PREFIX_LENS.0 } else { CATCH_ALL_PREFIX_LENS.1 };
            // A rule may put another table before the main one, and then even a narrower route of ours loses.
            let is_dense = route.table != MAIN_TABLE || route.net.prefix_len() > catch_all;
            if route.action == Action::Send {
                self.needs.push(Need { what: "route to", net: route.net, is_dense });
            }
        }

        self.reserve(host.own_ranges.iter().map(|(net, _)| *net));
    }

    /// Adds ranges that Coracle has given out, even if they are not routed now.
    pub fn reserve(&mut self, ranges: impl IntoIterator<Item = IpNet>) {
        self.reserved.extend(ranges);
    }

    /// Returns something that the host would no longer reach if Coracle routed `range`.
    #[must_use]
    pub fn conflict(&self, range: IpNet) -> Option<&Need> {
        self.needs.iter().find(|need| range.contains(&need.net) || (need.is_dense && need.net.contains(&range)))
    }

    /// Returns the range of the pods of a new cluster's first node. If the cluster `is_joinable`, the /16 or /48 around it
    /// is free for further nodes.
    #[must_use]
    pub fn pod_range(&self, family: Family, is_joinable: bool) -> Option<IpNet> {
        let candidates: Vec<(IpNet, u8)> = match family {
            Family::Ip => {
                let blocks = (244..=252).map(|second| (10, second)).chain([(172, 20), (172, 21)]);
                let of_block = |(a, b)| (0..CANDIDATES_MAX).map(move |c| (ipv4(a, b, c, 24), 16));
                blocks.flat_map(of_block).collect()
            }
            Family::Ip6 => ipv6_candidates(0x244, 64).map(|net| (net, 48)).collect(),
        };

        // Clusters on one host share the wider range, and exclude each other's parts of it.
        let has_room = |net: IpNet, len| self.conflict(IpNet::new_assert(net.addr(), len).trunc()).is_none();
        let is_usable = |(net, len): &(IpNet, u8)| self.is_free(net) && (!is_joinable || has_room(*net, *len));
        candidates.into_iter().find(is_usable).map(|(net, _)| net)
    }

    /// Returns the range of the Services of a new cluster.
    #[must_use]
    pub fn service_range(&self, family: Family) -> Option<IpNet> {
        match family {
            Family::Ip => {
                let usual = (0..CANDIDATES_MAX).map(|index| ipv4(10, 96 + index, 0, 16));
                usual.chain([22, 23].map(|second| ipv4(172, second, 0, 16))).find(|net| self.is_free(net))
            }
            Family::Ip6 => ipv6_candidates(0x96, 112).find(|net| self.is_free(net)),
        }
    }

    /// Returns the network of the nodes of `up --nodes`, and the range of their pods.
    #[must_use]
    pub fn local_node_ranges(&self) -> Option<[IpNet; 2]> {
        let usual =
            (0..LOCAL_NODE_CANDIDATES_MAX).map(|index| [ipv4(10, 243, index, 24), ipv4(10, 200 + index, 0, 16)]);
        // Docker numbers its networks upwards from 172.17.0.0/16, and never takes 172.16.0.0/16.
        let others = [(172, 18, 243), (192, 168, 127)]
            .into_iter()
            .flat_map(|(a, b, c)| [19, 16].map(|second| [ipv4(a, b, c, 24), ipv4(172, second, 0, 16)]));
        usual.chain(others).find(|pair| pair.iter().all(|net| self.is_free(net)))
    }

    /// Returns the subnet of an engine's default network. `hash` spreads the engines of a host.
    #[must_use]
    pub fn engine_default_subnet(&self, hash: u32) -> Option<IpNet> {
        let mut candidates = engine_subnets(ENGINE_BLOCKS[0], ENGINE_DEFAULT_PREFIX_LEN);
        candidates.rotate_left(hash as usize % ENGINE_DEFAULT_STARTS);
        candidates
            .extend(ENGINE_BLOCKS[1..].iter().flat_map(|block| engine_subnets(*block, ENGINE_DEFAULT_PREFIX_LEN)));
        candidates.into_iter().find(|net| self.is_free(net))
    }

    /// Returns the subnet of another network of the engine.
    #[must_use]
    pub fn engine_subnet(&self) -> Option<IpNet> {
        let mut candidates = ENGINE_BLOCKS.into_iter().flat_map(|block| engine_subnets(block, ENGINE_PREFIX_LEN));
        candidates.find(|net| self.is_free(net))
    }

    fn is_free(&self, range: &IpNet) -> bool {
        let overlaps = |other: &IpNet| other.contains(range) || range.contains(other);
        !self.reserved.iter().any(overlaps) && self.conflict(*range).is_none()
    }
}

/// Returns whether [`Taken::engine_default_subnet`] can have chosen `net`.
#[must_use]
pub fn is_engine_default_subnet(net: IpNet) -> bool {
    net.prefix_len() == ENGINE_DEFAULT_PREFIX_LEN && ENGINE_BLOCKS.iter().any(|it| IpNet::V4(*it).contains(&net))
}

fn ipv4(a: u8, b: u8, c: u8, prefix_len: u8) -> IpNet {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, 0), prefix_len).into()
}

/// Each is in a /48 of its own.
fn ipv6_candidates(third: u16, prefix_len: u8) -> impl Iterator<Item = IpNet> {
    let net =
        move |first, index| Ipv6Net::new_assert(Ipv6Addr::new(first, 0x10, third + index, 0, 0, 0, 0, 0), prefix_len);
    let of_block = move |first| (0..u16::from(CANDIDATES_MAX)).map(move |index| net(first, index).into());
    [0xfd00, 0xfdc0].into_iter().flat_map(of_block)
}

fn engine_subnets(block: Ipv4Net, prefix_len: u8) -> Vec<IpNet> {
    block.subnets(prefix_len).into_iter().flatten().map(IpNet::V4).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::host;

    fn text(net: Option<IpNet>) -> String {
        net.map_or("none".to_owned(), |net| net.to_string())
    }

    #[test]
    fn a_cluster_takes_the_first_ranges_that_the_host_does_not_need() {
        for (description, expected) in [
            ("", "10.244.0.0/24 10.244.0.0/24 10.96.0.0/16"),
            ("wg0 10.8.0.2/8; route 10.0.0.0/8 eth0", "10.244.0.0/24 10.244.0.0/24 10.96.0.0/16"),
            ("own 10.244.0.0/22; own 10.96.0.0/16", "10.244.4.0/24 10.244.4.0/24 10.97.0.0/16"),
            ("eth0 10.244.0.130/25; dns 10.96.0.10", "10.244.1.0/24 10.245.0.0/24 10.97.0.0/16"),
            ("eth0 10.244.7.50/16", "10.245.0.0/24 10.245.0.0/24 10.96.0.0/16"),
            ("eth0 192.0.2.5/32; default eth0 10.96.0.1", "10.244.0.0/24 10.244.0.0/24 10.97.0.0/16"),
            ("eth0 10.1.2.3/8", "172.20.0.0/24 172.20.0.0/24 172.22.0.0/16"),
            ("route 10.0.0.0/8 wg0 table=52; eth0 172.16.0.2/12", "none none none"),
        ] {
            let taken = Taken::of(&host(description));
            let pods = [false, true].map(|is_joinable| text(taken.pod_range(Family::Ip, is_joinable)));
            assert_eq!(
                format!("{} {}", pods.join(" "), text(taken.service_range(Family::Ip))),
                expected,
                "{description}"
            );
        }
    }

    #[test]
    fn added_nodes_skip_networks_in_use() {
        let first = |description| Taken::of(&host(description)).local_node_ranges().map(|pair| format!("{pair:?}"));
        assert_eq!(first("route 10.0.0.0/8 wg0").as_deref(), Some("[10.243.0.0/24, 10.200.0.0/16]"));
        assert_eq!(first("dns 10.201.7.1; own 10.243.0.0/24").as_deref(), Some("[10.243.2.0/24, 10.202.0.0/16]"));
        assert_eq!(first("eth0 10.1.2.3/8").as_deref(), Some("[172.18.243.0/24, 172.19.0.0/16]"));

        let with_docker = "eth0 10.1.2.3/8; docker0 172.17.0.1/16; br0 172.18.0.1/16; br1 172.19.0.1/16";
        assert_eq!(first(with_docker).as_deref(), Some("[192.168.127.0/24, 172.16.0.0/16]"));
        assert_eq!(first("own 10.192.0.0/10; eth0 172.16.0.2/12"), None);
    }

    #[test]
    fn the_engine_takes_a_free_subnet() {
        for (description, expected) in [
            ("route 172.16.0.0/12 wg0", "172.24.0.0/20"),
            ("route 172.24.0.0/16 br0; dns 172.25.1.1", "172.25.16.0/20"),
            ("own 172.24.4.0/22", "172.24.16.0/20"),
            ("eth0 172.16.0.2/12", "192.168.128.0/20"),
            ("eth0 172.16.0.3/12; eth0 192.168.0.3/16", "10.72.0.0/20"),
            ("eth0 172.16.0.3/12; eth0 192.168.0.3/16; dns 10.72.0.53", "10.72.16.0/20"),
        ] {
            assert_eq!(text(Taken::of(&host(description)).engine_default_subnet(0)), expected, "{description}");
        }
    }

    #[test]
    fn a_conflict_names_what_is_in_the_range() {
        let taken = Taken::of(&host("eth0 10.1.0.5/16; dns 10.96.0.10"));
        let conflict = |range: &str| taken.conflict(range.parse().expect("a range")).map(ToString::to_string);
        assert_eq!(conflict("10.96.0.0/12").as_deref(), Some("the host's name server 10.96.0.10"));
        assert_eq!(conflict("10.1.7.0/24").as_deref(), Some("the host's subnet 10.1.0.0/16"));
        assert_eq!(conflict("10.2.0.0/24"), None);
    }
}
