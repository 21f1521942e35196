//! What the planner gets to see of a host.

use coracle_host_net::lab::Namespace;
use coracle_host_net::{BridgeSpec, HostNet as _, Kernel};
use coracle_plan_host::address::{History, choose};
use coracle_plan_host::ranges::Taken;
use coracle_plan_host::{Family, Host, mtu};

use crate::floating::sh;

fn snapshot(commands: &[&str]) -> Host {
    let host = Namespace::new();
    for link in ["eth0", "corp0"] {
        sh(&host, format!("ip link add {link} up type veth peer name {link}-far; ip link set {link}-far up"));
    }
    commands.iter().for_each(|command| drop(sh(&host, (*command).to_owned())));

    host.block_on(async move || {
        let kernel = Kernel::new().expect("netlink");
        let addresses = vec!["10.244.0.1/24".parse().expect("an address")];
        kernel.ensure_bridge(&BridgeSpec { name: "lan".to_owned(), addresses, mtu: 1000 }).await.expect("a bridge");
        kernel.snapshot().await.expect("a snapshot")
    })
}

fn chosen(host: &Host, family: Family, target: &str) -> String {
    choose(host, &[family], target.parse().ok(), &mut History::default())
        .map_or(String::new(), |ips| ips[0].to_string())
}

#[test]
fn leaves_out_its_own_bridge_under_any_name() {
    let host = snapshot(&[]);
    assert!(host.link("lan").is_none() && host.link("corp0").is_some(), "{host:?}");
    assert_eq!(host.own_ranges, [("10.244.0.0/24".parse().expect("a range"), "lan".to_owned())]);
    assert_eq!(chosen(&host, Family::Ip, ""), "");
}

#[test]
fn has_the_rules_of_a_vpn_and_all_next_hops() {
    let host = snapshot(&[
        "ip address add 192.0.2.5/24 dev eth0; ip address add 192.0.2.6/24 dev eth0",
        "ip route add default src 192.0.2.6 nexthop via 192.0.2.1 nexthop via 192.0.2.2",
        "ip link set corp0 mtu 1420; ip address add 10.2.0.2/32 dev corp0; ip route add default dev corp0 table 51820",
        "ip rule add not fwmark 51820 table 51820; ip rule add table main suppress_prefixlength 0",
        "ip rule add from 203.0.113.1 blackhole; ip rule add fwmark 7 unreachable",
    ]);
    let targets = ["", "192.0.2.9", "198.51.100.1"];
    assert_eq!(targets.map(|target| chosen(&host, Family::Ip, target)), ["192.0.2.6", "192.0.2.5", "10.2.0.2"]);
    assert_eq!(host.routes.iter().filter(|route| route.gateway.is_some()).count(), 2);
    assert_eq!(mtu::plan(&host, &mtu::Request::default()).map(|mtu| mtu.pods), Some(1420));
}

#[test]
fn an_entry_that_nobody_has_answered_is_no_neighbor() {
    let taken = Taken::of(&snapshot(&[
        "ip link set lo up; ip neighbor add fd00:1::1 dev lo lladdr 00:00:00:00:00:00 nud noarp",
        "ip neighbor add fd00:2::1 dev eth0 lladdr 02:00:00:00:00:01 nud stale",
    ]));
    let conflict = |range: &str| taken.conflict(range.parse().expect("a range")).map(ToString::to_string);
    assert_eq!(conflict("fd00:1::/48"), None);
    assert_eq!(conflict("fd00:2::/48").as_deref(), Some("the host's neighbor fd00:2::1"));
}

#[test]
fn has_the_flags_of_addresses() {
    let host = snapshot(&[
        "cd /proc/sys/net/ipv6/conf/eth0; echo 0 >accept_dad; echo 2 >use_tempaddr",
        "ip address add 2001:db8::5/64 dev eth0 nodad mngtmpaddr valid_lft 86400 preferred_lft 14400",
        "ip address add 2001:db8:1::5/64 dev eth0 nodad preferred_lft 0",
        "ip link set corp0-far down; ip address add 2001:db8:2::5/64 dev corp0",
        "ip route add default via fe80::1 dev eth0 mtu 1400",
    ]);
    assert!(host.addresses.iter().any(|address| address.is_temporary), "{host:?}");
    assert!(host.address("2001:db8:2::5".parse().expect("an address")).is_some_and(|address| address.is_tentative));
    assert_eq!(chosen(&host, Family::Ip6, ""), "2001:db8::5");
    assert_eq!(mtu::plan(&host, &mtu::Request::default()).map(|mtu| mtu.pods), Some(1400));
}
