//! What only the modes iptables and IPVS decide.

use std::net::IpAddr;

use coracle_json::json;
use coracle_nft::Proto;
use coracle_plan_network::{Guard, Mode, Node, Planner, Settings, iptables, ipvs};

use crate::{name, planner, ports, service, service_rules_text, slice};

#[test]
fn ipvs_reaches_no_endpoint_on_the_host() {
    let host = IpAddr::from([192, 0, 2, 1]);
    for (second, is_translated, real_servers) in [("192.0.2.2", false, 2), ("192.0.2.1", true, 1)] {
        let mut planner = Planner::new(Settings { mode: Mode::Ipvs, ..planner().settings().clone() });
        planner.set_guard(Guard { interfaces: [host].into(), ..Guard::default() });
        let endpoints = slice(&[("10.244.0.2", "node-1", true), (second, "node-1", true)]);
        planner.set(&name(), Some(&service(json!({"clusterIP": "10.96.0.10", "ports": ports()}))), &[&endpoints]);

        assert_eq!(service_rules_text(&planner).contains("dnat"), is_translated, "{second}");
        let servers = ipvs::virtual_servers(&planner, &[host]);
        assert_eq!(Vec::from_iter(servers.values().map(|server| server.real_servers.len())), [real_servers]);
    }
}

#[test]
fn a_listing_of_iptables_gives_the_external_destinations() {
    let listing = r#"-N KUBE-SERVICES
-A KUBE-SERVICES -p tcp -m addrtype --dst-type LOCAL -m tcp --dport 10250 -m comment --comment "a socket of the node" -j RETURN
-A KUBE-SERVICES -d 10.96.0.1/32 -p tcp -m tcp --dport 443 -m comment --comment "default/kubernetes cluster IP" -j KUBE-SVC-A
-A KUBE-SERVICES -d 192.0.2.1/32 -p tcp -m tcp --dport 80 -m comment --comment "default/web loadbalancer IP" -j KUBE-FW-B
-A KUBE-SERVICES -m addrtype --dst-type LOCAL -m comment --comment "kubernetes service nodeports" -j KUBE-NODEPORTS
-A KUBE-NODEPORTS -p udp -m udp --dport 30053 -m comment --comment "default/dns node port" -j KUBE-EXT-C"#;
    let expected = [(Some([192, 0, 2, 1].into()), Proto::Tcp, 80), (None, Proto::Udp, 30053)];
    assert_eq!(iptables::external_destinations(listing), expected);
}

#[test]
fn invalid_segments_are_dropped_unless_conntrack_is_liberal() {
    let drops = |pod_cidrs: &[&str], has_liberal_conntrack| {
        let pod_cidrs = pod_cidrs.iter().map(|cidr| cidr.parse().expect("a CIDR")).collect();
        let node = Node { pod_cidrs, has_liberal_conntrack, ..Node::default() };
        let planner = Planner::new(Settings { node, ..planner().settings().clone() });
        let input = iptables::Ruleset::default().changes_to(&iptables::ruleset(&planner, "t"));
        let rules = input.lines().filter(|line| line.ends_with("INVALID -j DROP"));
        Vec::from_iter(rules.filter_map(|rule| Some(rule.split(' ').nth(3)?.to_owned())))
    };
    assert_eq!(drops(&["10.244.0.0/24"], false), ["10.244.0.0/24"; 2]);
    assert_eq!(drops(&[], false), ["0.0.0.0/0"; 2]);
    assert_eq!(drops(&["10.244.0.0/24"], true), [""; 0]);
}
