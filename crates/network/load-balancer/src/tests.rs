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
fn a_port_stays_with_the_service_that_has_it() {
    let (nodes, [a, b]) = (nodes(&["tcp/80=free,tcp/81=free"]), ["a", "b"].map(|name| service(name, &json!({}))));
    assert_eq!(outcome(&[], &nodes, &[a.clone(), b.clone()]), ["192.0.2.1", "PortConflict"]);
    let holder = holding(&b, NODE_ADDRESSES, "192.0.2.1");
    assert_eq!(outcome(&[], &nodes, &[a.clone(), holder]), ["PortConflict", "192.0.2.1"]);
    let node_port = service("b", &json!({"ports": [{"port": 81, "nodePort": 80}]}));
    assert_eq!(outcome(&[], &nodes, &[a, node_port]), ["PortConflict", "192.0.2.1"]);
}

#[test]
fn each_service_gets_its_own_address_of_the_range() {
    let (nodes, range) = (nodes(&["192.0.2.3=none"]), ["192.0.2.0/30"]);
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
    let (service, members) = (service("a", &json!({})), Vec::from_iter(&members));
    let first = |ip: String| {
        let candidates = election::candidates(&service, ip.parse().expect("an address"), &members);
        candidates[0].name.as_str()
    };
    assert_eq!(addresses.map(first).collect::<std::collections::BTreeSet<_>>(), ["n1", "n2", "n3"].into());
}
