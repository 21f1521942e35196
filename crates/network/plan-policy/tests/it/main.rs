//! The planner's tables, evaluated by a model of nftables.

mod generated;
mod kernel;
mod reference;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use coracle_json::{Value, json};
use coracle_nft::{Change, Family, Proto, Table};
use coracle_plan_policy::{LocalPod, Planner, RemotePod, RemotePods, Settings, Workload};
use kernel::{Kernel, Packet};

const WEB: &str = "10.244.0.2";
const REMOTE: &str = "10.244.1.2";

fn remote(pod: &Pod) -> Option<Arc<RemotePod>> {
    RemotePods::new("here").of(pod).map(Arc::new)
}

/// A planner, and the same objects for the reference.
struct Fixture {
    planner: Planner,
    local_pods: BTreeMap<IpAddr, LocalPod>,
    kernel: Kernel,
    cluster: reference::Cluster,
}

impl Fixture {
    fn new() -> Fixture {
        let settings = Settings { family: Family::Ip, bridge: "coracle0".to_owned() };
        let (local_pods, kernel, cluster) = Default::default();
        Fixture { planner: Planner::new(settings), local_pods, kernel, cluster }
    }

    /// With one local pod in the namespace `x`.
    fn with_web() -> Fixture {
        let mut fixture = Fixture::new();
        fixture.set_pod(WEB, Some(pod("x", WEB, json!({"app": "web"}), Vec::new())));
        fixture
    }

    fn set_namespace(&mut self, name: &str, labels: Value) {
        let object = coracle_json::from_value(json!({"metadata": {"name": name, "labels": labels}}));
        self.planner.set_namespace(name, Some(&object.expect("a Namespace")));
        self.cluster.namespaces.insert(name.to_owned(), labels);
    }

    fn set_policy(&mut self, namespace: &str, name: &str, spec: Option<Value>) {
        let object = spec.map(|spec| json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}));
        let typed = object.clone().map(|object| coracle_json::from_value(object).expect("a NetworkPolicy"));
        self.planner.set_policy(&ObjectKey::new(namespace, name), typed.as_ref());
        let key = (namespace.to_owned(), name.to_owned());
        self.cluster.policies.remove(&key);
        self.cluster.policies.extend(object.map(|object| (key, object)));
    }

    fn set_pod(&mut self, address: &str, object: Option<Value>) {
        let address = ip(address);
        let old = self.cluster.pods.remove(&address).map(typed);
        let new = object.clone().map(typed);
        self.cluster.pods.extend(object.map(|object| (address, object)));
        self.planner.set_pod(old.as_ref().and_then(remote).as_deref(), new.as_ref().and_then(remote).as_ref());
        self.local_pods.remove(&address);
        if let Some(pod) = new.filter(|_| is_local(address)) {
            let workload = Some(Arc::new(Workload::of(&pod)));
            self.local_pods.insert(address, LocalPod { namespace: pod.namespace().to_owned(), workload });
        }
        self.planner.set_local_pods(&self.local_pods);
    }

    /// Applies the next plan, which must lead to the same table as a rebuild.
    fn plan(&mut self) -> Vec<Change> {
        let changes = self.planner.plan();
        self.kernel.apply(changes.clone());
        assert_eq!(self.kernel.parts, self.planner.full_table());
        changes
    }

    fn accepts(&self, source: &str, destination: &str, protocol: Proto, port: u16) -> bool {
        self.kernel.evaluate("filter-forward", &packet(ip(source), ip(destination), Some(protocol), port)).0
    }

    fn text(&self) -> String {
        Table { family: Family::Ip, name: "policy".to_owned(), parts: self.kernel.parts.clone() }.to_string()
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn is_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if v4.octets().starts_with(&[10, 244, 0]))
}

fn packet(source: IpAddr, destination: IpAddr, protocol: Option<Proto>, port: u16) -> Packet {
    let from_bridge = is_local(source);
    let to_bridge = is_local(destination);
    Packet { source, destination, protocol, port, from_bridge, to_bridge, from_host: false, mark: 0 }
}

fn pod(namespace: &str, address: &str, labels: Value, ports: Vec<Value>) -> Value {
    let node = if is_local(ip(address)) { "here" } else { "there" };
    json!({"metadata": {"namespace": namespace, "name": address, "labels": labels},
        "spec": {"nodeName": node, "containers": [{"name": "main", "ports": ports}]},
        "status": {"phase": "Running", "podIPs": [{"ip": address}]}})
}

