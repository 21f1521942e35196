//! Tests of the decisions, on objects.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_cloud::{Cluster, ownership};
use coracle_json::{Value, json};

use crate::report::{ANNOTATION, Report};
use crate::view::{FROM_RANGE, NODE_ADDRESSES};
use crate::{Range, RangeError, assign, election, view};

fn object<K: Object>(mut value: Value) -> Arc<K> {
    (value["apiVersion"], value["kind"]) = (K::API_VERSION.into(), K::KIND.into());
    Arc::new(K::from_value(&value).expect("an object"))
}

/// Node `nN` has the addresses 192.0.2.N and 2001:db8::N.
fn nodes(reports: &[&str]) -> Vec<Arc<Node>> {
    let node = |(report, number): (&&str, u8)| {
        let ips = [format!("192.0.2.{number}"), format!("2001:db8::{number}")];
        object(json!({"metadata": {"name": format!("n{number}"), "annotations": {(ANNOTATION): report}},
            "status": {"addresses": ips.map(|ip| json!({"type": "InternalIP", "address": ip})),
                "conditions": [{"type": "Ready", "status": "True"}]}}))
    };
    reports.iter().zip(1..).map(node).collect()
}

fn service(name: &str, fields: &Value) -> Arc<Service> {
    let mut spec = json!({"type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": [{"port": 80}]});
    for (key, value) in fields.as_object().expect("an object") {
        spec[key] = value.clone();
    }
    object(json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec}))
}

fn holding(service: &Service, reason: &str, ip: &str) -> Arc<Service> {
    let mut value = service.to_value();
    value["status"] = json!({"loadBalancer": {"ingress": [{"ip": ip}]}, "conditions": [{"type": ownership::CONDITION,
        "status": "True", "reason": reason, "message": format!("Serving at {ip}"), "lastTransitionTime": "2020-01-01T00:00:00Z"}]});
    object(value)
}

/// The addresses and the reasons of the warnings of each Service. Only node n2 has an endpoint, of Service `a`.
fn outcome(ranges: &[&str], nodes: &[Arc<Node>], services: &[Arc<Service>]) -> Vec<String> {
    let slices = [object::<EndpointSlice>(json!({"addressType": "IPv4",
        "metadata": {"namespace": "ns", "labels": {(view::SERVICE_NAME_LABEL): "a"}},
        "endpoints": [{"addresses": ["10.0.0.1"], "nodeName": "n2"},
            {"addresses": ["10.0.0.2"], "nodeName": "n1", "conditions": {"ready": false}}]}))];
    let ranges: Vec<Range> = ranges.iter().map(|range| range.parse().expect("a range")).collect();
    let assigned = assign::assign(&ranges, &Cluster { served: services, services, nodes, slices: &slices });
    let describe = |balancer: coracle_cloud::Balancer| {
        let reasons = balancer.warnings.iter().map(|warning| warning.reason);
        Vec::from_iter(balancer.ingress.iter().filter_map(|entry| entry.ip.as_deref()).chain(reasons)).join(" ")
    };
    assigned.into_values().map(describe).collect()
}

