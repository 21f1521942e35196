//! The nftables table of the pod network, as values.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use coracle_nft::{ChainHook, Data, Expr, Family, Field, Hook, Parts, Proto, Rule, Set, Type, Value};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// Before the Service rules at -100, so that host ports take precedence.
const PRIORITY_HOST_PORTS: i32 = -105;
const PRIORITY_SOURCE_NAT: i32 = 100;
const PRIORITY_FILTER: i32 = 0;

const BY_IP: &str = "host-ports-by-ip";
const ANY_IP: &str = "host-ports-any-ip";
/// The maps of the pod network's table whose keys are the destinations of host ports.
pub const HOST_PORT_MAPS: [&str; 2] = [BY_IP, ANY_IP];

/// A host port and the pod port that it maps to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostPort {
    /// `None` for every address of the host.
    pub(crate) host_ip: Option<IpAddr>,
    pub(crate) protocol: Proto,
    pub(crate) host_port: u16,
    pub(crate) pod_ip: IpAddr,
    pub(crate) pod_port: u16,
}

pub(crate) struct Inputs<'a> {
    pub(crate) bridge: &'a str,
    pub(crate) pod_cidr: IpNet,
    pub(crate) non_masquerade_cidrs: &'a [IpNet],
    /// The host's own sockets, which no host port may redirect.
    pub(crate) host_sockets: &'a [(Proto, SocketAddr)],
    /// Newest sandbox first.
    pub(crate) host_ports: &'a [HostPort],
}

/// The table for the family of the pod CIDR.
pub(crate) fn table(inputs: &Inputs<'_>) -> Parts {
    let family = Family::of(inputs.pod_cidr.addr());
    let mut parts = Parts::default();
    host_ports(inputs, family, &mut parts);
    parts.base_chain("nat-prerouting", ChainHook::nat(Hook::Prerouting, PRIORITY_HOST_PORTS), to_host_ports(family));
    parts.base_chain("nat-output", ChainHook::nat(Hook::Output, PRIORITY_HOST_PORTS), to_host_ports(family));
    let postrouting = ChainHook::nat(Hook::Postrouting, PRIORITY_SOURCE_NAT);
    parts.base_chain("nat-postrouting", postrouting, masquerade(inputs, family));
    let input = vec![guard_loopback(inputs.bridge, family)];
    parts.base_chain("filter-input", ChainHook::filter(Hook::Input, PRIORITY_FILTER), input);
    parts
}

/// Returns the rules that the table of every network has.
pub fn table_without_pods(bridge: &str, pod_cidr: IpNet) -> Parts {
    table(&Inputs { bridge, pod_cidr, non_masquerade_cidrs: &[], host_sockets: &[], host_ports: &[] })
}

fn to_host_ports(family: Family) -> Vec<Rule> {
    let mut exprs = vec![Expr::DestinationLocal { not: false }];
    exprs.extend(family.untranslatable().into_iter().map(|net| Expr::Destination { net, not: true }));
    exprs.push(Expr::jump("host-ports"));
    vec![Rule::new(exprs)]
}

fn host_ports(inputs: &Inputs<'_>, family: Family, parts: &mut Parts) {
    let target = vec![Type::Address, Type::Port];
    parts.set(BY_IP, Set::map(vec![Type::Address, Type::Proto, Type::Port], target.clone()));
    parts.set(ANY_IP, Set::map(vec![Type::Proto, Type::Port], target));
    parts.set("host-port-hairpins", Set::plain(vec![Type::Address, Type::Address]));
    let by_ip = vec![Field::Destination, Field::L4Proto, Field::DestinationPort];
    let any_ip = vec![Field::L4Proto, Field::DestinationPort];
    let own = inputs.host_sockets.iter();
    let mut rules: Vec<Rule> =
        own.filter_map(|(protocol, socket)| Rule::exempt_host_socket(family, *protocol, *socket)).collect();
    rules.push(Rule::new(vec![Expr::DnatMap { fields: by_ip, map: BY_IP.to_owned() }]));
    rules.push(Rule::new(vec![Expr::DnatMap { fields: any_ip, map: ANY_IP.to_owned() }]));
    parts.chain("host-ports", rules);
    for port in inputs.host_ports.iter().filter(|port| Family::of(port.pod_ip) == family) {
        host_port(port, parts);
    }
}

fn host_port(port: &HostPort, parts: &mut Parts) {
    let target = Some(Data::Values(vec![Value::Address(port.pod_ip), Value::Port(port.pod_port)]));
    let proto = Value::Proto(port.protocol);
    let number = Value::Port(port.host_port);
    // Two pods share a host port while a force-deleted one is still terminating. The newest wins.
    let (set, key) = match port.host_ip {
        Some(address) if Family::of(address) != Family::of(port.pod_ip) => return,
        Some(address) => (BY_IP, vec![Value::Address(address), proto, number]),
        None => (ANY_IP, vec![proto, number]),
    };
    parts.elements.entry((set.to_owned(), key)).or_insert(target);
    parts.element("host-port-hairpins", vec![Value::Address(port.pod_ip), Value::Address(port.pod_ip)], None);
}