fn typed(pod: Value) -> Pod {
    coracle_json::from_value(pod).expect("a Pod")
}

fn ingress(rule: Value) -> Option<Value> {
    Some(json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [rule]}))
}

fn from_clients() -> Option<Value> {
    ingress(json!({"from": [{"podSelector": {"matchLabels": {"app": "client"}}}], "ports": [{"port": 80}]}))
}

#[test]
fn a_remote_pod_changes_one_element() {
    let mut fixture = Fixture::with_web();
    fixture.set_policy("x", "p", from_clients());
    fixture.plan();
    fixture.set_pod(REMOTE, Some(pod("x", REMOTE, json!({"app": "client"}), Vec::new())));
    assert!(matches!(&fixture.plan()[..], [Change::AddElements { elements, .. }] if elements.len() == 1));
    fixture.set_policy("y", "unrelated", from_clients());
    fixture.set_policy("x", "p", from_clients());
    assert_eq!(fixture.plan(), []);
    fixture.set_pod(REMOTE, None);
    assert!(matches!(&fixture.plan()[..], [Change::DeleteElements { keys, .. }] if keys.len() == 1));
}

#[test]
fn the_rules_per_connection_do_not_grow_with_the_policies() {
    let rules_met = |policies: u16| {
        let mut fixture = Fixture::with_web();
        for number in 1..=policies {
            let from = json!([{"podSelector": {"matchLabels": {"app": number.to_string()}}}]);
            fixture.set_policy("x", &number.to_string(), ingress(json!({"from": from, "ports": [{"port": number}]})));
        }
        fixture.set_pod(REMOTE, Some(pod("x", REMOTE, json!({"app": policies.to_string()}), Vec::new())));
        fixture.plan();
        assert_eq!(fixture.planner.take_warnings(), []);
        fixture.kernel.evaluate("filter-forward", &packet(ip(REMOTE), ip(WEB), Some(Proto::Tcp), policies))
    };
    assert_eq!([rules_met(1), rules_met(5000)], [(true, 7); 2]);
}

#[test]
fn only_the_current_holder_of_an_address_is_a_peer() {
    let client = pod("x", REMOTE, json!({"app": "client"}), Vec::new());
    let accepts = |pods: &[Value]| {
        let mut fixture = Fixture::with_web();
        fixture.set_policy("x", "p", from_clients());
        pods.iter().for_each(|pod| fixture.planner.set_pod(None, remote(&typed(pod.clone())).as_ref()));
        fixture.plan();
        fixture.accepts(REMOTE, WEB, Proto::Tcp, 80)
    };
    let changed = |part: &str, field: &str, value: Value| {
        let mut pod = client.clone();
        pod[part][field] = value;
        pod
    };
    assert!(accepts(std::slice::from_ref(&client)));
    assert!(!accepts(&[changed("status", "phase", json!("Succeeded"))]));
    assert!(!accepts(&[changed("spec", "hostNetwork", json!(true))]));
    let terminating = changed("metadata", "deletionTimestamp", json!("2026-01-01T00:00:00Z"));
    assert!(accepts(std::slice::from_ref(&terminating)));
    assert!(!accepts(&[terminating, pod("a", REMOTE, json!({}), Vec::new())]));
}

#[test]
fn a_sandbox_without_a_pod_is_isolated_where_its_namespace_has_policies() {
    let mut fixture = Fixture::new();
    fixture.set_policy("x", "p", ingress(json!({})));
    let unknown = LocalPod { namespace: "x".to_owned(), workload: None };
    fixture.planner.set_local_pods(&BTreeMap::from([(ip(WEB), unknown)]));
    fixture.plan();
    assert!(!fixture.accepts(REMOTE, WEB, Proto::Tcp, 80));
    assert!(fixture.accepts(WEB, REMOTE, Proto::Tcp, 80));
}

#[test]
fn cluster_dns_counts_as_a_coredns_pod_on_port_53() {
    const SERVER: &str = "10.244.1.1";
    let accepts = |rule: Value| {
        let mut fixture = Fixture::with_web();
        fixture.planner.set_dns_servers(&[ip(SERVER)]);
        fixture.set_policy("x", "p", Some(json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]})));
        fixture.plan();
        fixture.set_namespace("kube-system", json!({"kubernetes.io/metadata.name": "kube-system"}));
        fixture.plan();
        [(Proto::Udp, 53), (Proto::Tcp, 53), (Proto::Tcp, 22)].map(|(of, port)| fixture.accepts(WEB, SERVER, of, port))
    };
    let to = |app: &str| {
        json!([{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
            "podSelector": {"matchLabels": {"k8s-app": app}}}])
    };
    assert_eq!(accepts(json!({"to": to("kube-dns")})), [true, true, false]);
    assert_eq!(
        accepts(json!({"to": to("kube-dns"), "ports": [{"protocol": "UDP", "port": 53}]})),
        [true, false, false]
    );
    assert_eq!(accepts(json!({"ports": [{"port": "dns-tcp"}]})), [false, true, false]);
    assert_eq!(accepts(json!({"to": to("other")})), [false; 3]);
}