#[test]
fn a_service_gets_the_nodes_that_can_serve_it() {
    let free = ["tcp/80=free", "tcp/80=free"];
    let dual = |more: Value| json!({"ipFamilies": ["IPv6", "IPv4"], "loadBalancerSourceRanges": more});
    for (reports, spec, expected) in [
        (free, json!({}), "192.0.2.1 192.0.2.2"),
        (["", "udp/80=free,tcp/80=?"], json!({}), ""),
        (["tcp/80=listener", "tcp/80=free"], json!({}), "192.0.2.2 PortConflict"),
        (["tcp/80=reserved", ""], json!({}), "PortConflict"),
        (free, json!({"externalTrafficPolicy": "Local"}), "192.0.2.2"),
        (free, json!({"loadBalancerIP": "192.0.2.1"}), "192.0.2.1"),
        (free, json!({"loadBalancerIP": "192.0.2.9"}), "AddressUnavailable"),
        (free, json!({"loadBalancerIP": "x"}), "AddressUnavailable"),
        (free, dual(json!([])), "192.0.2.1 2001:db8::1 192.0.2.2 2001:db8::2"),
        (free, dual(json!(["2001:db8::/32"])), "2001:db8::1 2001:db8::2"),
        (free, json!({"loadBalancerSourceRanges": ["2001:db8::/32"]}), "InvalidSourceRanges"),
    ] {
        assert_eq!(outcome(&[], &nodes(&reports), &[service("a", &spec)]), [expected], "{reports:?} {spec}");
    }
    assert_eq!(outcome(&[], &[], &[service("a", &json!({}))]), ["UnAvailableLoadBalancer"]);
}

#[test]
fn an_external_address_comes_before_its_internal_one() {
    let mut node = nodes(&["tcp/80=free"])[0].to_value();
    node["status"]["addresses"][1] = json!({"type": "ExternalIP", "address": "198.51.100.1"});
    let nodes = [object(node)];
    for (spec, expected) in [
        (json!({}), "198.51.100.1 192.0.2.1"),
        (json!({"loadBalancerIP": "198.51.100.1"}), "198.51.100.1 192.0.2.1"),
        (json!({"loadBalancerIP": "192.0.2.1"}), "192.0.2.1"),
    ] {
        assert_eq!(outcome(&[], &nodes, &[service("a", &spec)]), [expected]);
    }
}

#[test]
fn a_port_stays_with_the_service_that_has_it() {
    let nodes = nodes(&["tcp/80=free,tcp/81=free"]);
    let [a, b] = ["a", "b"].map(|name| service(name, &json!({})));
    assert_eq!(outcome(&[], &nodes, &[a.clone(), b.clone()]), ["192.0.2.1", "PortConflict"]);
    let holder = holding(&b, NODE_ADDRESSES, "192.0.2.1");
    assert_eq!(outcome(&[], &nodes, &[a.clone(), holder]), ["PortConflict", "192.0.2.1"]);
    let node_port = service("b", &json!({"ports": [{"port": 81, "nodePort": 80}]}));
    let alias = service("b", &json!({"type": "ExternalName", "ports": [{"port": 81, "nodePort": 80}]}));
    assert_eq!(outcome(&[], &nodes, &[a.clone(), alias])[0], "192.0.2.1");
    assert_eq!(outcome(&[], &nodes, &[a, node_port]), ["PortConflict", "192.0.2.1"]);
}

#[test]
fn each_service_gets_its_own_address_of_the_range() {
    let nodes = nodes(&["192.0.2.3=none"]);
    let range = ["192.0.2.0/30"];
    let [a, b, c] = ["a", "b", "c"].map(|name| service(name, &json!({})));
    let holder = holding(&c, FROM_RANGE, "192.0.2.2");
    let expected = ["192.0.2.3 AddressNotAnnounced", "RangeExhausted", "192.0.2.2"];
    assert_eq!(outcome(&range, &nodes, &[a, b, holder.clone()]), expected);
    for ip in ["192.0.2.1", "192.0.2.2", "192.0.2.4"] {
        let asking = service("a", &json!({"loadBalancerIP": ip}));
        assert_eq!(outcome(&range, &nodes, &[asking, holder.clone()]), ["AddressUnavailable", "192.0.2.2"]);
    }
    let dual = [service("a", &json!({"ipFamilies": ["IPv6", "IPv4"], "loadBalancerIP": "198.51.100.9"}))];
    assert_eq!(outcome(&["198.51.100.0/24", "2001:db8::/32"], &nodes, &dual), ["2001:db8::2 198.51.100.9"]);
    assert_eq!(outcome(&["198.51.100.0/24"], &nodes, &dual), ["198.51.100.9 AddressUnavailable"]);
}

