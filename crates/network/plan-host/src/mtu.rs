//! Computes the MTU of pods, containers and tunnels from the host's own links.

use std::net::IpAddr;

use coracle_nft::Family;

use crate::{Host, LinkKind};

/// Ethernet's MTU, which a host without a way to the outside is taken to have.
pub const DEFAULT: u32 = 1500;
/// The kernel takes IPv6 off a link with a smaller MTU. Source: RFC 8200, section 5.
pub const IPV6_MIN: u32 = 1280;

/// An address from which a node sends the traffic of its pods to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Underlay {
    /// The node's address.
    pub address: IpAddr,
    /// The bytes that the tunnel adds to a packet.
    pub overhead: u32,
}

/// What the MTU depends on, besides the host.
#[derive(Debug, Clone, Copy, Default)]
pub struct Request<'a> {
    /// Empty on a node without peers.
    pub underlay: &'a [Underlay],
    /// Whether pods have IPv6 addresses.
    pub has_ipv6: bool,
    /// The user's choice.
    pub fixed: Option<u32>,
}

/// The result of [`plan`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mtu {
    /// Of pods and of their bridge.
    pub pods: u32,
    /// Of the tunnel devices. It is never less than that of pods.
    pub tunnels: u32,
    /// Whether the IPv6 underlay is too small for a pod's IPv6 packets, so that the tunnel must send fragments.
    pub is_ipv6_underlay_too_small: bool,
}

impl Default for Mtu {
    fn default() -> Self {
        Self { pods: DEFAULT, tunnels: DEFAULT, is_ipv6_underlay_too_small: false }
    }
}

/// Returns the largest MTU that fits both the way to the outside and, with its overhead, each underlay. Returns `None` while
/// the host lacks the links to tell; the last result then stays in force.
#[must_use]
pub fn plan(host: &Host, request: &Request<'_>) -> Option<Mtu> {
    let outside = outside_mtu(host);
    let room = |underlay: &Underlay| Some(link_mtu(host, underlay.address)?.saturating_sub(underlay.overhead));
    let between_nodes = request.underlay.iter().filter_map(room).min();

    let (pods, tunnels) = match (request.fixed, between_nodes) {
        (Some(fixed), _) => (fixed, fixed),
        (None, Some(room)) => (room.min(outside.unwrap_or(DEFAULT)), room),
        (None, None) if request.underlay.is_empty() => (outside?, outside?),
        (None, None) => return None,
    };

    let floor = if request.has_ipv6 { IPV6_MIN } else { 0 };
    let mut over_ipv6 = request.underlay.iter().filter(|underlay| underlay.address.is_ipv6()).filter_map(room);
    let is_ipv6_underlay_too_small = over_ipv6.any(|room| room < floor);
    Some(Mtu { pods: pods.max(floor), tunnels: tunnels.max(floor), is_ipv6_underlay_too_small })
}

fn outside_mtu(host: &Host) -> Option<u32> {
    let route = host.route_to_outside(Family::Ip).or_else(|| host.route_to_outside(Family::Ip6))?;
    let mtu = host.link(&route.link)?.mtu;
    Some(route.mtu.map_or(mtu, |own| own.min(mtu)))
}

/// Returns the MTU of the packets that are sent from `ip`.
fn link_mtu(host: &Host, ip: IpAddr) -> Option<u32> {
    let like_outside = || outside_mtu(host).unwrap_or(DEFAULT);
    let Some(address) = host.address(ip) else {
        // The bridge of `up --nodes` has the MTU of a node without peers.
        return host.own_ranges.iter().any(|(range, _)| range.contains(&ip)).then(like_outside);
    };

    let link = host.link(&address.link)?;
    if link.kind == LinkKind::Loopback {
        return Some(like_outside());
    }
    let routes = host.default_routes(Family::of(ip)).into_iter().filter(|route| route.link == link.name);
    routes.filter_map(|route| route.mtu).chain([link.mtu]).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::host;

    #[test]
    fn the_mtu_fits_the_outside_and_the_tunnel() {
        let lan = "eth0 192.0.2.5/24; eth0 fd00::5/64; default eth0 192.0.2.1";
        for (text, addresses, has_ipv6, expected) in [
            (format!("{lan}; mtu eth0 9000"), "", false, Some((9000, 9000, false))),
            (format!("{lan} mtu=1400"), "192.0.2.5", false, Some((1350, 1350, false))),
            (lan.to_owned(), "192.0.2.5 fd00::5", true, Some((1430, 1430, false))),
            (format!("{lan}; eth1 10.0.0.5/24; mtu eth1 9000"), "10.0.0.5", false, Some((1500, 8950, false))),
            (format!("{lan}; mtu wg0 1420; route 0.0.0.0/0 wg0 table=7; rule 7"), "", false, Some((1420, 1420, false))),
            (format!("{lan}; mtu eth0 1280"), "192.0.2.5", false, Some((1230, 1230, false))),
            (format!("{lan}; mtu eth0 1280"), "192.0.2.5 fd00::5", true, Some((1280, 1280, true))),
            (format!("{lan}; lo 10.9.9.9/32"), "10.9.9.9", false, Some((1450, 1450, false))),
            (format!("{lan}; own 10.243.0.0/24"), "10.243.0.1", false, Some((1450, 1450, false))),
            (lan.to_owned(), "198.51.100.5", false, None),
            (String::new(), "", false, None),
        ] {
            let ips = addresses.split_whitespace().map(|ip| ip.parse::<IpAddr>().expect("an address"));
            let vxlan = |address: IpAddr| Underlay { address, overhead: if address.is_ipv4() { 50 } else { 70 } };
            let underlay: Vec<Underlay> = ips.map(vxlan).collect();
            let mtu = plan(&host(&text), &Request { underlay: &underlay, has_ipv6, fixed: None });
            assert_eq!(mtu.map(|it| (it.pods, it.tunnels, it.is_ipv6_underlay_too_small)), expected, "{text}");
        }
    }

    #[test]
    fn a_setting_overrides_the_host() {
        let mtu = plan(&host("default eth0 192.0.2.1"), &Request { fixed: Some(1300), ..Request::default() });
        assert_eq!(mtu.map(|mtu| (mtu.pods, mtu.tunnels)), Some((1300, 1300)));
    }
}
