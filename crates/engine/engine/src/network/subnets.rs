//! The address ranges of networks: checks them, and has free ones chosen.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use coracle_host_net::DeviceRoute;
use coracle_plan_host::ranges::{Taken, is_engine_default_subnet};
use ipnet::{IpNet, Ipv6Net};
use serde::{Deserialize, Serialize};

use super::Network;
use crate::names::HostNames;
use crate::{Error, Result};

/// Routes at least as wide as this are catch-alls, as those of a VPN.
const CATCH_ALL_PREFIX_LEN: u8 = 12;
/// Loopback, link-local, multicast and the like.
const SPECIAL: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8"];
/// How many addresses of a subnet are tried for a container.
const CANDIDATES_MAX: usize = 4096;

/// The addresses of one family on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub struct Subnet {
    /// All addresses on the link.
    pub net: IpNet,
    /// The host's address; `None` for the first.
    pub gateway: Option<IpAddr>,
    /// The part from which containers without a fixed address get theirs; `None` for all of it.
    pub range: Option<IpNet>,
    /// Addresses that no container gets, by name.
    pub reserved: BTreeMap<String, IpAddr>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    net: String,
    gateway: Option<IpAddr>,
    range: Option<String>,
    reserved: BTreeMap<String, IpAddr>,
}

impl From<Subnet> for Stored {
    fn from(Subnet { net, gateway, range, reserved }: Subnet) -> Self {
        Self { net: net.to_string(), gateway, range: range.map(|range| range.to_string()), reserved }
    }
}

impl TryFrom<Stored> for Subnet {
    type Error = ipnet::AddrParseError;

    fn try_from(Stored { net, gateway, range, reserved }: Stored) -> std::result::Result<Self, Self::Error> {
        Ok(Self { net: net.parse()?, gateway, range: range.map(|range| range.parse()).transpose()?, reserved })
    }
}

impl Subnet {
    /// Returns a subnet without further settings.
    #[must_use]
    pub fn new(net: IpNet) -> Self {
        Self { net, gateway: None, range: None, reserved: BTreeMap::new() }
    }

    /// Returns the host's address.
    #[must_use]
    pub fn gateway_address(&self) -> IpAddr {
        let first = || self.net.hosts().find(|address| self.is_host(*address));
        self.gateway.or_else(first).unwrap_or(self.net.addr())
    }

    /// Returns whether a container may have the address.
    pub(super) fn allows(&self, address: IpAddr) -> bool {
        let is_reserved = self.reserved.values().any(|reserved| *reserved == address);
        self.is_host(address) && address != self.gateway_address() && !is_reserved
    }

    /// Returns the addresses for containers without a fixed one, in the order in which they are tried.
    pub(super) fn candidates(&self) -> impl Iterator<Item = IpAddr> {
        let range = self.range.unwrap_or(self.net);
        let all: ipnet::IpAddrRange = match range {
            IpNet::V4(net) => ipnet::Ipv4AddrRange::new(net.network(), net.broadcast()).into(),
            IpNet::V6(net) => ipnet::Ipv6AddrRange::new(net.network(), net.broadcast()).into(),
        };
        all.filter(|address| self.allows(*address)).take(CANDIDATES_MAX)
    }

    fn is_host(&self, address: IpAddr) -> bool {
        let is_broadcast = address.is_ipv4() && address == self.net.broadcast();
        self.net.contains(&address) && address != self.net.network() && !is_broadcast
    }
}

fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

pub(super) fn validate(subnets: &[Subnet], ipv6: bool) -> Result<()> {
    for subnet in subnets {
        let net = subnet.net;
        let is_special = SPECIAL.iter().filter_map(|text| text.parse().ok()).any(|special| overlap(net, special));
        let same_family = subnets.iter().filter(|other| other.net.addr().is_ipv4() == net.addr().is_ipv4());
        let problems = [
            (net != net.trunc(), format!("it should be {}", net.trunc())),
            (is_special, "it has loopback, link-local or multicast addresses".into()),
            (net.max_prefix_len() - net.prefix_len() < 2, "it is too small for a gateway and a container".into()),
            (same_family.count() > 1, "a network has one IPv4 and one IPv6 subnet at most".into()),
            (net.addr().is_ipv6() && !ipv6, "an IPv6 subnet needs --ipv6".into()),
            (subnet.gateway.is_some_and(|ip| !subnet.is_host(ip)), "the gateway is not one of its addresses".into()),
            (subnet.range.is_some_and(|range| !net.contains(&range)), "it does not contain the IP range".into()),
            (subnet.reserved.values().any(|ip| !net.contains(ip)), "it does not contain an auxiliary address".into()),
        ];
        if let Some((_, problem)) = problems.iter().find(|(is_present, _)| *is_present) {
            return Err(Error::Invalid(format!("invalid subnet {net}: {problem}")));
        }
    }
    Ok(())
}

/// Names the network or the route of the host that keeps `net` from being used.
pub(super) fn conflict(net: IpNet, networks: &[Network], routes: &[DeviceRoute]) -> Option<String> {
    let of_network = networks.iter().find_map(|network| {
        let subnet = network.config.subnets.iter().find(|subnet| overlap(subnet.net, net))?;
        Some(format!("{} of the network {}", subnet.net, network.config.name))
    });
    let route = routes.iter().find(|route| {
        net.contains(&route.net) || (route.net.prefix_len() > CATCH_ALL_PREFIX_LEN && route.net.contains(&net))
    });
    of_network.or_else(|| route.map(|route| format!("the host's route {} on {}", route.net, route.device)))
}

