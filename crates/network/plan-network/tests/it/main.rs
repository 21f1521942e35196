//! Golden tests of the tables for Services and their slices.

mod guard;
mod memory;
mod modes;

use coracle_json::{Value, json};
use coracle_nft::{Change, Expr, Family, Parts, Proto, Rule, Table};
use coracle_plan_network::{Node, Planner, ServiceName, Settings};
use expect_test::{Expect, expect};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

fn planner() -> Planner {
    Planner::new(Settings {
        mode: Default::default(),
        family: Family::Ip,
        node: Node {
            name: "node-1".to_owned(),
            zone: Some("zone-a".to_owned()),
            pod_cidrs: vec!["10.244.0.0/24".parse().expect("a CIDR")],
            has_liberal_conntrack: false,
        },
        service_cidrs: vec!["10.96.0.0/12".parse().expect("a CIDR")],
        host_sockets: Vec::new(),
    })
}

fn service(spec: Value) -> Service {
    let object = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
    coracle_json::from_value(object).expect("a Service")
}

/// Each endpoint is an address, a node and its readiness.
fn slice(endpoints: &[(&str, &str, bool)]) -> EndpointSlice {
    let endpoints: Vec<Value> = endpoints
        .iter()
        .map(|(address, node, ready)| {
            json!({"addresses": [address], "nodeName": node, "conditions": {"ready": ready, "serving": ready}})
        })
        .collect();
    coracle_json::from_value(json!({
        "metadata": {"name": "web-1", "namespace": "default"},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
        "endpoints": endpoints,
    }))
    .expect("an EndpointSlice")
}

fn name() -> ServiceName {
    ServiceName::new("default", "web")
}

/// The table without its base chains and sets.
fn service_rules_text(planner: &Planner) -> String {
    let base = Planner::new(planner.settings().clone()).full_table();
    let mut parts = planner.full_table();
    parts.chains.retain(|name, _| !base.chains.contains_key(name));
    parts.sets.retain(|name, _| !base.sets.contains_key(name) || parts.elements.keys().any(|(set, _)| set == name));
    Table { family: Family::Ip, name: "t".to_owned(), parts }.to_string()
}

fn check(spec: Value, slices: &[EndpointSlice], expect: Expect) {
    let mut planner = planner();
    let slices: Vec<&EndpointSlice> = slices.iter().collect();
    let changes = planner.set(&name(), Some(&service(spec.clone())), &slices);
    expect.assert_eq(&service_rules_text(&planner));
    assert!(!changes.is_empty() || planner.services().count() == 0);
    assert_eq!(planner.set(&name(), Some(&service(spec)), &slices), [], "an unchanged Service causes no changes");
    planner.set(&name(), None, &[]);
    assert_eq!(planner.full_table(), planner_base(), "a deleted Service leaves no rules");
}

fn planner_base() -> Parts {
    planner().full_table()
}

fn ports() -> Value {
    json!([{"name": "http", "port": 80, "protocol": "TCP"}])
}

fn two() -> Vec<EndpointSlice> {
    vec![slice(&[("10.244.0.5", "node-1", true), ("10.244.1.5", "node-2", true)])]
}

