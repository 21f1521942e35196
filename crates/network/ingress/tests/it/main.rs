//! Both halves of the controller against a fake API server, whose writes can fail.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Api, Informer, ListParams};
use coracle_fake_api::FakeApi;
use coracle_ingress::{agent, control_plane};
use coracle_json::{Value, json};
use coracle_plan_routes::{Ledger, Model, class};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const INGRESSES: &str = "/apis/networking.k8s.io/v1/ingresses";
const CLASSES: &str = "/apis/networking.k8s.io/v1/ingressclasses";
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
        () = control_plane::run(api.client(), nodes, |_| true) => panic!("the controller has ended"),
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
async fn disabling_can_be_repeated_after_a_failure() {
    let api = cluster();
    with_controller(&api, until("a status", || !address(&api, "a").is_empty() && ledger(&api).is_some())).await;

    api.fail("PATCH /apis/networking.k8s.io/v1/namespaces/a/", 403);
    control_plane::disable(&api.client()).await.expect_err("the status cannot be written");
    assert!(api.get(CLASSES, "", class::NAME).is_some());

    api.recover();
    control_plane::disable(&api.client()).await.expect("the second attempt");
    assert_eq!((address(&api, "a").as_str(), ledger(&api), api.get(CLASSES, "", class::NAME)), ("", None, None));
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

    let config = agent::Config { node_name: "first".to_owned(), unreachable_nodes };
    tokio::select! {
        () = agent::run(config, api.client(), models, unbound) => panic!("the agent has ended"),
        () = with_controller(&api, test) => {}
    }
}
