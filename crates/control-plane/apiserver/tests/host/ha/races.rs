//! Requests that race through two servers, one of whose mirrors lags.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, UserInfo};
use coracle_client::Client;
use coracle_json::{Value, json};
use futures::future::join_all;
use http::Method;

use crate::ha::servers::{Pair, call, create, delete, get, until};

const SERVICES: &str = "/api/v1/namespaces/default/services";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

fn service(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": spec})
}

fn crd(group: &str, plural: &str, kind: &str) -> Value {
    json!({"metadata": {"name": format!("{plural}.{group}")}, "spec": {"group": group, "scope": "Cluster",
        "names": {"plural": plural, "kind": kind},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}})
}

#[tokio::test(flavor = "multi_thread")]
async fn two_servers_act_as_one() {
    let pair = Pair::start(|store| Arc::new(store), |_| {}).await;
    clients_read_their_writes(&pair).await;
    addresses_and_ports_are_unique(&pair).await;
    requested_values_go_to_one_service(&pair).await;
    one_crd_gets_a_name(&pair).await;
    quotas_hold(&pair).await;
    escaped_json_is_stored(&pair).await;
    endpoints_follow_the_servers(&pair).await;
}

async fn clients_read_their_writes(Pair { clients: [a, b], servers, .. }: &Pair) {
    create(a, "/api/v1/namespaces", json!({"metadata": {"name": "new"}})).await.expect("namespace");
    let maps = "/api/v1/namespaces/new/configmaps";
    create(b, maps, json!({"metadata": {"name": "a"}})).await.expect("admission sees the namespace");
    let patched = call(a, Method::PATCH, &format!("{maps}/a"), &json!({"data": {"a": "1"}})).await.expect("patch");
    assert_eq!(get(b, &format!("{maps}/a")).await, Ok(patched));

    let user = Client::new(Arc::new(servers[1].in_process(UserInfo::authenticated("user", &[]))), "test");
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let binding = json!({"metadata": {"name": "user"}, "subjects": [{"kind": "User", "name": "user"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    create(a, bindings, binding).await.expect("binding");
    get(&user, maps).await.expect("authorization sees the binding");
    delete(a, &format!("{bindings}/user")).await.expect("delete");
    assert_eq!(get(&user, maps).await.expect_err("revoked").0, 403);

    create(a, CRDS, crd("new.example", "things", "Thing")).await.expect("CRD");
    let thing = json!({"apiVersion": "new.example/v1", "kind": "Thing", "metadata": {"name": "a"}});
    create(b, "/apis/new.example/v1/things", thing).await.expect("the CRD is served");
    // Both servers run the finalizer.
    delete(b, &format!("{CRDS}/things.new.example")).await.expect("delete");
    until("the CRD is gone", async || get(a, &format!("{CRDS}/things.new.example")).await.is_err()).await;
}

/// Creates the Services concurrently, alternating between the servers. Deletes and returns those that were created.
async fn race(pair: &Pair, count: usize, spec: Value, expected_error: &str) -> Vec<Value> {
    let creations = (0..count).map(|n| create(&pair.clients[n % 2], SERVICES, service(&format!("s{n}"), spec.clone())));
    let mut created = Vec::new();
    for result in join_all(creations).await {
        match result {
            Ok(service) => created.push(service),
            Err((_, message)) => assert!(message.contains(expected_error), "{message}"),
        }
    }
    for service in &created {
        let path = format!("{SERVICES}/{}", service["metadata"]["name"].as_str().expect("name"));
        delete(&pair.clients[0], &path).await.expect("delete");
    }
    created
}

async fn addresses_and_ports_are_unique(pair: &Pair) {
    let created = race(pair, 13, json!({"ports": [{"port": 80}]}), "no error").await;
    let addresses: BTreeSet<String> = created.iter().map(|service| service["spec"]["clusterIP"].to_string()).collect();
    assert_eq!(addresses.len(), 13);
    let created = race(pair, 10, json!({"type": "NodePort", "ports": [{"port": 80}]}), "range is full").await;
    let ports: BTreeSet<_> = created.iter().map(|service| service["spec"]["ports"][0]["nodePort"].as_u64()).collect();
    assert_eq!(ports.len(), created.len());
}

async fn requested_values_go_to_one_service(pair: &Pair) {
    for _ in 0..5 {
        let address = json!({"clusterIP": "10.96.0.5", "ports": [{"port": 80}]});
        assert_eq!(race(pair, 2, address, "already allocated").await.len(), 1);
        let port = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30001}]});
        assert_eq!(race(pair, 2, port, "already allocated").await.len(), 1);
    }
    for name in ["a", "b"] {
        create(&pair.clients[0], SERVICES, service(name, json!({"ports": [{"port": 80}]}))).await.expect("Service");
    }
    let expose = async |client: &Client, name: &str| {
        let patch = json!({"spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30002}]}});
        call(client, Method::PATCH, &format!("{SERVICES}/{name}"), &patch).await
    };
    let (a, b) = tokio::join!(expose(&pair.clients[0], "a"), expose(&pair.clients[1], "b"));
    assert_ne!(a.is_ok(), b.is_ok(), "{a:?} {b:?}");
}

async fn one_crd_gets_a_name(Pair { clients: [a, b], .. }: &Pair) {
    for round in 0..5 {
        let group = format!("g{round}.example");
        // The lagging server starts first, so that the other one commits while it decides.
        let delayed = async {
            tokio::time::sleep(std::time::Duration::from_millis(round * 8)).await;
            create(a, CRDS, crd(&group, "firsts", "Same")).await
        };
        let created: [_; 2] = tokio::join!(delayed, create(b, CRDS, crd(&group, "seconds", "Same"))).into();
        let kinds = created.map(|crd| crd.expect("CRD")["status"]["acceptedNames"]["kind"] == "Same");
        assert_ne!(kinds[0], kinds[1]);
    }
}

async fn quotas_hold(Pair { clients, .. }: &Pair) {
    let quotas = "/api/v1/namespaces/new/resourcequotas";
    let hard = json!({"secrets": "5"});
    create(&clients[0], quotas, json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await.expect("quota");
    let status = json!({"status": {"hard": hard, "used": {"secrets": "0"}}});
    call(&clients[0], Method::PATCH, &format!("{quotas}/q/status"), &status).await.expect("status");
    let secret = |n: usize| json!({"metadata": {"name": format!("s{n}")}});
    let results = join_all((0..12).map(|n| create(&clients[n % 2], "/api/v1/namespaces/new/secrets", secret(n)))).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 5, "{results:?}");
}

/// As JSON, the data is larger than etcd's limit.
async fn escaped_json_is_stored(Pair { clients: [a, b], .. }: &Pair) {
    let maps = "/api/v1/namespaces/default/configmaps";
    let data = r#"["","\\",""]"#.repeat(83_333);
    create(a, maps, json!({"metadata": {"name": "large"}, "data": {"a": data.as_str()}})).await.expect("create");
    let stored = get(b, &format!("{maps}/large")).await.expect("get");
    assert!(stored["data"]["a"].as_str() == Some(&data));
}

async fn endpoints_follow_the_servers(pair: &Pair) {
    let endpoints = async || {
        let slice = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
        let slice = get(&pair.clients[0], slice).await.unwrap_or_default();
        let addresses = slice["endpoints"].items().iter().filter_map(|endpoint| endpoint["addresses"][0].as_str());
        addresses.collect::<Vec<_>>().join(" ")
    };
    until("both servers are endpoints", async || endpoints().await == "192.0.2.1 192.0.2.2").await;
    pair.servers[1].shut_down().await;
    until("the stopped server is removed", async || endpoints().await == "192.0.2.1").await;
    let peers = pair.etcd.ctl(&["get", "--prefix", "--write-out=json", "/coracle/data/_apiservers:"]).expect("keys");
    assert!(peers.contains("\"lease\":"), "the key of a killed server must expire: {peers}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_may_have_more_node_ports_than_etcd_allows_operations() {
    let pair = Pair::start(|store| Arc::new(store), |config| config.node_ports = 30000..=32767).await;
    let ports: Vec<Value> = (1..=200).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    assert_eq!(race(&pair, 2, json!({"type": "NodePort", "ports": ports}), "no error").await.len(), 2);
}
