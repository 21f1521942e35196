//! Random histories of a small cluster: after each plan, the table decides as the reference does.

use std::net::IpAddr;

use coracle_json::{Value, json};
use coracle_nft::Proto;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use crate::{Fixture, packet, pod};

const PODS: &[&str] = &["10.244.0.2", "10.244.0.3", "10.244.0.4", "10.244.1.2", "10.244.1.3"];
const OUTSIDE: &[&str] = &["192.0.2.7", "255.255.255.255"];
const NAMESPACES: &[&str] = &["x", "y"];
const PROTOCOLS: &[&str] = &["TCP", "TCP", "UDP", "SCTP"];

#[derive(Debug, Clone)]
enum Step {
    Namespace(&'static str, Value),
    Pod(&'static str, Option<(&'static str, Value, Vec<Value>)>),
    Policy(&'static str, &'static str, Option<Value>),
}

fn labels() -> impl Strategy<Value = Value> {
    select(vec![json!({}), json!({"app": "a"}), json!({"app": "b"}), json!({"app": "a", "tier": "b"})])
}

fn selector() -> impl Strategy<Value = Value> {
    let expression = (select(&["app", "tier"][..]), select(&["In", "NotIn", "Exists", "DoesNotExist"][..]));
    prop_oneof![
        Just(json!({})),
        labels().prop_map(|labels| json!({"matchLabels": labels})),
        expression.prop_map(|(key, operator)| {
            json!({"matchExpressions": [{"key": key, "operator": operator, "values": ["b"]}]})
        }),
    ]
}

fn peer() -> impl Strategy<Value = Value> {
    let cidrs = &["0.0.0.0/0", "10.244.0.0/16", "10.244.0.2/31", "192.0.2.9/24", "::/0"][..];
    let holes = &["10.244.1.0/24", "10.244.0.3/32", "10.244.0.0/30", "255.0.0.0/8", "0.0.0.0/1"][..];
    prop_oneof![
        selector().prop_map(|pods| json!({"podSelector": pods})),
        selector().prop_map(|namespaces| json!({"namespaceSelector": namespaces})),
        (selector(), selector()).prop_map(|(a, b)| json!({"namespaceSelector": a, "podSelector": b})),
        (select(cidrs), vec(select(holes), 0..3))
            .prop_map(|(cidr, except)| json!({"ipBlock": {"cidr": cidr, "except": except}})),
    ]
}

fn port() -> impl Strategy<Value = Value> {
    let number = prop_oneof![
        Just(json!({})),
        (80..83).prop_map(|port: i32| json!({"port": port})),
        (80..82, select(&[81, 82, 65535][..]))
            .prop_map(|(port, end): (i32, i32)| json!({"port": port, "endPort": end})),
        select(&["http", "admin"][..]).prop_map(|name| json!({"port": name})),
    ];
    (number, select(PROTOCOLS)).prop_map(|(mut port, protocol)| {
        port["protocol"] = json!(protocol);
        port
    })
}

fn spec() -> impl Strategy<Value = Value> {
    let rules = |peers: &'static str| {
        let rule = (vec(peer(), 0..3), vec(port(), 0..3)).prop_map(move |(from, ports)| {
            let mut rule = json!({"ports": ports});
            rule[peers] = json!(from);
            rule
        });
        vec(rule, 0..3)
    };
    let types = select(vec![json!(["Ingress"]), json!(["Egress"]), json!(["Ingress", "Egress"])]);
    (selector(), types, rules("from"), rules("to")).prop_map(|(pods, types, ingress, egress)| {
        json!({"podSelector": pods, "policyTypes": types, "ingress": ingress, "egress": egress})
    })
}

fn step() -> impl Strategy<Value = Step> {
    let declared = (select(&["http", "admin"][..]), select(PROTOCOLS), 80..83_i32)
        .prop_map(|(name, protocol, port)| json!({"name": name, "protocol": protocol, "containerPort": port}));
    let workload = option::weighted(0.9, (select(NAMESPACES), labels(), vec(declared, 0..4)));
    prop_oneof![
        1 => (select(NAMESPACES), labels()).prop_map(|(name, labels)| Step::Namespace(name, labels)),
        3 => (select(PODS), workload).prop_map(|(address, workload)| Step::Pod(address, workload)),
        2 => (select(NAMESPACES), select(&["p", "q", "r"][..]), option::weighted(0.8, spec()))
            .prop_map(|(namespace, name, spec)| Step::Policy(namespace, name, spec)),
    ]
}

fn assert_same_decisions(fixture: &Fixture) {
    let addresses = || PODS.iter().chain(OUTSIDE).map(|address| address.parse::<IpAddr>().expect("an address"));
    let ports = [Proto::Tcp, Proto::Udp, Proto::Sctp]
        .map(|protocol| [79, 80, 81, 82, 65535].map(|port| (Some(protocol), port)));
    for (source, destination) in addresses().flat_map(|source| addresses().map(move |to| (source, to))) {
        if source == destination && !fixture.cluster.pods.contains_key(&source) {
            continue;
        }
        for (protocol, port) in ports.into_iter().flatten().chain([(None, 80)]) {
            let packet = packet(source, destination, protocol, port);
            if packet.from_bridge || packet.to_bridge {
                let (accepted, _) = fixture.kernel.evaluate("filter-forward", &packet);
                assert_eq!(accepted, fixture.cluster.allows(&packet), "{packet:?}\n{}", fixture.text());
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn decides_like_the_reference(batches in vec(vec(step(), 1..8), 1..8)) {
        let mut fixture = Fixture::new();
        for batch in batches {
            for step in batch {
                match step {
                    Step::Namespace(name, labels) => fixture.set_namespace(name, labels),
                    Step::Policy(namespace, name, spec) => fixture.set_policy(namespace, name, spec),
                    Step::Pod(address, workload) => {
                        let object = workload.map(|(namespace, labels, ports)| pod(namespace, address, labels, ports));
                        fixture.set_pod(address, object);
                    }
                }
            }
            fixture.plan();
            assert_same_decisions(&fixture);
        }
    }
}