#[test]
fn the_table_without_services() {
    let table = Table { family: Family::Ip, name: "coracle-proxy".to_owned(), parts: planner_base() };
    expect![[r#"
        table ip coracle-proxy {
        	set cluster-ips {
        		type ipv4_addr;
        	}
        	map firewall-ips {
        		type ipv4_addr . inet_proto . inet_service : verdict;
        	}
        	set hairpins {
        		type ipv4_addr . ipv4_addr;
        	}
        	set host-listeners {
        		type ipv4_addr . inet_proto . inet_service;
        	}
        	map no-endpoint-nodeports {
        		type inet_proto . inet_service : verdict;
        	}
        	map no-endpoint-services {
        		type ipv4_addr . inet_proto . inet_service : verdict;
        	}
        	set other-nodes {
        		type ipv4_addr;
        	}
        	map service-ips {
        		type ipv4_addr . inet_proto . inet_service : verdict;
        	}
        	map service-nodeports {
        		type inet_proto . inet_service : verdict;
        	}
        	chain cluster-ips-check {
        		ip daddr @cluster-ips reject comment "Reject traffic to invalid ports of ClusterIPs"
        		ip daddr 10.96.0.0/12 drop comment "Drop traffic to unallocated ClusterIPs"
        	}
        	chain filter-forward {
        		type filter hook forward priority 0;
        		ct state new jump service-endpoints-check
        		ct state new jump cluster-ips-check
        		ct state invalid meta l4proto tcp ip saddr 10.244.0.0/24 drop
        		ct state invalid meta l4proto tcp ip daddr 10.244.0.0/24 drop
        	}
        	chain filter-input {
        		type filter hook input priority 0;
        		ct state new jump nodeport-endpoints-check
        		ct state new jump service-endpoints-check
        	}
        	chain filter-output {
        		type filter hook output priority 0;
        		ct state new jump service-endpoints-check
        		ct state new jump cluster-ips-check
        	}
        	chain filter-output-pre-dnat {
        		type filter hook output priority -110;
        		ct state new jump firewall-check
        	}
        	chain filter-prerouting-pre-dnat {
        		type filter hook prerouting priority -110;
        		ct state new jump firewall-check
        	}
        	chain firewall-check {
        		ip daddr . meta l4proto . th dport vmap @firewall-ips
        	}
        	chain mark-for-masquerade {
        		meta mark set meta mark or 0x4000
        	}
        	chain nat-output {
        		type nat hook output priority -100;
        		jump services
        	}
        	chain nat-postrouting {
        		type nat hook postrouting priority 100;
        		ct status dnat ip saddr . ip daddr @hairpins masquerade fully-random comment "an endpoint that calls its own Service"
        		meta mark & 0x4000 == 0x0 return
        		meta mark set meta mark xor 0x4000
        		masquerade fully-random
        	}
        	chain nat-prerouting {
        		type nat hook prerouting priority -100;
        		jump services
        	}
        	chain nodeport-endpoints-check {
        		fib daddr type local ip daddr != 127.0.0.0/8 ip daddr . meta l4proto . th dport != @host-listeners meta l4proto . th dport vmap @no-endpoint-nodeports
        	}
        	chain reject-chain {
        		reject
        	}
        	chain service-endpoints-check {
        		ip daddr . meta l4proto . th dport vmap @no-endpoint-services
        	}
        	chain services {
        		ip daddr . meta l4proto . th dport vmap @service-ips
        		fib daddr type local ip daddr . meta l4proto . th dport != @host-listeners meta l4proto . th dport vmap @service-nodeports
        	}
        }
    "#]]
    .assert_eq(&table.to_string());
}

#[test]
fn a_cluster_ip_with_two_endpoints() {
    check(
        json!({"clusterIP": "10.96.0.10", "ports": ports()}),
        &two(),
        expect![[r#"
            table ip t {
            	set cluster-ips {
            		type ipv4_addr;
            		elements = {
            			10.96.0.10
            		};
            	}
            	set hairpins {
            		type ipv4_addr . ipv4_addr;
            		elements = {
            			10.244.0.5 . 10.244.0.5,
            			10.244.1.5 . 10.244.1.5
            		};
            	}
            	map service-ips {
            		type ipv4_addr . inet_proto . inet_service : verdict;
            		elements = {
            			10.96.0.10 . tcp . 80 : goto service-M0HGKM0Q941TF-default/web/tcp/http
            		};
            	}
            	chain service-M0HGKM0Q941TF-default/web/tcp/http {
            		ip daddr 10.96.0.10/32 ip saddr != 10.244.0.0/24 jump mark-for-masquerade
            		meta l4proto tcp numgen random mod 2 0 dnat to 10.244.0.5:8080
            		meta l4proto tcp dnat to 10.244.1.5:8080
            	}
            }
        "#]],
    );
}

#[test]
fn session_affinity_has_a_chain_per_endpoint() {
    let spec = json!({"clusterIP": "10.96.0.10", "ports": ports(), "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}}});
    check(
        spec,
        &two(),
        expect![[r#"
            table ip t {
            	set affinity-8997B1ZTZBZC9-default/web/tcp/http__10.244.1.5/8080/60s {
            		type ipv4_addr;
            		flags dynamic,timeout;
            		timeout 60s;
            	}
            	set affinity-994AB6E3TC0B9-default/web/tcp/http__10.244.0.5/8080/60s {
            		type ipv4_addr;
            		flags dynamic,timeout;
            		timeout 60s;
            	}
            	set cluster-ips {
            		type ipv4_addr;
            		elements = {
            			10.96.0.10
            		};
            	}
            	set hairpins {
            		type ipv4_addr . ipv4_addr;
            		elements = {
            			10.244.0.5 . 10.244.0.5,
            			10.244.1.5 . 10.244.1.5
            		};
            	}
            	map service-ips {
            		type ipv4_addr . inet_proto . inet_service : verdict;
            		elements = {
            			10.96.0.10 . tcp . 80 : goto service-M0HGKM0Q941TF-default/web/tcp/http
            		};
            	}
            	chain endpoint-D5RFZPVMYMVV5-default/web/tcp/http__10.244.0.5/8080 {
            		update @affinity-994AB6E3TC0B9-default/web/tcp/http__10.244.0.5/8080/60s { ip saddr }
            		meta l4proto tcp dnat to 10.244.0.5:8080
            	}
            	chain endpoint-RQWS6FZ6HCHA6-default/web/tcp/http__10.244.1.5/8080 {
            		update @affinity-8997B1ZTZBZC9-default/web/tcp/http__10.244.1.5/8080/60s { ip saddr }
            		meta l4proto tcp dnat to 10.244.1.5:8080
            	}
            	chain service-M0HGKM0Q941TF-default/web/tcp/http {
            		ip daddr 10.96.0.10/32 ip saddr != 10.244.0.0/24 jump mark-for-masquerade
            		ip saddr @affinity-994AB6E3TC0B9-default/web/tcp/http__10.244.0.5/8080/60s goto endpoint-D5RFZPVMYMVV5-default/web/tcp/http__10.244.0.5/8080
            		ip saddr @affinity-8997B1ZTZBZC9-default/web/tcp/http__10.244.1.5/8080/60s goto endpoint-RQWS6FZ6HCHA6-default/web/tcp/http__10.244.1.5/8080
            		numgen random mod 2 vmap { 0 : goto endpoint-D5RFZPVMYMVV5-default/web/tcp/http__10.244.0.5/8080, 1 : goto endpoint-RQWS6FZ6HCHA6-default/web/tcp/http__10.244.1.5/8080 }
            	}
            }
        "#]],
    );
}

#[test]
fn a_node_port_masquerades() {
    let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.10",
        "ports": [{"name": "http", "port": 80, "nodePort": 30080}]});
    check(
        spec,
        &[slice(&[("10.244.0.5", "node-1", true)])],
        expect![[r#"
        table ip t {
        	set cluster-ips {
        		type ipv4_addr;
        		elements = {
        			10.96.0.10
        		};
        	}
        	set hairpins {
        		type ipv4_addr . ipv4_addr;
        		elements = {
        			10.244.0.5 . 10.244.0.5
        		};
        	}
        	map service-ips {
        		type ipv4_addr . inet_proto . inet_service : verdict;
        		elements = {
        			10.96.0.10 . tcp . 80 : goto service-M0HGKM0Q941TF-default/web/tcp/http
        		};
        	}
        	map service-nodeports {
        		type inet_proto . inet_service : verdict;
        		elements = {
        			tcp . 30080 : goto external-M0HGKM0Q941TF-default/web/tcp/http
        		};
        	}
        	chain external-M0HGKM0Q941TF-default/web/tcp/http {
        		jump mark-for-masquerade
        		goto service-M0HGKM0Q941TF-default/web/tcp/http
        	}
        	chain service-M0HGKM0Q941TF-default/web/tcp/http {
        		ip daddr 10.96.0.10/32 ip saddr != 10.244.0.0/24 jump mark-for-masquerade
        		meta l4proto tcp dnat to 10.244.0.5:8080
        	}
        }
    "#]],
    );
}

#[test]
fn a_local_load_balancer_with_source_ranges() {
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.10", "externalTrafficPolicy": "Local",
        "externalIPs": ["192.0.2.7"], "loadBalancerSourceRanges": ["198.51.100.0/24"],
        "healthCheckNodePort": 31000, "ports": [{"name": "http", "port": 80, "nodePort": 30080}]});
    let mut with_status = service(spec.clone());
    with_status.status = coracle_json::from_value(json!({"loadBalancer": {"ingress": [
        {"ip": "203.0.113.1", "ipMode": "VIP"}, {"ip": "203.0.113.2", "ipMode": "Proxy"}]}}))
    .expect("a status");
    let mut planner = planner();
    let slices = two();
    planner.set(&name(), Some(&with_status), &slices.iter().collect::<Vec<_>>());
    expect![[r#"
        table ip t {
        	set cluster-ips {
        		type ipv4_addr;
        		elements = {
        			10.96.0.10
        		};
        	}
        	map firewall-ips {
        		type ipv4_addr . inet_proto . inet_service : verdict;
        		elements = {
        			203.0.113.1 . tcp . 80 : goto firewall-M0HGKM0Q941TF-default/web/tcp/http
        		};
        	}
        	set hairpins {
        		type ipv4_addr . ipv4_addr;
        		elements = {
        			10.244.0.5 . 10.244.0.5,
        			10.244.1.5 . 10.244.1.5
        		};
        	}
        	map service-ips {
        		type ipv4_addr . inet_proto . inet_service : verdict;
        		elements = {
        			10.96.0.10 . tcp . 80 : goto service-M0HGKM0Q941TF-default/web/tcp/http,
        			192.0.2.7 . tcp . 80 : goto external-M0HGKM0Q941TF-default/web/tcp/http,
        			203.0.113.1 . tcp . 80 : goto external-M0HGKM0Q941TF-default/web/tcp/http
        		};
        	}
        	map service-nodeports {
        		type inet_proto . inet_service : verdict;
        		elements = {
        			tcp . 30080 : goto external-M0HGKM0Q941TF-default/web/tcp/http
        		};
        	}
        	chain external-M0HGKM0Q941TF-default/web/tcp/http {
        		ip saddr 10.244.0.0/24 goto service-M0HGKM0Q941TF-default/web/tcp/http comment "short-circuit pod traffic"
        		fib saddr type local jump mark-for-masquerade comment "masquerade local traffic"
        		fib saddr type local goto service-M0HGKM0Q941TF-default/web/tcp/http comment "short-circuit local traffic"
        		goto local-M0HGKM0Q941TF-default/web/tcp/http
        	}
        	chain firewall-M0HGKM0Q941TF-default/web/tcp/http {
        		ip saddr 198.51.100.0/24 return
        		drop
        	}
        	chain local-M0HGKM0Q941TF-default/web/tcp/http {
        		ip daddr 10.96.0.10/32 ip saddr != 10.244.0.0/24 jump mark-for-masquerade
        		meta l4proto tcp dnat to 10.244.0.5:8080
        	}
        	chain service-M0HGKM0Q941TF-default/web/tcp/http {
        		ip daddr 10.96.0.10/32 ip saddr != 10.244.0.0/24 jump mark-for-masquerade
        		meta l4proto tcp numgen random mod 2 0 dnat to 10.244.0.5:8080
        		meta l4proto tcp dnat to 10.244.1.5:8080
        	}
        }
    "#]]
    .assert_eq(&service_rules_text(&planner));
    expect![[r#"
        {
            31000: HealthCheck {
                service: ServiceName {
                    namespace: "default",
                    name: "web",
                },
                local_endpoints: 1,
            },
        }
    "#]]
    .assert_debug_eq(&planner.health_checks());
}

#[test]
fn a_local_policy_without_local_endpoints_drops() {
    let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.10", "externalTrafficPolicy": "Local",
        "internalTrafficPolicy": "Local", "ports": [{"name": "http", "port": 80, "nodePort": 30080}]});
    check(
        spec,
        &[slice(&[("10.244.1.5", "node-2", true)])],
        expect![[r#"
        table ip t {
        	set cluster-ips {
        		type ipv4_addr;
        		elements = {
        			10.96.0.10
        		};
        	}
        	set hairpins {
        		type ipv4_addr . ipv4_addr;
        		elements = {
        			10.244.1.5 . 10.244.1.5
        		};
        	}
        	map no-endpoint-nodeports {
        		type inet_proto . inet_service : verdict;
        		elements = {
        			tcp . 30080 : drop
        		};
        	}
        	map no-endpoint-services {
        		type ipv4_addr . inet_proto . inet_service : verdict;
        		elements = {
        			10.96.0.10 . tcp . 80 : drop
        		};
        	}
        	map service-nodeports {
        		type inet_proto . inet_service : verdict;
        		elements = {
        			tcp . 30080 : goto external-M0HGKM0Q941TF-default/web/tcp/http
        		};
        	}
        	chain external-M0HGKM0Q941TF-default/web/tcp/http {
        		ip saddr 10.244.0.0/24 goto service-M0HGKM0Q941TF-default/web/tcp/http comment "short-circuit pod traffic"
        		fib saddr type local jump mark-for-masquerade comment "masquerade local traffic"
        		fib saddr type local goto service-M0HGKM0Q941TF-default/web/tcp/http comment "short-circuit local traffic"
        	}
        	chain service-M0HGKM0Q941TF-default/web/tcp/http {
        		ip daddr 10.96.0.10/32 ip saddr != 10.244.0.0/24 jump mark-for-masquerade
        		meta l4proto tcp dnat to 10.244.1.5:8080
        	}
        }
    "#]],
    );
}

#[test]
fn no_endpoints_reject() {
    let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.10", "ports": [{"port": 80, "nodePort": 30080}]});
    check(
        spec,
        &[],
        expect![[r#"
        table ip t {
        	set cluster-ips {
        		type ipv4_addr;
        		elements = {
        			10.96.0.10
        		};
        	}
        	map no-endpoint-nodeports {
        		type inet_proto . inet_service : verdict;
        		elements = {
        			tcp . 30080 : goto reject-chain
        		};
        	}
        	map no-endpoint-services {
        		type ipv4_addr . inet_proto . inet_service : verdict;
        		elements = {
        			10.96.0.10 . tcp . 80 : goto reject-chain
        		};
        	}
        }
    "#]],
    );
}

#[test]
fn skips_services_without_rules() {
    let mut planner = planner();
    let own = |spec| service(spec);
    let headless = own(json!({"clusterIP": "None", "ports": ports()}));
    let by_name = own(json!({"type": "ExternalName", "externalName": "example.com"}));
    let mut other = own(json!({"clusterIP": "10.96.0.10", "ports": ports()}));
    let label = ("service.kubernetes.io/service-proxy-name".to_owned(), "mine".to_owned());
    other.metadata.labels = Some([label].into());
    let ipv6 = own(json!({"clusterIP": "fd00::10", "clusterIPs": ["fd00::10"], "ports": ports()}));
    for service in [headless, by_name, other, ipv6] {
        assert_eq!(planner.set(&name(), Some(&service), &[]), []);
    }
}

/// The endpoints that the Service's chain translates to.
fn served(slices: &[EndpointSlice], spec: Value) -> Vec<String> {
    let mut planner = planner();
    planner.set(&name(), Some(&service(spec)), &slices.iter().collect::<Vec<_>>());
    let parts = planner.full_table();
    let exprs = parts.chains.values().flat_map(|chain| &chain.rules).flat_map(|rule| &rule.exprs);
    let targets = exprs.flat_map(|expr| match expr {
        Expr::Dnat { address, port } => vec![format!("{address}:{port}")],
        Expr::DnatRandom(targets) => targets.iter().map(ToString::to_string).collect(),
        _ => Vec::new(),
    });
    targets.collect()
}

fn slice_of(endpoints: Value) -> EndpointSlice {
    let mut slice = slice(&[]);
    slice.endpoints = coracle_json::from_value(endpoints).expect("endpoints");
    slice
}

#[test]
fn selects_endpoints_like_kube_proxy() {
    let spec = || json!({"clusterIP": "10.96.0.10", "ports": ports()});
    let terminating = json!({"addresses": ["10.244.0.7"],
        "conditions": {"ready": false, "serving": true, "terminating": true}});
    let unready = json!({"addresses": ["10.244.0.8"], "conditions": {"ready": false}});
    let unknown = json!({"addresses": ["10.244.0.9"]});
    let slices = [slice_of(json!([terminating, unready, unknown]))];
    assert_eq!(served(&slices, spec()), ["10.244.0.9:8080"], "ready endpoints, and those without conditions");
    let slices = [slice_of(json!([terminating, unready]))];
    assert_eq!(served(&slices, spec()), ["10.244.0.7:8080"], "terminating endpoints as a fallback");
    let hint = |address: &str, zone: &str| json!({"addresses": [address], "hints": {"forZones": [{"name": zone}]}});
    let slices = [slice_of(json!([hint("10.244.0.1", "zone-a"), hint("10.244.0.2", "zone-b")]))];
    assert_eq!(served(&slices, spec()), ["10.244.0.1:8080"], "endpoints hinted for the node's zone");
    let slices = [slice_of(json!([hint("10.244.0.2", "zone-b"), unknown]))];
    assert_eq!(served(&slices, spec()).len(), 2, "hints are ignored unless every endpoint has them");
    let bad = json!([{"addresses": ["not an address"]}, {"addresses": []}, {"addresses": ["fd00::1"]}]);
    assert_eq!(served(&[slice_of(bad)], spec()), [""; 0], "invalid addresses are skipped");
    let unspecified = json!({"addresses": ["10.244.0.6"], "conditions": {"ready": false, "terminating": true}});
    assert_eq!(served(&[slice_of(json!([unspecified]))], spec()), ["10.244.0.6:8080"], "serving defaults to true");
    let starting = json!({"addresses": ["10.244.0.7"], "conditions": {"ready": false, "serving": false}});
    let reused = [slice_of(json!([terminating])), slice_of(json!([starting]))];
    assert_eq!(served(&reused, spec()), [""; 0], "the address was reused by another pod");
    let twice = [slice_of(json!([unready, unknown])), slice_of(json!([unknown]))];
    assert_eq!(served(&twice, spec()), ["10.244.0.9:8080"], "an endpoint in two slices is deduplicated");
}

#[test]
fn first_service_by_name_wins_a_shared_address() {
    let mut planner = planner();
    let named = |name: &str, cluster_ip: &str| {
        let mut service = service(json!({"clusterIP": cluster_ip, "externalIPs": ["192.0.2.7"], "ports": ports()}));
        service.metadata.name = Some(name.to_owned());
        (ServiceName::new("default", name), service)
    };
    let slices = two();
    let slices: Vec<&EndpointSlice> = slices.iter().collect();
    let b = named("b", "10.96.0.2");
    let a = named("a", "10.96.0.1");
    planner.set(&b.0, Some(&b.1), &slices);
    let taken = planner.set(&a.0, Some(&a.1), &slices);
    assert!(taken.iter().any(
        |change| matches!(change, Change::DeleteElements { set, keys } if set == "service-ips" && keys.len() == 1)
    ));
    let released = planner.set(&a.0, None, &[]);
    let back = |change: &Change| match change {
        Change::AddElements { set, elements } => set == "service-ips" && elements.len() == 1,
        _ => false,
    };
    assert!(released.iter().any(back), "{released:?}");
}

#[test]
fn external_ips_cannot_hijack_a_cluster_ip() {
    // Outside of the known service CIDRs, as while a new one is being added.
    let mut planner = Planner::new(Settings { service_cidrs: Vec::new(), ..planner().settings().clone() });
    let slices = two();
    let slices: Vec<&EndpointSlice> = slices.iter().collect();
    let mut hijacker = service(json!({"clusterIP": "10.96.0.1", "externalIPs": ["10.96.0.2"],
        "ports": [{"name": "http", "port": 80, "protocol": "TCP"}, {"name": "more", "port": 81, "protocol": "TCP"}]}));
    hijacker.metadata.name = Some("a".to_owned());
    let hijacker_name = ServiceName::new("default", "a");
    let owner = service(json!({"clusterIP": "10.96.0.2", "ports": ports()}));
    let at_owner = |planner: &Planner| -> Vec<String> {
        let text = service_rules_text(planner);
        text.lines().map(str::trim).filter(|line| line.starts_with("10.96.0.2 .")).map(str::to_owned).collect()
    };
    planner.set(&hijacker_name, Some(&hijacker), &slices);
    assert_eq!(at_owner(&planner).len(), 2, "allowed while the address is not a ClusterIP");
    planner.set(&name(), Some(&owner), &slices);
    let elements = at_owner(&planner);
    assert!(elements.len() == 1 && elements[0].contains("default/web/tcp/http"), "{elements:?}");
    planner.set(&name(), Some(&owner), &[]);
    assert_eq!(at_owner(&planner), ["10.96.0.2 . tcp . 80 : goto reject-chain"], "without endpoints too");
    planner.set(&hijacker_name, Some(&hijacker), &slices);
    assert_eq!(at_owner(&planner).len(), 1, "regardless of the order of updates");
    planner.set(&name(), None, &[]);
    assert_eq!(at_owner(&planner).len(), 2);
}

#[test]
fn adding_an_endpoint_is_a_small_transaction() {
    let mut planner = planner();
    let many: Vec<(String, bool)> = (1..=100).map(|i| (format!("10.244.0.{i}"), true)).collect();
    let slice_with = |count: usize| {
        let endpoints: Vec<(&str, &str, bool)> =
            many.iter().take(count).map(|(address, ready)| (address.as_str(), "node-1", *ready)).collect();
        slice(&endpoints)
    };
    let spec = json!({"clusterIP": "10.96.0.10", "ports": ports()});
    planner.set(&name(), Some(&service(spec.clone())), &[&slice_with(99)]);
    let changes = planner.set(&name(), Some(&service(spec)), &[&slice_with(100)]);
    let kinds: Vec<&str> = changes
        .iter()
        .map(|change| match change {
            Change::AddChain { .. } => "add chain",
            Change::AddRule { .. } => "add rule",
            Change::FlushChain(_) => "flush chain",
            _ => "other",
        })
        .collect();
    assert_eq!(kinds, ["flush chain", "add rule", "add rule", "other"]);
}

#[test]
fn service_size_is_bounded() {
    let ports: Vec<Value> =
        (1..=20_000).map(|port| json!({"name": format!("p{port}"), "port": port, "protocol": "TCP"})).collect();
    let endpoints: Vec<Value> = (1..=110).map(|i| json!({"addresses": [format!("10.244.0.{i}")]})).collect();
    let mut slice = slice_of(json!(endpoints));
    slice.ports = coracle_json::from_value(json!(ports)).expect("ports");
    for affinity in ["None", "ClientIP"] {
        let spec = json!({"clusterIP": "10.96.0.10", "ports": ports, "sessionAffinity": affinity});
        let mut planner = planner();
        planner.set(&name(), Some(&service(spec)), &[&slice]);
        let served = 20_000 - planner.skipped_ports(&name());
        assert!((50..2000).contains(&served), "{served}");
        assert!(planner.full_table().chains.len() < 10_000);
    }
}

#[test]
fn detects_stale_udp_flows() {
    let mut planner = planner();
    let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.10",
        "ports": [{"name": "http", "port": 53, "protocol": "UDP", "nodePort": 30053}]});
    let mut endpoints = slice(&[("10.244.0.5", "node-1", true)]);
    for port in endpoints.ports.iter_mut().flatten() {
        port.protocol = Some("UDP".to_owned());
    }
    planner.set(&name(), Some(&service(spec)), &[&endpoints]);
    let stale = |destination: &str, translated: &str, local| {
        planner.is_stale_udp(destination.parse().expect("a socket"), translated.parse().expect("a socket"), local)
    };
    assert!(!stale("10.96.0.10:53", "10.244.0.5:8080", false));
    assert!(stale("10.96.0.10:53", "10.244.0.6:8080", false));
    assert!(stale("10.96.0.10:53", "10.96.0.10:53", false));
    assert!(stale("192.0.2.1:30053", "10.244.0.6:8080", true));
    assert!(!stale("192.0.2.9:30053", "192.0.2.9:30053", false));
    assert!(stale("10.96.0.99:53", "10.244.0.5:8080", false), "a deleted Service");
    assert!(!stale("8.8.8.8:53", "8.8.8.8:53", false));
}

#[test]
fn udp_flows_to_terminating_pods_are_kept() {
    let mut planner = planner();
    let spec = json!({"clusterIP": "10.96.0.10", "ports": [{"name": "http", "port": 53, "protocol": "UDP"}]});
    let draining =
        json!({"addresses": ["10.244.0.7"], "conditions": {"ready": false, "serving": true, "terminating": true}});
    let mut endpoints = slice_of(json!([{"addresses": ["10.244.0.5"]}, draining]));
    for port in endpoints.ports.iter_mut().flatten() {
        port.protocol = Some("UDP".to_owned());
    }
    planner.set(&name(), Some(&service(spec)), &[&endpoints]);
    let is_stale = |to: &str| {
        planner.is_stale_udp("10.96.0.10:53".parse().expect("a socket"), to.parse().expect("a socket"), false)
    };
    assert!(!is_stale("10.244.0.7:8080"));
    assert!(is_stale("10.244.0.8:8080"));
}

#[test]
fn host_sockets_are_exempt() {
    let socket = std::net::SocketAddr::from(([127, 0, 0, 1], 6443));
    let settings = Settings { host_sockets: vec![(Proto::Tcp, socket)], ..planner().settings().clone() };
    let table = Planner::new(settings).full_table();
    let exemption = Rule::exempt_host_socket(Family::Ip, Proto::Tcp, socket);
    for chain in ["services", "firewall-check", "service-endpoints-check", "nodeport-endpoints-check"] {
        assert_eq!(table.chains[chain].rules.first(), exemption.as_ref(), "{chain}");
    }
}

#[test]
fn only_services_with_many_endpoints_get_a_map() {
    let has_map = |count: u8| {
        let endpoints: Vec<Value> =
            (1..=count).map(|host| json!({"addresses": [format!("10.244.0.{host}")]})).collect();
        let mut planner = planner();
        let spec = json!({"clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"], "ports": ports()});
        planner.set(&name(), Some(&service(spec)), &[&slice_of(json!(endpoints))]);
        let parts = planner.full_table();
        let mut exprs = parts.chains.values().flat_map(|chain| &chain.rules).flat_map(|rule| &rule.exprs);
        exprs.any(|expr| matches!(expr, Expr::DnatRandom(_)))
    };
    assert_eq!([8, 9].map(has_map), [false, true]);
}
