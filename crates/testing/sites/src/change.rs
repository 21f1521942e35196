//! The changes to a machine's network: as shell commands, and as their effect on a snapshot.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use coracle_plan_host::{Address, Host, Link, MAIN_TABLE, Route, Rule};
use ipnet::IpNet;

use crate::LAN;

/// One change. It is displayed as the command that makes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A link appears. Nothing answers on it.
    AddLink(&'static str),
    /// A link gets this MTU.
    SetMtu(&'static str, u32),
    /// A link gets an address, or an address gets other flags. `is_temporary` adds a temporary address beside it.
    SetAddress(Address),
    /// A route is added.
    AddRoute(Route),
    /// A rule is added before all others.
    AddRule(Rule),
    /// The LAN's link loses its addresses and routes of IPv4 or, with `false`, of IPv6.
    Flush(bool),
}

impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = |is_ipv4| if is_ipv4 { "-4" } else { "-6" };
        match self {
            Change::AddLink(name) => {
                write!(out, "ip link add {name} up type veth peer name {name}-far; ip link set {name}-far up")
            }
            Change::SetMtu(name, mtu) => write!(out, "ip link set {name} mtu {mtu}"),
            Change::SetAddress(Address { net, link, is_temporary, is_deprecated, .. }) => {
                if *is_temporary {
                    write!(out, "echo 2 >/proc/sys/net/ipv6/conf/{link}/use_tempaddr; ")?;
                }
                let preferred = if *is_deprecated { 0 } else { 43_200 };
                write!(out, "ip address replace {net} dev {link} valid_lft 86400 preferred_lft {preferred}")?;
                out.write_str(if net.addr().is_ipv6() { " nodad" } else { "" })?;
                out.write_str(if *is_temporary { " mngtmpaddr" } else { "" })
            }
            Change::AddRoute(Route { net, link, gateway, metric, table, .. }) => {
                let via = gateway.map(|gateway| format!(" via {gateway}")).unwrap_or_default();
                write!(
                    out,
                    "ip {} route replace {net}{via} dev {link} metric {metric} table {table}",
                    family(net.addr().is_ipv4())
                )
            }
            Change::AddRule(Rule { to, table, is_inverted, suppressed_prefix_len, .. }) => {
                let selector = if *is_inverted { "not fwmark 51820 " } else { "" };
                write!(
                    out,
                    "ip {} rule add {selector}table {}",
                    family(to.addr().is_ipv4()),
                    table.unwrap_or(MAIN_TABLE)
                )?;
                suppressed_prefix_len.map_or(Ok(()), |len| write!(out, " suppress_prefixlength {len}"))
            }
            Change::Flush(is_ipv4) => {
                let ip = format!("ip {}", family(*is_ipv4));
                write!(out, "{ip} route flush dev {LAN} proto boot; {ip} address flush dev {LAN} scope global")
            }
        }
    }
}

impl Change {
    /// Does to a snapshot what the kernel does.
    pub(crate) fn apply(&self, host: &mut Host) {
        match self {
            Change::AddLink(name) => {
                host.links.push(Link { name: (*name).to_owned(), mtu: 1500, is_up: true, ..Link::default() });
            }
            Change::SetMtu(name, mtu) => {
                host.links.iter_mut().filter(|it| it.name == *name).for_each(|it| it.mtu = *mtu)
            }
            Change::SetAddress(address) => set_address(host, address),
            Change::AddRoute(route) => host.routes.push(route.clone()),
            Change::AddRule(rule) => {
                if host.rules.iter().all(|other| other.to != rule.to) {
                    host.rules.push(Rule::new(rule.to, MAIN_TABLE));
                }
                host.rules.insert(0, rule.clone());
            }
            Change::Flush(is_ipv4) => {
                host.addresses.retain(|it| it.link != LAN || it.net.addr().is_ipv4() != *is_ipv4);
                host.routes.retain(|it| it.link != LAN || it.net.addr().is_ipv4() != *is_ipv4);
            }
        }
    }
}

/// The kernel lists the newest IPv6 address first, and the newest IPv4 address last.
fn set_address(host: &mut Host, address: &Address) {
    if let Some(existing) = host.addresses.iter_mut().find(|it| it.net == address.net) {
        existing.is_deprecated = address.is_deprecated;
        return;
    }

    let position = if address.net.addr().is_ipv6() { 0 } else { host.addresses.len() };
    host.addresses.insert(position, Address { is_temporary: false, ..address.clone() });
    host.routes.push(Route::new(address.net.trunc(), &address.link));

    if let (IpAddr::V6(stable), true) = (address.net.addr(), address.is_temporary) {
        let random = Ipv6Addr::from_bits(stable.to_bits() | 0x5eed_0000_0000);
        host.addresses.insert(0, Address { net: IpNet::new_assert(random.into(), 64), ..address.clone() });
    }
}