#[test]
fn the_dns_of_another_node_reaches_a_server_that_admits_coredns() {
    const SERVER: &str = "10.244.1.1";
    let accepts = |labels: Value| {
        let mut fixture = Fixture::with_web();
        fixture.planner.set_pod_cidrs(&["10.244.0.0/24".parse().expect("a CIDR")], &[].into());
        fixture.planner.set_dns_servers(&[ip("10.244.0.1"), ip(SERVER)]);
        fixture.set_namespace("kube-system", json!({}));
        let from = json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": labels}}]);
        let ports = json!([{"protocol": "UDP", "port": 53}, {"protocol": "UDP", "port": 8600}]);
        fixture.set_policy("x", "p", ingress(json!({"from": from, "ports": ports})));
        fixture.plan();

        let own = packet(ip("10.244.0.1"), ip(WEB), Some(Proto::Udp), 8600);
        let external = Packet { mark: coracle_nft::MARK_EXTERNAL, from_host: true, from_bridge: false, ..own };
        assert!(!fixture.kernel.evaluate("filter-output", &external).0, "the Ingress proxy is not DNS");
        [53, 8600, 22].map(|port| fixture.accepts(SERVER, WEB, Proto::Udp, port))
    };
    assert_eq!(accepts(json!({"k8s-app": "kube-dns"})), [true, true, false]);
    assert_eq!(accepts(json!({})), [true, false, false]);
    assert_eq!(accepts(json!({"k8s-app": "other"})), [false; 3]);
}

#[test]
fn the_ingress_controller_and_the_load_balancer_are_one_pod_on_every_node() {
    let admits = |from: Value| {
        let mut fixture = Fixture::with_web();
        let cidr = |text: &str| text.parse().expect("a CIDR");
        fixture.planner.set_pod_cidrs(&[cidr("10.244.0.0/24")], &[cidr("10.244.1.0/24")].into());
        fixture.set_policy("x", "p", ingress(json!({"from": [from], "ports": [{"port": 80}]})));
        fixture.plan();
        fixture.set_namespace("kube-system", json!({"kubernetes.io/metadata.name": "kube-system"}));
        fixture.plan();
        let from = |source: &str| packet(ip(source), ip(WEB), Some(Proto::Tcp), 80);
        let probe = Packet { from_host: true, from_bridge: false, ..from("10.244.0.1") };
        assert!(fixture.kernel.evaluate("filter-output", &probe).0, "the kubelet always passes");
        let mark = coracle_nft::MARK_INGRESS;
        [
            ("filter-output", Packet { mark, ..probe }),
            ("filter-forward", Packet { mark, ..from("192.0.2.9") }),
            ("filter-forward", from("10.244.1.255")),
        ]
        .map(|(chain, packet)| fixture.kernel.evaluate(chain, &packet).0)
    };
    let named =
        |name: &str| json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app.kubernetes.io/name": name}}});
    for peer in
        [json!({"namespaceSelector": {}}), named("coracle-ingress"), json!({"ipBlock": {"cidr": "10.244.0.0/16"}})]
    {
        assert_eq!(admits(peer.clone()), [true; 3], "{peer}");
    }
    for peer in [json!({"podSelector": {}}), named("other"), json!({"ipBlock": {"cidr": "192.0.2.0/24"}})] {
        assert_eq!(admits(peer.clone()), [false; 3], "{peer}");
    }
}

#[test]
fn a_connection_to_an_external_name_is_neither_the_proxy_nor_the_node() {
    let mut fixture = Fixture::with_web();
    fixture.planner.set_pod_cidrs(&["10.244.0.0/24".parse().expect("a CIDR")], &[].into());
    fixture.set_namespace("kube-system", json!({}));
    fixture.set_policy("x", "p", ingress(json!({"from": [{"namespaceSelector": {}}]})));
    fixture.plan();
    let admitted = [0, coracle_nft::MARK_INGRESS, coracle_nft::MARK_EXTERNAL].map(|mark| {
        let translated = packet(ip("192.0.2.10"), ip(WEB), Some(Proto::Tcp), 80);
        fixture.kernel.evaluate("filter-output", &Packet { mark, from_host: true, from_bridge: false, ..translated }).0
    });
    assert_eq!(admitted, [true, true, false]);
}