fn masquerade(inputs: &Inputs<'_>, family: Family) -> Vec<Rule> {
    let hairpin = Expr::InSet {
        fields: vec![Field::Source, Field::Destination],
        set: "host-port-hairpins".to_owned(),
        not: false,
    };
    let bridge = Expr::OutInterface { name: inputs.bridge.to_owned(), not: false };
    let mut rules = vec![
        Rule::new(vec![Expr::OutInterface { name: "lo".to_owned(), not: false }, Expr::r#return()]),
        Rule::new(vec![hairpin, Expr::Masquerade]).comment("a pod that calls its own host port"),
        Rule::new(vec![Expr::Source { net: family.loopback(), not: false }, bridge, Expr::Masquerade])
            .comment("localhost to a host port or node port"),
        Rule::new(vec![Expr::Source { net: inputs.pod_cidr, not: true }, Expr::r#return()]),
    ];
    let kept = inputs.non_masquerade_cidrs.iter().filter(|net| Family::of(net.addr()) == family);
    for net in [inputs.pod_cidr, multicast(family)].iter().chain(kept) {
        rules.push(Rule::new(vec![Expr::Destination { net: *net, not: false }, Expr::r#return()]));
    }
    rules.push(Rule::new(vec![Expr::Masquerade]));
    rules
}

/// `route_localnet` on the link would let pods reach services on the host's loopback. Only DNATed connections may
/// (CVE-2020-8558).
pub(crate) fn guard_loopback(link: &str, family: Family) -> Rule {
    let from_link = Expr::InInterface { name: link.to_owned(), not: false };
    let to_loopback = Expr::Destination { net: family.loopback(), not: false };
    Rule::new(vec![from_link, to_loopback, Expr::CtDnat { not: true }, Expr::drop()])
}

fn multicast(family: Family) -> IpNet {
    match family {
        Family::Ip => Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4).into(),
        Family::Ip6 => Ipv6Net::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_nft::Table;
    use expect_test::expect;

    #[test]
    fn table_with_two_host_ports() {
        let pod_ip = IpAddr::from([10, 244, 0, 5]);
        let port = |host_ip, host_port| HostPort { host_ip, protocol: Proto::Tcp, host_port, pod_ip, pod_port: 80 };
        let stopping = HostPort { pod_ip: [10, 244, 0, 4].into(), ..port(None, 8080) };
        let ports = [port(None, 8080), port(Some([127, 0, 0, 1].into()), 8081), stopping];
        let inputs = Inputs {
            bridge: "coracle0",
            pod_cidr: "10.244.0.0/24".parse().unwrap(),
            non_masquerade_cidrs: &["10.244.0.0/16".parse().unwrap()],
            host_sockets: &[
                (Proto::Tcp, "127.0.0.1:6443".parse().unwrap()),
                (Proto::Tcp, "0.0.0.0:10256".parse().unwrap()),
                (Proto::Tcp, "[::1]:6443".parse().unwrap()),
            ],
            host_ports: &ports,
        };
        let table = Table { family: Family::Ip, name: "coracle-network".to_owned(), parts: table(&inputs) };
        expect![[r#"
            table ip coracle-network {
            	set host-port-hairpins {
            		type ipv4_addr . ipv4_addr;
            		elements = {
            			10.244.0.4 . 10.244.0.4,
            			10.244.0.5 . 10.244.0.5
            		};
            	}
            	map host-ports-any-ip {
            		type inet_proto . inet_service : ipv4_addr . inet_service;
            		elements = {
            			tcp . 8080 : 10.244.0.5 . 80
            		};
            	}
            	map host-ports-by-ip {
            		type ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service;
            		elements = {
            			127.0.0.1 . tcp . 8081 : 10.244.0.5 . 80
            		};
            	}
            	chain filter-input {
            		type filter hook input priority 0;
            		iifname "coracle0" ip daddr 127.0.0.0/8 ct status & dnat == 0 drop
            	}
            	chain host-ports {
            		meta l4proto tcp th dport 6443 ip daddr 127.0.0.1/32 return
            		meta l4proto tcp th dport 10256 fib daddr type local return
            		dnat ip addr . port to ip daddr . meta l4proto . th dport map @host-ports-by-ip
            		dnat ip addr . port to meta l4proto . th dport map @host-ports-any-ip
            	}
            	chain nat-output {
            		type nat hook output priority -105;
            		fib daddr type local jump host-ports
            	}
            	chain nat-postrouting {
            		type nat hook postrouting priority 100;
            		oifname "lo" return
            		ip saddr . ip daddr @host-port-hairpins masquerade fully-random comment "a pod that calls its own host port"
            		ip saddr 127.0.0.0/8 oifname "coracle0" masquerade fully-random comment "localhost to a host port or node port"
            		ip saddr != 10.244.0.0/24 return
            		ip daddr 10.244.0.0/24 return
            		ip daddr 224.0.0.0/4 return
            		ip daddr 10.244.0.0/16 return
            		masquerade fully-random
            	}
            	chain nat-prerouting {
            		type nat hook prerouting priority -105;
            		fib daddr type local jump host-ports
            	}
            }
        "#]].assert_eq(&table.to_string());
    }
}