/// Checks the subnets of a new network against the others, and adds what it lacks. IPv4 comes first.
pub(super) fn complete(network: &mut Network, others: &[Network], routes: &[DeviceRoute], taken: &Taken) -> Result<()> {
    let subnets = &mut network.config.subnets;
    for net in subnets.iter().map(|subnet| subnet.net) {
        if let Some(other) = conflict(net, others, routes) {
            // Scripts look for the first words, which are Docker's.
            let text = format!("Pool overlaps with other one on this address space: {net} overlaps {other}");
            return Err(Error::Forbidden(text));
        }
    }
    if !subnets.iter().any(|subnet| subnet.net.addr().is_ipv4()) {
        let exhausted =
            || Error::Forbidden("all default subnets are in use: pass --subnet, or remove networks".to_owned());
        subnets.push(Subnet::new(taken.engine_subnet().ok_or_else(exhausted)?));
    }
    if network.config.ipv6 && !subnets.iter().any(|subnet| subnet.net.addr().is_ipv6()) {
        // A unique local prefix with random bits. Source: RFC 4193.
        let random = network.id.get(..14).and_then(|digits| u128::from_str_radix(digits, 16).ok()).unwrap_or(0);
        let address = Ipv6Addr::from_bits((0xfd << 120) | (random << 64));
        subnets.push(Subnet::new(Ipv6Net::new_assert(address, 64).into()));
    }
    subnets.sort_by_key(|subnet| subnet.net.addr().is_ipv6());
    for subnet in subnets {
        subnet.gateway = Some(subnet.gateway_address());
    }
    Ok(())
}

/// Returns the subnet of the default bridge, if that exists.
pub(super) fn of_default_bridge(names: &HostNames, routes: &[DeviceRoute]) -> Option<Subnet> {
    let devices = [names.bridge.clone(), super::lease::Pool::of_default(names).docker_style_bridge()];
    let own = routes.iter().find(|route| devices.contains(&route.device) && is_engine_default_subnet(route.net));
    own.map(|route| Subnet::new(route.net))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NetworkConfig;

    fn routes(routes: &[(&str, &str)]) -> Vec<DeviceRoute> {
        let route = |(net, device): &(&str, &str)| DeviceRoute { net: subnet(net).net, device: (*device).to_owned() };
        routes.iter().map(route).collect()
    }

    fn subnet(text: &str) -> Subnet {
        Subnet::new(text.parse().expect("a subnet"))
    }

    fn network(subnets: &[&str]) -> Network {
        let subnets = subnets.iter().map(|text| subnet(text)).collect();
        let config = NetworkConfig { name: "app".into(), subnets, ..NetworkConfig::default() };
        Network { id: "0123456789abcdef".into(), config, ..Network::default() }
    }

    #[test]
    fn the_default_bridge_keeps_its_subnet() {
        let names = HostNames::of(std::path::Path::new("/var/lib/coracle"));
        let routes = routes(&[("172.24.0.0/20", "br0"), ("172.26.0.0/20", "ceng0")]);
        assert_eq!(of_default_bridge(&names, &routes), Some(subnet("172.26.0.0/20")));
    }

    #[test]
    fn a_new_network_overlaps_no_other_and_no_route() {
        let others = [network(&["172.24.0.0/22", "fd00::/64"])];
        let routes = routes(&[("192.168.1.0/24", "eth0")]);
        let mut taken = Taken::default();
        taken.reserve([others[0].config.subnets[0].net]);
        for text in ["172.24.1.0/24", "172.16.0.0/12", "fd00::/48", "192.168.0.0/16", "192.168.1.128/25"] {
            assert_eq!(complete(&mut network(&[text]), &others, &routes, &taken).expect_err(text).status(), 403);
        }
        let mut chosen = network(&[]);
        chosen.config.ipv6 = true;
        complete(&mut chosen, &others, &routes, &taken).expect("free subnets");
        let gateways: Vec<_> = chosen.config.subnets.iter().map(|it| it.gateway_address().to_string()).collect();
        assert_eq!(gateways, ["172.24.4.1", "fd01:2345:6789:abcd::1"]);
        let stored = coracle_json::to_vec(&chosen).expect("JSON");
        assert_eq!(coracle_json::from_slice::<Network>(&stored).expect("a network").config, chosen.config);
    }

    #[test]
    fn unusable_subnets_are_refused() {
        for text in ["10.0.0.1/24", "10.0.0.0/31", "127.1.0.0/16", "0.0.0.0/0", "fd00::/64"] {
            assert!(validate(&[subnet(text)], false).is_err(), "{text}");
        }
        assert!(validate(&[subnet("10.0.0.0/30"), subnet("fd00::/64")], true).is_ok());
        assert!(validate(&[Subnet { gateway: Some([10, 1, 0, 1].into()), ..subnet("10.0.0.0/24") }], false).is_err());
    }

    #[test]
    fn addresses_come_from_the_range() {
        let range = Some(subnet("10.0.0.252/30").net);
        let subnet = Subnet { range, gateway: Some([10, 0, 0, 253].into()), ..subnet("10.0.0.0/24") };
        assert_eq!(subnet.candidates().map(|ip| ip.to_string()).collect::<Vec<_>>(), ["10.0.0.252", "10.0.0.254"]);
    }
}
