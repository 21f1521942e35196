//! Real traffic through Services, between real network namespaces, in every proxy mode.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod corners;
mod modes;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_cri::{PodNetwork, PodNetworkRequest};
use coracle_host_net::lab::{self, Namespace};
use coracle_host_net::{HostNet as _, Kernel};
use coracle_json::{Value, json};
use coracle_network::Network;
use coracle_nft::{ChainHook, Change, Expr, Family, Hook, Parts, Proto, Rule};
use coracle_proxy::{Config, Mode, Rules};

use crate::corners::{
    a_node_port_works_or_refuses_at_once, a_stray_segment_resets_no_connection, udp_flows_are_translated_after_a_repair,
};

const HOST: &str = "192.0.2.1";
const OUTSIDE: &str = "192.0.2.2";

/// A host with three pods, and an outside client.
struct Fixture {
    config: Config,
    host: Namespace,
    outside: Namespace,
    pods: Vec<Namespace>,
}

impl Fixture {
    fn new(mode: Mode) -> Fixture {
        let host = Namespace::new();
        let outside = Namespace::new();
        let pods: Vec<Namespace> = (0..3).map(|_| Namespace::new()).collect();
        let requests: Vec<PodNetworkRequest> = pods.iter().enumerate().map(|(i, pod)| request(i, pod)).collect();
        let path = outside.path().to_owned();
        host.block_on(async move || {
            uplink(&path).await;
            let config = coracle_network::Config {
                pod_cidrs: cidrs(&["10.244.0.0/24", "fd00:10:244::/64"]),
                service_cidrs: cidrs(&["10.96.0.0/12", "fd00:10:96::/112"]),
                ..Default::default()
            };
            let kernel = Arc::new(Kernel::new().expect("netlink"));
            let network = Network::start(config, kernel).await.expect("a network");
            for request in &requests {
                network.setup(request).await.expect("set up");
            }
        });
        for (i, pod) in pods.iter().enumerate() {
            pod.serve_tcp(80, &format!("pod{i}"));
            pod.serve_udp(53, &format!("pod{i}"));
        }
        Fixture { config: Config { mode, ..config() }, host, outside, pods }
    }

    /// Syncs as a proxy that starts with these objects.
    fn proxy(&self, objects: Vec<(Value, Vec<Value>)>) {
        self.proxy_then(objects, Vec::new());
    }

    /// The same, followed by a sync of the `later` objects.
    fn proxy_then(&self, objects: Vec<(Value, Vec<Value>)>, later: Vec<(Value, Vec<Value>)>) {
        let config = self.config.clone();
        self.host.block_on(async move || {
            let mut rules = Rules::new(&config, Arc::new(Kernel::new().expect("netlink")));
            let first = set(&mut rules, objects, &[]);
            rules.sync().await.expect("sync");
            if !later.is_empty() {
                set(&mut rules, later, &first);
                rules.sync().await.expect("sync");
            }
        });
    }

    fn replies(&self, from: &Namespace, to: &str, calls: usize) -> BTreeSet<String> {
        (0..calls).map(|_| from.call_tcp(to)).collect()
    }
}

fn config() -> Config {
    Config {
        node_name: "node-1".to_owned(),
        pod_cidrs: cidrs(&["10.244.0.0/24", "fd00:10:244::/64"]),
        service_cidrs: cidrs(&["10.96.0.0/12", "fd00:10:96::/112"]),
        ..Config::default()
    }
}

fn cidrs(texts: &[&str]) -> Vec<ipnet::IpNet> {
    texts.iter().map(|text| text.parse().expect("a CIDR")).collect()
}

fn set(rules: &mut Rules, objects: Vec<(Value, Vec<Value>)>, old: &[EndpointSlice]) -> Vec<EndpointSlice> {
    for slice in old {
        rules.set_slice(Some(slice), None);
    }
    let mut slices = Vec::new();
    for (service, of_service) in objects {
        let service: Service = coracle_json::from_value(service).expect("a Service");
        let name = service.metadata.name.clone().expect("a name");
        rules.set_service("default", &name, Some(Arc::new(service)));
        for slice in of_service {
            let slice: EndpointSlice = coracle_json::from_value(slice).expect("a slice");
            rules.set_slice(None, Some(&Arc::new(slice.clone())));
            slices.push(slice);
        }
    }
    slices
}