fn annotated(service: &Service, namespace: &str, annotations: &Value) -> Arc<Service> {
    let mut value = service.to_value();
    (value["metadata"]["namespace"], value["metadata"]["annotations"]) = (namespace.into(), annotations.clone());
    object(value)
}

#[test]
fn services_share_an_address_if_both_agree() {
    let range = ["198.51.100.1-198.51.100.9"];
    let nodes = nodes(&[""]);
    let key = |key: &str| json!({"metallb.universe.tf/allow-shared-ip": key});
    let with = |names: &str| json!({"metallb.io/allow-shared-ip": "k", "coracle.local/share-address-with": names});
    let udp = json!({"ports": [{"port": 80, "protocol": "UDP"}]});
    let local = json!({"ports": [{"port": 81}], "externalTrafficPolicy": "Local", "selector": {"app": "a"}});
    for (first, namespace, second, spec, is_shared) in [
        (key("k"), "ns", key("k"), &udp, true),
        (json!({}), "ns", json!({}), &udp, false),
        (key(""), "ns", key(""), &udp, false),
        (key("k"), "ns", key("other"), &udp, false),
        (key("k"), "ns", key("k"), &json!({}), false),
        (key("k"), "ns", key("k"), &local, false),
        (key("k"), "other", with("ns"), &udp, false),
        (with("other"), "other", key("k"), &udp, false),
        (with("third, other"), "other", with("ns"), &udp, true),
    ] {
        let a = annotated(&service("a", &json!({})), "ns", &first);
        let mut asking = spec.clone();
        let (a, b) = (holding(&a, FROM_RANGE, "198.51.100.5"), annotated(&service("b", spec), namespace, &second));
        asking["loadBalancerIP"] = "198.51.100.5".into();
        let asking = annotated(&service("b", &asking), namespace, &second);
        let holder = holding(&b, FROM_RANGE, "198.51.100.5");
        for (b, otherwise) in [(b, "198.51.100.1"), (holder, "198.51.100.1"), (asking, "AddressUnavailable")] {
            let expected = ["198.51.100.5", if is_shared { "198.51.100.5" } else { otherwise }];
            assert_eq!(outcome(&range, &nodes, &[a.clone(), b]), expected, "{first} {second} {spec}");
        }
    }
}

#[test]
fn a_shared_address_admits_the_ports_of_all_its_services() {
    let held = |port: u16| holding(&service("a", &json!({"ports": [{"port": port}]})), FROM_RANGE, "198.51.100.5");
    let services = [held(80), held(81)];
    let ports = election::by_address(&services).into_values().map(|(_, ports)| ports.len());
    assert_eq!(Vec::from_iter(ports), [2]);
}

#[test]
fn annotations_of_metallb_are_honoured_or_reported() {
    let dual = service("a", &json!({"ipFamilies": ["IPv4", "IPv6"]}));
    for (name, value, expected) in [
        ("metallb.io/loadBalancerIPs", "2001:db8::7, 198.51.100.7", "198.51.100.7 2001:db8::7"),
        ("metallb.universe.tf/loadBalancerIPs", "198.51.100.7", "198.51.100.7 2001:db8::2"),
        ("metallb.io/loadBalancerIPs", "198.51.100.7,198.51.100.8", "AddressUnavailable"),
        ("metallb.io/loadBalancerIPs", "x", "AddressUnavailable"),
        ("metallb.io/address-pool", "public", "198.51.100.1 2001:db8::2 IgnoredAnnotation"),
        ("metallb.io/ip-allocated-from-pool", "public", "198.51.100.1 2001:db8::2"),
    ] {
        let services = [annotated(&dual, "ns", &json!({(name): value}))];
        assert_eq!(outcome(&["198.51.100.0/24", "2001:db8::/32"], &nodes(&[""]), &services), [expected], "{name}");
    }
}

