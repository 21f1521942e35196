//! What Services do not get, and the endpoints of unreachable nodes.

use std::net::IpAddr;

use coracle_json::{Value, json};
use coracle_nft::{Family, Proto, Table};
use coracle_plan_network::{Guard, Mode, Planner, Settings, iptables, ipvs};

use crate::{name, planner, ports, service, service_rules_text, slice, two};

fn guard() -> Guard {
    let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
    let tcp = |text: &str| (Proto::Tcp, text.parse().expect("a socket"));
    Guard {
        own_node: [ip("192.0.2.1")].into(),
        interfaces: [ip("192.0.2.1"), ip("192.0.2.240")].into(),
        loopback_networks: Some(["10.244.0.0/24", "10.244.2.0/24"].map(|net| net.parse().expect("a CIDR")).into()),
        other_nodes: [ip("192.0.2.2")].into(),
        pod_networks: vec!["10.244.0.0/23".parse().expect("a CIDR")],
        node_ports: [(Proto::Tcp, 10250)].into(),
        listeners: [tcp("0.0.0.0:22"), tcp("127.0.0.1:5432"), tcp("0.0.0.0:30022"), tcp("0.0.0.0:25")].into(),
        servers: [tcp("198.51.100.1:443").1].into(),
        allowed_ports: [25].into(),
    }
}

/// Everything that the mode would program, as text, and what is reported.
fn plan(mode: Mode, spec: Value, status: Value) -> (String, usize) {
    let mut planner = Planner::new(Settings { mode, ..planner().settings().clone() });
    planner.set_guard(guard());
    let mut service = service(spec);
    service.status = coracle_json::from_value(status).expect("a status");
    planner.set(&name(), Some(&service), &[&two()[0]]);
    let mut parts = planner.full_table();
    // This set lists the nodes as clients, whatever the Service has.
    parts.elements.retain(|(set, _), _| set != "other-nodes");
    let table = Table { family: Family::Ip, name: "t".to_owned(), parts };
    let chains = iptables::Ruleset::default().changes_to(&iptables::ruleset(&planner, "t"));
    let servers = ipvs::virtual_servers(&planner, &[[192, 0, 2, 9].into()]);
    (format!("{table}{chains}{servers:?}"), planner.withheld(&name()).len())
}

#[test]
fn addresses_that_would_take_other_traffic_are_withheld_in_every_mode() {
    // `+` is served, `!` is withheld and reported, and `-` is left to the other node. The columns are `externalIPs`
    // and the status.
    for (address, port, expected) in [
        ("192.0.2.1", 80, "++"),
        ("192.0.2.1", 22, "!!"),
        ("192.0.2.1", 25, "++"),
        ("192.0.2.1", 5432, "++"),
        ("192.0.2.240", 22, "!+"),
        ("192.0.2.2", 80, "-+"),
        ("192.0.2.2", 2380, "--"),
        ("192.0.2.2", 10250, "--"),
        ("198.51.100.1", 443, "!!"),
        ("203.0.113.250", 80, "++"),
        ("203.0.113.250", 53, "!+"),
        ("203.0.113.250", 179, "!+"),
        ("10.244.1.77", 25, "!!"),
        ("10.96.7.7", 80, "!!"),
        ("127.0.0.53", 53, "!!"),
    ] {
        let spec = json!({"clusterIP": "10.96.0.10", "ports": [{"name": "http", "port": port}]});
        let mut external = spec.clone();
        external["externalIPs"] = json!([address]);
        let status = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
        for mode in Mode::ALL {
            let outcome = |(spec, status): (&Value, &Value)| match plan(mode, spec.clone(), status.clone()) {
                (text, 0) if text.contains(address) => '+',
                (_, 0) => '-',
                (text, _) if text.contains(address) => '?',
                _ => '!',
            };
            let outcomes = String::from_iter([(&external, &json!({})), (&spec, &status)].map(outcome));
            assert_eq!(outcomes, expected, "{address}:{port} in {mode:?}");
        }
    }
}

#[test]
fn a_node_port_is_left_to_a_listener() {
    for mode in Mode::ALL {
        let [free, used] = [30080, 30022].map(|port| {
            let spec = json!({"clusterIP": "10.96.0.10", "ports": [{"name": "http", "port": 80, "nodePort": port}]});
            let (text, withheld) = plan(mode, spec, json!({}));
            (text.contains(&port.to_string()), withheld)
        });
        assert_eq!([free, used], [(true, 0), (false, 1)], "{mode:?}");
    }
}