fn service(name: &str, cluster_ip: &str, spec: Value) -> Value {
    let mut merged = json!({"clusterIP": cluster_ip, "ports": [{"name": "http", "port": 8000, "nodePort": 30080}]});
    for (key, value) in spec.as_object().expect("an object") {
        merged[key] = value.clone();
    }
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": merged})
}

fn slice(service: &str, port: Value, pods: &[usize]) -> Value {
    let endpoints: Vec<Value> =
        pods.iter().map(|pod| json!({"addresses": [format!("10.244.0.{}", pod + 2)], "nodeName": "node-1"})).collect();
    json!({"metadata": {"name": format!("{service}-1"), "namespace": "default",
        "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "ports": [port], "endpoints": endpoints})
}

fn http() -> Value {
    json!({"name": "http", "port": 80})
}

fn request(i: usize, pod: &Namespace) -> PodNetworkRequest {
    PodNetworkRequest {
        sandbox_id: format!("sandbox-{i}"),
        pod_name: format!("pod{i}"),
        pod_namespace: "default".to_owned(),
        pod_uid: format!("uid-{i}"),
        netns_path: pod.path().display().to_string(),
        port_mappings: Vec::new(),
        ..PodNetworkRequest::default()
    }
}

async fn uplink(outside: &Path) {
    lab::add_uplink(outside, 1500, HOST, OUTSIDE).await;
    lab::ip_in(outside, &format!("route add 203.0.113.0/24 via {HOST}"));
    // The host needs a route too: iptables filters only packets that it can route.
    lab::ip(&format!("route add 203.0.113.0/24 via {OUTSIDE}"));
}

fn strings(items: &[&str]) -> BTreeSet<String> {
    items.iter().map(|item| (*item).to_owned()).collect()
}

/// Set when the tests run in a guest, whose kernel has IPVS.
const IN_GUEST: &str = "CORACLE_TEST_IN_GUEST";

fn modes() -> Vec<Mode> {
    if std::env::var_os(IN_GUEST).is_some() { vec![Mode::Ipvs] } else { vec![Mode::Nftables, Mode::Iptables] }
}

macro_rules! in_every_mode {
    ($($name:ident),* $(,)?) => {
        mod scenario {$(
            #[test]
            fn $name() {
                for mode in crate::modes() {
                    println!("in mode {}", mode.name());
                    crate::$name(&crate::Fixture::new(mode));
                }
            }
        )*}
    };
}

in_every_mode!(
    cluster_ip_balances_traffic_from_every_source,
    an_endpoint_can_be_on_the_host,
    node_ports_are_served_on_every_address,
    the_local_policy_keeps_the_client_address,
    load_balancer_source_ranges_are_enforced,
    a_load_balancer_on_the_nodes_address,
    session_affinity_keeps_a_client_at_one_endpoint,
    without_endpoints_connections_are_refused,
    udp_flows_move_off_a_removed_endpoint,
    unanswered_tcp_flows_move_off_a_dead_node,
    dual_stack_services,
    a_program_of_the_host_keeps_its_port,
    a_node_port_works_or_refuses_at_once,
    a_stray_segment_resets_no_connection,
    udp_flows_are_translated_after_a_repair,
);

fn cluster_ip_balances_traffic_from_every_source(fixture: &Fixture) {
    fixture.proxy(vec![(service("web", "10.96.0.1", json!({})), vec![slice("web", http(), &[0, 1])])]);
    let to = "10.96.0.1:8000";
    assert_eq!(fixture.replies(&fixture.pods[2], to, 40), strings(&["pod0 10.244.0.4", "pod1 10.244.0.4"]));
    assert_eq!(fixture.replies(&fixture.host, to, 40), strings(&["pod0 10.244.0.1", "pod1 10.244.0.1"]));
    let hairpin = fixture.replies(&fixture.pods[0], to, 40);
    assert_eq!(hairpin, strings(&["pod0 10.244.0.1", "pod1 10.244.0.2"]), "a pod reaches itself too");
    assert_eq!(
        fixture.pods[2].call_tcp("10.96.0.1:8001"),
        "ConnectionRefused",
        "a port that the Service does not have"
    );
    assert_eq!(fixture.host.call_tcp("10.96.0.1:8001"), "ConnectionRefused");
}

/// As those of the API server and of cluster DNS are.
fn an_endpoint_can_be_on_the_host(fixture: &Fixture) {
    fixture.host.serve_tcp(80, "host");
    for address in [HOST, "10.244.0.1"] {
        let mut endpoints = slice("web", http(), &[0]);
        endpoints["endpoints"][0]["addresses"] = json!([address]);
        fixture.proxy(vec![(service("web", "10.96.0.1", json!({})), vec![endpoints])]);
        for client in [&fixture.host, &fixture.pods[0]] {
            let reply = client.call_tcp("10.96.0.1:8000");
            assert!(reply.starts_with("host "), "{address}: {reply}");
        }
    }

    // A firewall sees the port of the endpoint, and not that of the Service.
    fixture.host.block_on(async || {
        let refuse = Rule::new(vec![Expr::L4Proto(Proto::Tcp), Expr::DestinationPort(80), Expr::Reject]);
        let mut firewall = Parts::default();
        firewall.base_chain("input", ChainHook::filter(Hook::Input, 0), vec![refuse]);
        let changes = [vec![Change::ReplaceTable], firewall.changes_from_empty()].concat();
        Kernel::new().expect("netlink").apply(Family::Ip, "wall", &changes).await.expect("a firewall");
    });
    assert_eq!(fixture.pods[0].call_tcp("10.96.0.1:8000"), "ConnectionRefused");
    assert_eq!(fixture.outside.call_tcp(&format!("{HOST}:30080")), "ConnectionRefused");
}

fn node_ports_are_served_on_every_address(fixture: &Fixture) {
    let spec = json!({"type": "NodePort"});
    fixture.proxy(vec![(service("web", "10.96.0.1", spec), vec![slice("web", http(), &[0])])]);
    assert_eq!(fixture.outside.call_tcp(&format!("{HOST}:30080")), "pod0 10.244.0.1");
    assert_eq!(fixture.host.call_tcp(&format!("{HOST}:30080")), "pod0 10.244.0.1");
    assert_eq!(fixture.host.call_tcp("127.0.0.1:30080"), "pod0 10.244.0.1");
    assert_eq!(fixture.pods[1].call_tcp(&format!("{HOST}:30080")), "pod0 10.244.0.1");
    assert_eq!(fixture.pods[1].call_tcp("10.244.0.1:30080"), "pod0 10.244.0.1");
    assert_eq!(fixture.pods[0].call_tcp(&format!("{HOST}:30080")), "pod0 10.244.0.1");
}

fn the_local_policy_keeps_the_client_address(fixture: &Fixture) {
    let spec = json!({"type": "NodePort", "externalTrafficPolicy": "Local", "externalIPs": ["203.0.113.9"]});
    fixture.proxy(vec![(service("web", "10.96.0.1", spec), vec![slice("web", http(), &[0])])]);
    assert_eq!(fixture.outside.call_tcp(&format!("{HOST}:30080")), format!("pod0 {OUTSIDE}"));
    assert_eq!(fixture.outside.call_tcp("203.0.113.9:8000"), format!("pod0 {OUTSIDE}"));
    assert_eq!(fixture.pods[1].call_tcp("203.0.113.9:8000"), "pod0 10.244.0.3");
}

fn load_balancer_source_ranges_are_enforced(fixture: &Fixture) {
    let with_ranges = |ranges: Value| {
        let spec = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges});
        let mut service = service("web", "10.96.0.1", spec);
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.9"}]}});
        vec![(service, vec![slice("web", http(), &[0])])]
    };
    fixture.proxy(with_ranges(json!(["198.51.100.0/24"])));
    assert_eq!(fixture.outside.call_tcp("203.0.113.9:8000"), "TimedOut");
    fixture.proxy(with_ranges(json!([format!("{OUTSIDE}/32")])));
    assert_eq!(fixture.outside.call_tcp("203.0.113.9:8000"), "pod0 10.244.0.1");

    let mut without_endpoints = with_ranges(json!([format!("{OUTSIDE}/32")]));
    without_endpoints[0].1.clear();
    fixture.proxy(without_endpoints);
    // The redirect to the client's own link would use up the rate limit of ICMP errors.
    fixture.host.run(|| std::fs::write("/proc/sys/net/ipv4/conf/uplink/send_redirects", "0").expect("a sysctl"));
    assert_eq!(fixture.outside.call_tcp("203.0.113.9:8000"), "ConnectionRefused");
}

fn a_load_balancer_on_the_nodes_address(fixture: &Fixture) {
    let web = |policy: &str, sources: &str, pod: usize| {
        let mut service = service("web", "10.96.0.1", json!({"type": "LoadBalancer", "externalTrafficPolicy": policy}));
        service["metadata"]["annotations"] = json!({"service.beta.kubernetes.io/load-balancer-source-ranges": sources});
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": HOST}]}});
        vec![(service, vec![slice("web", http(), &[pod])])]
    };
    fixture.host.serve_tcp(22, "host");
    fixture.proxy(web("Cluster", "0.0.0.0/0", 0));
    for client in [&fixture.outside, &fixture.host, &fixture.pods[0], &fixture.pods[1]] {
        assert_eq!(client.call_tcp(&format!("{HOST}:8000")), "pod0 10.244.0.1");
    }
    assert_eq!(fixture.outside.call_tcp(&format!("{HOST}:30080")), "pod0 10.244.0.1");
    assert_eq!(fixture.outside.call_tcp(&format!("{HOST}:22")), format!("host {OUTSIDE}"));
    assert_eq!(fixture.pods[1].call_tcp("10.96.0.1:8000"), "pod0 10.244.0.3");
    fixture.proxy(web("Local", &format!("198.51.100.0/24, {OUTSIDE}/32"), 1));
    assert_eq!(fixture.outside.call_tcp(&format!("{HOST}:8000")), format!("pod1 {OUTSIDE}"));
    assert_eq!(fixture.pods[2].call_tcp(&format!("{HOST}:8000")), "TimedOut");
}

fn a_program_of_the_host_keeps_its_port(fixture: &Fixture) {
    let web = || service("web", "10.96.0.1", json!({"type": "NodePort", "externalIPs": [HOST]}));
    let replies = || [8000, 30080].map(|port| fixture.outside.call_tcp(&format!("{HOST}:{port}"))[..4].to_owned());
    fixture.proxy(vec![(web(), vec![slice("web", http(), &[0])])]);
    assert_eq!(replies(), ["pod0"; 2]);
    [8000, 30080].into_iter().for_each(|port| fixture.host.serve_tcp(port, "host"));
    for slices in [vec![slice("web", http(), &[0])], Vec::new()] {
        fixture.proxy(vec![(web(), slices)]);
        assert_eq!(replies(), ["host"; 2], "neither redirected nor refused");
    }
}

fn session_affinity_keeps_a_client_at_one_endpoint(fixture: &Fixture) {
    let spec = json!({"sessionAffinity": "ClientIP"});
    let slices = vec![slice("web", http(), &[0, 1, 2])];
    fixture.proxy_then(
        vec![(service("web", "10.96.0.1", json!({})), slices.clone())],
        vec![(service("web", "10.96.0.1", spec.clone()), slices.clone())],
    );
    let sticky = fixture.replies(&fixture.host, "10.96.0.1:8000", 20);
    assert_eq!(sticky.len(), 1, "{sticky:?}");

    let clients = [&fixture.host, &fixture.pods[0], &fixture.pods[1], &fixture.pods[2]];
    let before = clients.map(|client| client.call_tcp("10.96.0.1:8000"));
    for _ in 0..3 {
        fixture.proxy(vec![(service("web", "10.96.0.1", spec.clone()), slices.clone())]);
        assert_eq!(clients.map(|client| client.call_tcp("10.96.0.1:8000")), before, "after a restart");
    }

    fixture.proxy(vec![(service("web", "10.96.0.1", json!({})), slices)]);
    assert_eq!(fixture.replies(&fixture.host, "10.96.0.1:8000", 60).len(), 3);
}

fn without_endpoints_connections_are_refused(fixture: &Fixture) {
    let spec = json!({"type": "NodePort"});
    fixture.proxy_then(
        vec![(service("web", "10.96.0.1", spec.clone()), vec![slice("web", http(), &[0])])],
        vec![(service("web", "10.96.0.1", spec), Vec::new())],
    );
    assert_eq!(fixture.pods[1].call_tcp("10.96.0.1:8000"), "ConnectionRefused");
    assert_eq!(fixture.host.call_tcp("10.96.0.1:8000"), "ConnectionRefused");
    assert_eq!(fixture.outside.call_tcp(&format!("{HOST}:30080")), "ConnectionRefused");
    assert_eq!(fixture.pods[1].call_udp("10.96.0.1:8000", 0), "ConnectionRefused");
}

fn udp_flows_move_off_a_removed_endpoint(fixture: &Fixture) {
    let udp = json!([{"name": "dns", "port": 53, "protocol": "UDP"}]);
    let dns = || service("dns", "10.96.0.10", json!({"ports": udp}));
    let port = json!({"name": "dns", "port": 53, "protocol": "UDP"});
    fixture.proxy(vec![(dns(), vec![slice("dns", port.clone(), &[0])])]);
    assert_eq!(fixture.pods[2].call_udp("10.96.0.10:53", 5353), "pod0 10.244.0.4");
    fixture.proxy_then(
        vec![(dns(), vec![slice("dns", port.clone(), &[0])])],
        vec![(dns(), vec![slice("dns", port, &[1])])],
    );
    assert_eq!(fixture.pods[2].call_udp("10.96.0.10:53", 5353), "pod1 10.244.0.4", "from the same port");
}

fn unanswered_tcp_flows_move_off_a_dead_node(fixture: &Fixture) {
    lab::ip_in(fixture.outside.path(), "route add blackhole 203.0.113.9");
    let web = |live_pods: &[usize]| {
        let mut dead = slice("web", http(), &[]);
        dead["metadata"]["name"] = json!("web-dead");
        dead["endpoints"] = json!([{"addresses": ["203.0.113.9"], "nodeName": "dead"}]);
        vec![(service("web", "10.96.0.1", json!({})), vec![dead, slice("web", http(), live_pods)])]
    };
    let connects_within = |time: Duration| {
        fixture.pods[2].block_on(async move || {
            let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
            socket.bind(([0, 0, 0, 0], 5000).into()).expect("bind");
            let connect = socket.connect(([10, 96, 0, 1], 8000).into());
            tokio::time::timeout(time, connect).await.map(|stream| stream.expect("a connection")).is_ok()
        })
    };
    fixture.proxy(web(&[]));
    assert!(!connects_within(Duration::from_millis(300)));

    let config = fixture.config.clone();
    fixture.host.block_on(async move || {
        let mut rules = Rules::new(&config, Arc::new(Kernel::new().expect("netlink")));
        set(&mut rules, web(&[0]), &[]);
        rules.set_unreachable_nodes(&strings(&["dead"]));
        rules.sync().await.expect("sync");
    });
    assert!(connects_within(Duration::from_secs(20)), "from the same port");
    let live = [[10, 244, 0, 2].into()].into();
    let delete = async move || Kernel::new().expect("netlink").delete_unanswered_tcp_flows(&live).await;
    assert_eq!(fixture.host.block_on(delete).expect("delete"), 0, "an answered flow stays");
}

fn dual_stack_services(fixture: &Fixture) {
    let spec = json!({"type": "NodePort", "clusterIPs": ["10.96.0.1", "fd00:10:96::1"]});
    let mut v6 = slice("web", http(), &[]);
    v6["metadata"]["name"] = json!("web-v6");
    v6["addressType"] = json!("IPv6");
    v6["endpoints"] = json!([{"addresses": ["fd00:10:244::2"]}]);
    fixture.proxy(vec![(service("web", "10.96.0.1", spec), vec![slice("web", http(), &[0]), v6])]);
    // First, because the host also answers with a redirect, which the pod must ignore.
    assert_eq!(fixture.pods[1].call_tcp("[fd00:10:96::1]:8001"), "ConnectionRefused");
    assert_eq!(fixture.pods[1].call_tcp("10.96.0.1:8000"), "pod0 10.244.0.3");
    assert_eq!(fixture.pods[1].call_tcp("[fd00:10:96::1]:8000"), "pod0 fd00:10:244::3");
    assert_eq!(fixture.host.call_tcp("[fd00:10:96::1]:8000"), "pod0 fd00:10:244::1");
    assert_eq!(fixture.pods[0].call_tcp("[fd00:10:96::1]:8000"), "pod0 fd00:10:244::1", "hairpin");
    assert_eq!(fixture.pods[1].call_tcp("[fd00:10:244::1]:30080"), "pod0 fd00:10:244::1", "the node port");
    assert_eq!(fixture.host.call_tcp("[::1]:30080"), "ConnectionRefused");
}