#[test]
fn rejects_invalid_ranges() {
    for (text, error) in [
        ("", RangeError::Syntax),
        ("192.0.2.1-9", RangeError::Syntax),
        ("192.0.2.9-192.0.2.1", RangeError::Order),
        ("192.0.2.1-2001:db8::1", RangeError::Order),
        ("192.0.2.1/24", RangeError::HostBits("192.0.2.0/24".parse().expect("a CIDR"))),
        ("64.0.0.0/2", RangeError::Special),
    ] {
        assert_eq!(text.parse::<Range>(), Err(error), "{text}");
    }
}

#[test]
fn reports_round_trip() {
    let text = "tcp/22=listener,udp/53=free,sctp/9=reserved,192.0.2.9=on-link,2001:db8::9=bgp";
    assert_eq!(Report::of(&nodes(&[text])[0]).annotation().as_deref(), Some(text));
}

#[test]
fn addresses_are_spread_over_the_nodes_that_can_hold_them() {
    let addresses = (100..130).map(|host| format!("192.0.2.{host}"));
    let report = Vec::from_iter(addresses.clone().map(|ip| ip + "=on-link")).join(",");
    let members = view::members(&nodes(&[&report, &report, &report, "", &format!("tcp/80=reserved,{report}")]));
    let ports = view::ports(&service("a", &json!({}))).collect();
    let members = Vec::from_iter(&members);
    let first = |ip: String| {
        let candidates = election::candidates(&ports, ip.parse().expect("an address"), &members);
        candidates[0].name.as_str()
    };
    assert_eq!(addresses.map(first).collect::<std::collections::BTreeSet<_>>(), ["n1", "n2", "n3"].into());
}

#[test]
fn a_costly_service_is_set_aside_alone() {
    let sharing = |name, spec| {
        let service = annotated(&service(name, &spec), "ns", &json!({"metallb.io/allow-shared-ip": "k"}));
        holding(&service, FROM_RANGE, "198.51.100.1")
    };
    let ports = Vec::from_iter((80..4080).map(|port| json!({"port": port})));
    let mut costly = sharing("b", json!({"ports": ports})).to_value();
    costly["status"]["loadBalancer"]["ingress"] = vec![json!({"ip": "198.51.100.1"}); 1000].into();

    let services = [sharing("a", json!({})), object(costly), service("c", &json!({}))];
    let assigned = outcome(&["198.51.100.1-198.51.100.9"], &nodes(&[""]), &services);
    assert_eq!(assigned, ["198.51.100.1", "SetAside", "198.51.100.2"]);
}

#[test]
fn only_a_lone_namespace_gets_the_whole_range() {
    let range = ["198.51.100.1-198.51.100.18"];
    let refused = |services: &[Arc<Service>]| {
        let outcome = outcome(&range, &nodes(&[""]), services);
        Vec::from_iter((0..outcome.len()).filter(|index| outcome[*index] == "RangeExhausted"))
    };
    let mut services = Vec::from_iter((0..18).map(|number| service(&format!("a{number:02}"), &json!({}))));
    assert!(refused(&services).is_empty());

    services.push(annotated(&service("b", &json!({})), "other", &json!({})));
    assert_eq!(refused(&services), [16, 17]);

    for (service, number) in services.iter_mut().zip(1..=17) {
        *service = holding(service, FROM_RANGE, &format!("198.51.100.{number}"));
    }
    assert_eq!(refused(&services), [17], "no address is taken away");
}

#[test]
fn neither_many_ports_nor_a_panic_keep_another_namespace_out_of_the_report() {
    let services = ["greedy", "broken", "small"].map(|name| annotated(&service(name, &json!({})), name, &json!({})));
    let reported = view::reported(&services, |service| match service.name() {
        "greedy" => Vec::from_iter(0..5000),
        "broken" => panic!("a bug"),
        _ => vec![9000],
    });
    assert!(reported.len() == crate::report::ENTRIES_MAX && reported.contains(&9000));
}
