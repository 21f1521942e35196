//! Both halves of the controller against a fake API server, whose writes can fail.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Api, Informer, ListParams};
use coracle_fake_api::FakeApi;
use coracle_ingress::{agent, control_plane};
use coracle_json::{Value, json};
use coracle_plan_routes::{Ledger, Model, Translation, class};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const INGRESSES: &str = "/apis/networking.k8s.io/v1/ingresses";
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a cluster with one node, and an Ingress in each of the namespaces `a` and `b`.
fn cluster() -> FakeApi {
    let api = FakeApi::default();
    api.add(node("192.0.2.1"));
    api.add(json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": {"name": class::NAME}, "spec": {"controller": class::CONTROLLER}}));
    for namespace in ["a", "b"] {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let rule = json!({"host": format!("{namespace}.test"),
            "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
        api.add(json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": "web", "namespace": namespace, "uid": namespace},
            "spec": {"ingressClassName": class::NAME, "rules": [rule]}}));
        api.add(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": namespace},
            "spec": {"clusterIP": "10.96.0.2", "ports": [{"port": 80, "protocol": "TCP"}]}}));
    }
    api
}

fn node(address: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "first"},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]}})
}

fn address(api: &FakeApi, namespace: &str) -> String {
    let ingress = api.get(INGRESSES, namespace, "web").expect("an Ingress");
    ingress["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().unwrap_or_default().to_owned()
}

fn ledger(api: &FakeApi) -> Option<String> {
    api.get("/api/v1/configmaps", Ledger::NAMESPACE, Ledger::NAME).map(|ledger| ledger["data"].to_string())
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let poll = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.expect(what);
}

async fn with_controller(api: &FakeApi, test: impl Future<Output = ()>) {
    let nodes = Informer::start(Api::all(&api.client()), ListParams::default(), CancellationToken::new());
    tokio::select! {
        () = control_plane::run(api.client(), nodes, |_| true, None, None, Box::new(|_, _| {})) => panic!("the controller has ended"),
        () = test => {}
    }
}

#[tokio::test]
async fn a_failed_write_holds_up_no_other_and_is_retried() {
    let api = cluster();
    api.fail("PATCH /apis/networking.k8s.io/v1/namespaces/a/", 403);
    api.fail(&format!("POST /api/v1/namespaces/{}/configmaps", Ledger::NAMESPACE), 403);
    let test = async {
        until("the other status", || address(&api, "b") == "192.0.2.1" && api.failed_requests() >= 2).await;
        assert_eq!((address(&api, "a").as_str(), ledger(&api)), ("", None));

        api.recover();
        until("the status", || address(&api, "a") == "192.0.2.1").await;
        until("the ledger", || ledger(&api).is_some_and(|it| it.contains("a.test") && it.contains("b.test"))).await;
    };
    with_controller(&api, test).await;
}

#[tokio::test]
async fn a_node_behind_nat_has_no_address_for_clients() {
    let api = cluster();
    let mut hidden = node("10.0.0.5");
    hidden["metadata"] = json!({"name": "home", "annotations": {(coracle_well_known::names::BEHIND_NAT): "true"}});
    api.add(hidden);
    with_controller(&api, until("the status", || !address(&api, "a").is_empty())).await;
    assert_eq!(address(&api, "a"), "192.0.2.1");
}

#[tokio::test]
async fn addresses_follow_the_nodes_and_leave_with_the_class() {
    let api = cluster();
    let test = async {
        until("the first address", || address(&api, "a") == "192.0.2.1").await;
        api.add(node("192.0.2.2"));
        until("the new address", || ["a", "b"].iter().all(|it| address(&api, it) == "192.0.2.2")).await;

        let mut moved = api.get(INGRESSES, "a", "web").expect("an Ingress");
        moved["spec"]["ingressClassName"] = "other".into();
        api.add(moved);
        until("no address", || address(&api, "a").is_empty()).await;
        assert_eq!(address(&api, "b"), "192.0.2.2");
    };
    with_controller(&api, test).await;
}

#[tokio::test]
async fn changes_are_followed_while_a_write_fails_and_the_ledger_keeps_its_labels() {
    let api = cluster();
    api.add(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": Ledger::NAME,
        "namespace": Ledger::NAMESPACE, "labels": {"team": "a"}, "annotations": {"note": "b"}}}));
    api.fail("PATCH /apis/networking.k8s.io/v1/namespaces/a/", 403);
    let test = async {
        until("a failure", || api.failed_requests() > 0 && ledger(&api).is_some_and(|it| it.contains("b.test"))).await;
        api.delete(INGRESSES, "b", "web");
        until("the host's release", || ledger(&api).is_some_and(|it| !it.contains("b.test"))).await;
    };
    with_controller(&api, test).await;

    let ledger = api.get("/api/v1/configmaps", Ledger::NAMESPACE, Ledger::NAME).expect("the ledger");
    assert!(ledger["metadata"]["labels"]["team"] == "a" && ledger["metadata"]["annotations"]["note"] == "b");
}

