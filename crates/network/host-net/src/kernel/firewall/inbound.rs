//! Decides whether the firewalls of other programs let new TCP connections from other machines reach a port.
//!
//! A connection from the host itself cannot show this, because firewalls accept the loopback interface. So each rule is
//! evaluated for the first packet of a connection, and [`walk`] follows that packet through the chains.

mod iptables;
mod nft;
mod walk;

use std::net::IpAddr;

use ipnet::IpNet;

use super::classify::classify;
use super::legacy;
use crate::error::Context as _;
use crate::netlink::nftables::{Family, RuleInfo};
use crate::netlink::{Nftables, Route};
use crate::{PortAccess, PortFinding, Result};

const PREROUTING_HOOK: u32 = 0;
const INPUT_HOOK: u32 = 1;
const LOOPBACK_INDEX: u32 = 1;
/// Begins the comments of Coracle's own rules, which admit its interfaces and the other nodes, and no client.
const OWN_COMMENT: &str = "coracle: ";

/// The SYN of a client whose address is not known.
#[derive(Clone, Copy)]
struct Packet<'a> {
    is_ipv4: bool,
    /// `None` stands for any address of the host.
    destination: Option<IpAddr>,
    port: u16,
    interface: &'a str,
    interface_index: u32,
    /// The client is in none of these.
    pod_cidrs: &'a [IpNet],
}

impl Packet<'_> {
    fn on_eth0(port: u16) -> Self {
        Self { is_ipv4: true, destination: None, port, interface: "eth0", interface_index: 2, pod_cidrs: &[] }
    }

    fn cannot_come_from(&self, source: IpNet) -> bool {
        source.addr().is_loopback() || self.pod_cidrs.iter().any(|cidr| cidr.contains(&source))
    }
}

/// Returns the ports that are open neither on the interface of `address` nor on that of a default route.
pub(crate) async fn port_findings(
    connection: &Nftables,
    route: &Route,
    address: IpAddr,
    ports: &[u16],
    pod_cidrs: &[IpNet],
) -> Result<Vec<PortFinding>> {
    let interfaces = uplinks(route, address).await?;
    let mut packets = Vec::new();
    for &port in ports {
        for (index, interface) in &interfaces {
            packets.push(Packet {
                is_ipv4: address.is_ipv4(),
                destination: None,
                port,
                interface,
                interface_index: *index,
                pod_cidrs,
            });
        }
    }

    // A packet must pass every firewall, and one interface is enough.
    let firewalls = evaluate(connection, address, &packets).await?;
    let strictest = |index: usize| firewalls.iter().map(|(name, results)| (results[index], name)).max();
    let finding = |&port: &u16| {
        let of_port = (0..packets.len()).filter(|index| packets[*index].port == port);
        let (access, firewall) = of_port.filter_map(strictest).min()?;
        (access != PortAccess::Open).then(|| PortFinding { port, access, firewall: firewall.clone() })
    };
    Ok(ports.iter().filter_map(finding).collect())
}

/// Returns what the rules in an output of `iptables -S` do with a connection to `port` on `eth0`.
pub fn listing_access(listing: &str, port: u16) -> PortAccess {
    iptables::access(listing, &Packet::on_eth0(port))
}

/// Returns the same for one rule of nftables, as the kernel encodes it, in a chain whose policy is to drop.
pub fn rule_access(expressions: &[u8], port: u16) -> PortAccess {
    let rule = RuleInfo { chain: "input".to_owned(), handle: 1, expressions: expressions.to_vec(), comment: None };
    walk::access(&nft::chains(&[rule], &nft::Sets::new(), &Packet::on_eth0(port)), "input", true)
}

/// Returns indexes and names. A machine without a network gets an interface that no rule names.
async fn uplinks(route: &Route, address: IpAddr) -> Result<Vec<(u32, String)>> {
    let what = || "list the interfaces".to_owned();
    let addresses = route.addresses().await.context(what)?;
    let routes = route.routes().await.context(what)?;
    let mut names = route.link_names().await.context(what)?;

    names.remove(&LOOPBACK_INDEX);
    names.retain(|index, _| {
        addresses.iter().any(|own| own.link == *index && own.net.addr() == address)
            || routes.iter().any(|route| route.link == *index && route.net.prefix_len() == 0)
    });
    Ok(if names.is_empty() { vec![(0, String::new())] } else { Vec::from_iter(names) })
}

/// Returns the firewall of each input chain and each chain for DNAT, with its result for each packet to `address`.
async fn evaluate(
    connection: &Nftables,
    address: IpAddr,
    packets: &[Packet<'_>],
) -> Result<Vec<(String, Vec<PortAccess>)>> {
    let family = coracle_nft::Family::of(address);
    let what = || "list the rules of nftables".to_owned();
    let mut results = Vec::new();
    for family in [family.into(), Family::Inet] {
        let mut tables = connection.tables(family).await.context(what)?;
        tables.retain(|table| !table.is_dormant && !table.name.starts_with("coracle"));
        for table in tables {
            let mut bases = connection.chains(family, &table.name).await.context(what)?;
            bases.retain(|chain| chain.filter_hook == Some(INPUT_HOOK) || chain.nat_hook == Some(PREROUTING_HOOK));
            if bases.is_empty() {
                continue;
            }

            let mut rules = connection.rules(family, &table.name).await.context(what)?;
            rules.retain(|rule| !is_own(rule));
            let mut sets = nft::Sets::new();
            for name in nft::needed_sets(&rules, packets) {
                let elements = connection.set_elements(family, &table.name, &name).await.context(what)?;
                sets.insert(name, elements);
            }

            for base in bases {
                let walk = |packet: &Packet<'_>| {
                    walk::access(&nft::chains(&rules, &sets, packet), &base.name, base.policy_drop)
                };
                // Many programs translate some ports, so only a rule that certainly takes this one counts.
                let access = |packet: &Packet<'_>| match base.nat_hook {
                    None => walk(packet),
                    Some(_) if walk(&Packet { destination: Some(address), ..*packet }) == PortAccess::Blocked => {
                        PortAccess::Redirected
                    }
                    Some(_) => PortAccess::Open,
                };
                results.push((format!("table {}", table.name), packets.iter().map(access).collect()));
            }
        }
    }

    for legacy in legacy::loaded_families() {
        if legacy.ip_family() == family {
            let listing = legacy.listing().await?;
            results.push((legacy.describe(), packets.iter().map(|it| iptables::access(&listing, it)).collect()));
        }
    }
    Ok(results)
}

fn is_own(rule: &RuleInfo) -> bool {
    let comment = rule.comment.clone().or_else(|| classify(&rule.expressions, None).comment);
    comment.is_some_and(|comment| comment.starts_with(OWN_COMMENT))
}