#[test]
fn a_listener_closes_a_node_port_only_at_its_own_address() {
    let host = [IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 240])];
    let mut planner = Planner::new(Settings { mode: Mode::Ipvs, ..planner().settings().clone() });
    planner.set_guard(Guard { listeners: [(Proto::Udp, (host[0], 30053).into())].into(), ..Guard::default() });
    let ports = json!([{"name": "http", "port": 53, "protocol": "UDP", "nodePort": 30053}]);
    let mut endpoints = slice(&[("10.244.0.5", "node-1", true)]);
    endpoints.ports.iter_mut().flatten().for_each(|port| port.protocol = Some("UDP".to_owned()));
    planner.set(&name(), Some(&service(json!({"clusterIP": "10.96.0.10", "ports": ports}))), &[&endpoints]);

    let servers = ipvs::virtual_servers(&planner, &host);
    assert_eq!(host.map(|address| servers.contains_key(&(Proto::Udp, (address, 30053).into()))), [false, true]);
    let is_stale = |address| planner.is_stale_udp((address, 30053).into(), ([10, 244, 0, 5], 8080).into(), true);
    assert_eq!(host.map(is_stale), [true, false]);
    assert!(planner.withheld(&name())[0].to_string().starts_with("192.0.2.1:30053/udp is used by the host"));
}

#[test]
fn a_node_port_is_closed_on_loopback_unless_that_reaches_every_endpoint() {
    for (second, is_closed) in [("10.244.2.5", false), ("192.0.2.1", false), ("10.244.1.5", true), ("192.0.2.2", true)]
    {
        let mut planner = planner();
        planner.set_guard(guard());
        let spec = json!({"clusterIP": "10.96.0.10", "ports": [{"name": "http", "port": 80, "nodePort": 30080}]});
        planner.set(&name(), Some(&service(spec)), &[&slice(&[("10.244.0.5", "a", true), (second, "b", true)])]);
        assert_eq!(service_rules_text(&planner).contains("ip daddr 127.0.0.0/8 accept"), is_closed, "{second}");
    }
}

#[test]
fn a_load_balancers_own_address_passes_only_source_ranges_that_admit_the_node() {
    for mode in Mode::ALL {
        let passes = ["192.0.2.0/30", "198.51.100.0/24"].map(|range| {
            let spec = json!({"clusterIP": "10.96.0.10", "ports": ports(), "loadBalancerSourceRanges": [range]});
            let (text, _) = plan(mode, spec, json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.240"}]}}));
            text.contains("saddr 192.0.2.240/32") || text.contains("-s 192.0.2.240/32")
        });
        assert_eq!(passes, [true, false], "{mode:?}");
    }
}

#[test]
fn other_nodes_are_no_external_clients_at_this_nodes_address() {
    for mode in Mode::ALL {
        let mut planner = Planner::new(Settings { mode, ..planner().settings().clone() });
        assert_eq!(planner.set_guard(guard()).len(), 1, "the other node is added to its set");
        let spec = json!({"clusterIP": "10.96.0.10", "ports": ports(), "externalIPs": ["192.0.2.1"],
            "externalTrafficPolicy": "Local"});
        planner.set(&name(), Some(&service(spec)), &[&slice(&[("10.244.2.5", "node-2", true)])]);

        let table = service_rules_text(&planner);
        assert!(
            table.contains("@other-nodes ip daddr 192.0.2.1/32 meta l4proto tcp th dport 80 goto service-"),
            "{table}"
        );
        let chains = iptables::Ruleset::default().changes_to(&iptables::ruleset(&planner, "t"));
        assert_eq!(chains.contains("-A KUBE-EXT-NODES -s 192.0.2.2 -j KUBE-MARK-MASQ"), mode != Mode::Nftables);
    }
}

#[test]
fn endpoints_of_unreachable_nodes_are_left_out_but_never_the_last() {
    let used = |endpoints: &[(&str, &str, bool)]| {
        let mut planner = planner();
        planner.set_unreachable_nodes(["dead".to_owned()].into());
        planner.set(
            &name(),
            Some(&service(json!({"clusterIP": "10.96.0.10", "ports": ports()}))),
            &[&slice(endpoints)],
        );
        let text = service_rules_text(&planner);
        endpoints.iter().map(|(address, ..)| text.contains(address)).collect::<Vec<_>>()
    };
    assert_eq!(used(&[("10.244.1.5", "dead", true), ("10.244.2.5", "alive", true)]), [false, true]);
    assert_eq!(used(&[("10.244.1.5", "dead", true), ("10.244.2.5", "alive", false)]), [true, false]);
    assert_eq!(used(&[("10.244.1.5", "dead", true), ("10.244.1.6", "dead", true)]), [true, true]);
}