#[tokio::test]
async fn a_nodes_model_leaves_out_the_endpoints_of_unreachable_nodes() {
    let api = cluster();
    api.add(json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "web", "namespace": "a", "labels": {"kubernetes.io/service-name": "web"}},
        "ports": [{"name": "", "port": 8080, "protocol": "TCP"}],
        "endpoints": [{"addresses": ["10.244.0.5"], "nodeName": "first"}, {"addresses": ["10.244.1.5"], "nodeName": "far"}]}));
    let (unreachable, unreachable_nodes) = watch::channel(Default::default());
    let (_unbound, unbound) = watch::channel(Default::default());
    let (models, model) = watch::channel(None::<Arc<Model>>);
    let has = |address: &str| format!("{:?}", *model.borrow()).contains(address);
    let test = async {
        until("both endpoints", || has("10.244.0.5") && has("10.244.1.5")).await;
        unreachable.send_replace(["far".to_owned()].into());
        until("one endpoint", || has("10.244.0.5") && !has("10.244.1.5")).await;
    };

    let config = agent::Config { node_name: "first".to_owned(), unreachable_nodes, kept_directory: None };
    tokio::select! {
        () = agent::run(config, api.client(), models, unbound) => panic!("the agent has ended"),
        () = with_controller(&api, test) => {}
    }
}

/// Gives `a` an ExternalName, and `b` an external IP, a node port and host ports on the nodes `first` and `far`.
fn add_translated_addresses(api: &FakeApi) {
    api.add(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "a"},
        "spec": {"type": "ExternalName", "externalName": "www.example.test"}}));
    api.add(json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "b", "annotations": {"coracle.local/share-with": "guest"}},
        "spec": {"externalIPs": ["203.0.113.1"], "ports": [{"port": 80, "nodePort": 20080}]}}));
    api.add(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "far"},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]}}));
    for (node, port) in [("first", 8001), ("far", 8002)] {
        let ports = json!([{"containerPort": 80, "hostPort": port}, {"containerPort": 80, "hostPort": 8003, "protocol": "UDP"}]);
        api.add(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node, "namespace": "b"},
            "spec": {"nodeName": node, "containers": [{"name": "c", "ports": ports}]}}));
    }
}

#[tokio::test]
async fn a_model_with_an_external_name_knows_the_addresses_of_other_namespaces() {
    let api = cluster();
    add_translated_addresses(&api);
    let (_unreachable, unreachable_nodes) = watch::channel(Default::default());
    let (_unbound, unbound) = watch::channel(Default::default());
    let (models, model) = watch::channel(None::<Arc<Model>>);
    let forbids = |address: &str, namespace: &str| {
        let model = model.borrow().clone().expect("a model");
        let all = Vec::from_iter(model.translations.values().map(Arc::as_ref));
        Translation::forbids(&all, address.parse().expect("an address"), address.starts_with("198."), namespace)
    };
    let test = async {
        until("a model", || model.borrow().is_some()).await;
        for address in ["203.0.113.1:80", "192.0.2.2:20080", "192.0.2.1:8001", "198.51.100.1:8001", "192.0.2.2:8002"] {
            assert!(forbids(address, "a") && !forbids(address, "b"), "{address}");
        }
        for address in ["203.0.113.1:81", "203.0.113.1:20080", "192.0.2.1:8002", "192.0.2.1:8003", "10.200.0.1:80"] {
            assert!(!forbids(address, "a"), "{address}");
        }
        assert!(!forbids("203.0.113.1:80", "guest"));

        api.add(json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "later"},
            "spec": {"cidrs": ["10.200.0.0/24"]}}));
        let mut ended = api.get("/api/v1/pods", "b", "far").expect("a pod");
        ended["status"] = json!({"phase": "Succeeded"});
        api.add(ended);
        until("both changes", || forbids("10.200.0.1:80", "a") && !forbids("192.0.2.2:8002", "a")).await;
    };

    let config = agent::Config { node_name: "first".to_owned(), unreachable_nodes, kept_directory: None };
    tokio::select! {
        () = agent::run(config, api.client(), models, unbound) => panic!("the agent has ended"),
        () = test => {}
    }
}