#[test]
fn bad_policies_allow_less_and_get_a_warning() {
    let mut fixture = Fixture::with_web();
    let block = json!({"cidr": "10.0.0.0/8", "except": ["10.244.0001.0/24"]});
    fixture.set_policy("x", "cidr", ingress(json!({"from": [{"ipBlock": block}]})));
    let ports: Vec<Value> = (1..1000).map(|port| json!({"port": port, "endPort": port + 1000})).collect();
    fixture.set_policy("x", "large", ingress(json!({"from": [{"podSelector": {}}], "ports": ports})));
    fixture.plan();
    let warnings = fixture.planner.take_warnings();
    let warnings: Vec<(&str, &str)> = warnings.iter().map(|warning| (&*warning.policy.name, warning.reason)).collect();
    assert_eq!(warnings, [("cidr", "InvalidCIDR"), ("large", "TooManyRules")]);
    assert!(!fixture.accepts(REMOTE, WEB, Proto::Tcp, 80));
}

#[test]
fn a_policy_over_budget_allows_nothing() {
    let mut fixture = Fixture::with_web();
    // Each port gets a set of its own, which repeats the ranges of the large block.
    let except = Vec::from_iter((0..1000).map(|hole| format!("10.{}.{}.1/32", hole / 250, hole % 250)));
    let mut rules = vec![json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": except}}], "ports": [{}]})];
    rules.extend(
        (1..250).map(
            |port| json!({"from": [{"ipBlock": {"cidr": format!("192.0.2.{port}/32")}}], "ports": [{"port": port}]}),
        ),
    );
    let mut spec = ingress(rules[0].clone());
    spec.as_mut().expect("a spec")["ingress"] = json!(rules);
    fixture.set_policy("x", "large", spec);
    fixture.plan();
    assert_eq!(Vec::from_iter(fixture.planner.take_warnings().iter().map(|warning| warning.reason)), ["SetAside"]);
    assert!(!fixture.accepts(REMOTE, WEB, Proto::Tcp, 80));

    fixture.set_policy("x", "large", ingress(rules[0].clone()));
    fixture.plan();
    assert!(fixture.accepts(REMOTE, WEB, Proto::Tcp, 80));
}

#[test]
fn a_policy_is_set_aside_if_it_needs_too_many_sets() {
    let mut fixture = Fixture::with_web();
    for (count, reasons) in [(5600, Vec::new()), (5800, vec!["SetAside"])] {
        // Each port gets a set of its own.
        let rules = Vec::from_iter((1..=count).map(|port| {
            let cidr = format!("198.18.{}.{}/32", port / 250, port % 250);
            json!({"from": [{"ipBlock": {"cidr": cidr}}], "ports": [{"port": port}]})
        }));
        fixture.set_policy("x", "many", Some(json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules})));
        fixture.plan();
        assert_eq!(Vec::from_iter(fixture.planner.take_warnings().iter().map(|warning| warning.reason)), reasons);
        assert_eq!(fixture.accepts("198.18.0.80", WEB, Proto::Tcp, 80), reasons.is_empty());
    }
}

#[test]
fn a_policy_is_set_aside_while_its_sets_hold_too_many_pods() {
    let mut fixture = Fixture::with_web();
    // Each port gets a set of its own, which holds every pod.
    let rules = Vec::from_iter((1..=500).map(|port| {
        let selector = json!({"matchExpressions": [{"key": format!("k{port}"), "operator": "DoesNotExist"}]});
        json!({"from": [{"podSelector": selector}], "ports": [{"port": port}]})
    }));
    fixture.set_policy("x", "wide", Some(json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules})));
    fixture.set_pod(REMOTE, Some(pod("x", REMOTE, json!({}), Vec::new())));

    for is_crowded in [false, true, false] {
        for address in (0..300).map(|index| format!("10.244.{}.{}", 2 + index / 200, 1 + index % 200)) {
            fixture.set_pod(&address, is_crowded.then(|| pod("x", &address, json!({}), Vec::new())));
        }
        fixture.plan();
        assert_eq!(fixture.planner.take_warnings().len(), usize::from(is_crowded));
        assert_eq!(fixture.accepts(REMOTE, WEB, Proto::Tcp, 80), !is_crowded);
    }
}
