//! Tests of what a node gets after its deletion, and of the budget of its writes.

use bytes::Bytes;
use coracle_api_meta::UserInfo;
use coracle_client::{HttpTransport, Transport};
use coracle_json::{Value, json};
use http::{Method, Request};

use crate::common::{Cluster, default_account};
use crate::serving::{get, make, over_tls, send, text};

const NODES: &str = "/api/v1/nodes";
const NODE: &str = "/api/v1/nodes/a";
const RECORDS: &str = "/api/v1/namespaces/kube-system/configmaps";
const HELD: &str = "coracle.local/departed-node";

/// A client on the network: the administrator, or the node `a`.
struct Remote {
    transport: HttpTransport,
    is_node: bool,
}

impl Remote {
    async fn call(&self, method: Method, path: &str, body: Value) -> (u16, String) {
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let mut request = Request::builder().method(method).uri(path).header("content-type", kind);
        if self.is_node {
            request = request.header("impersonate-user", "system:node:a").header("impersonate-group", "system:nodes");
        }
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        text(self.transport.send(request.body(body).expect("request")).await.expect("response")).await
    }

    /// Returns whether the Node in the response is cordoned and annotated.
    async fn write(&self, method: Method, path: &str, body: Value) -> bool {
        let (code, node) = self.call(method, path, body).await;
        assert!(code < 300 && node.contains(HELD) == node.contains("\"unschedulable\":true"), "{node}");
        node.contains(HELD)
    }

    async fn register(&self) -> bool {
        self.write(Method::POST, NODES, json!({"metadata": {"name": "a"}})).await
    }

    async fn reads_the_secret(&self) -> bool {
        self.call(Method::GET, "/api/v1/namespaces/default/secrets/s", Value::Null).await.0 == 200
    }
}

fn component(cluster: &Cluster) -> impl Transport + use<> {
    cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]))
}

/// Returns a server with the node `a`, whose pod uses a Secret, and the clients of the administrator and of that node.
async fn start(is_isolated: bool) -> (Cluster, Remote, Remote) {
    let cluster =
        Cluster::start_with("127.0.0.1:0", |config| config.options.node_isolation = is_isolated.then(Default::default))
            .await;
    let [admin, node] = [false, true].map(|is_node| Remote { transport: over_tls(&cluster), is_node });
    default_account(&cluster.admin(), "default").await;
    let container = json!({"name": "a", "image": "i", "envFrom": [{"secretRef": {"name": "s"}}]});
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "a", "containers": [container]}});
    make(&component(&cluster), "/api/v1/namespaces/default/pods", pod).await;
    make(&component(&cluster), "/api/v1/namespaces/default/secrets", json!({"metadata": {"name": "s"}})).await;

    assert!(!node.register().await);
    (cluster, admin, node)
}

#[tokio::test]
async fn a_deleted_node_is_held_until_a_user_uncordons_it() {
    let (cluster, admin, node) = start(true).await;
    admin.write(Method::DELETE, NODE, Value::Null).await;
    assert!(node.register().await && !node.reads_the_secret().await);
    let token = node.call(Method::POST, "/api/v1/namespaces/default/serviceaccounts/default/token", json!({})).await;
    assert!(token.1.contains("is held"), "{token:?}");

    let uncordon = json!({"spec": {"unschedulable": null}});
    assert_eq!(node.call(Method::PATCH, NODE, uncordon.clone()).await.0, 403);
    assert!(node.write(Method::PATCH, NODE, json!({"metadata": {"annotations": null}})).await);
    assert!(admin.write(Method::PATCH, &format!("{NODE}/status"), uncordon.clone()).await);
    admin.write(Method::PATCH, &format!("{NODE}?dryRun=All"), uncordon.clone()).await;
    // As when it asks to leave.
    send(&component(&cluster), Method::DELETE, NODE, "").await;
    assert!(node.register().await && !node.reads_the_secret().await);

    assert!(!admin.write(Method::PATCH, NODE, uncordon).await && node.reads_the_secret().await);
    send(&component(&cluster), Method::DELETE, NODE, "").await;
    assert!(!node.register().await && node.reads_the_secret().await);
}

#[tokio::test]
async fn a_finalizer_neither_starts_a_hold_early_nor_ends_one() {
    let (_cluster, admin, node) = start(true).await;
    for is_held in [false, true] {
        admin.write(Method::PATCH, NODE, json!({"metadata": {"finalizers": ["example.com/drain"]}})).await;
        admin.write(Method::DELETE, NODES, Value::Null).await;
        assert_eq!(node.reads_the_secret().await, !is_held);

        admin.write(Method::PATCH, NODE, json!({"metadata": {"finalizers": null}})).await;
        assert!(node.register().await);
    }
}

#[tokio::test]
async fn a_server_without_isolation_holds_no_node() {
    let (_cluster, admin, node) = start(false).await;
    admin.write(Method::DELETE, NODE, Value::Null).await;
    assert!(!node.register().await && node.reads_the_secret().await);
}

#[tokio::test]
async fn the_oldest_record_without_a_node_makes_room() {
    let (cluster, admin, node) = start(true).await;
    admin.write(Method::DELETE, NODE, Value::Null).await;
    node.register().await;

    let component = component(&cluster);
    for number in 0..1000 {
        make(&component, NODES, json!({"metadata": {"name": format!("n{number}")}})).await;
        admin.write(Method::DELETE, &format!("{NODES}/n{number}"), Value::Null).await;
    }
    for (name, expected) in [("a", 200), ("n0", 404), ("n1", 200), ("n999", 200)] {
        assert_eq!(get(&component, &format!("{RECORDS}/coracle-deleted-{name}")).await.0, expected, "{name}");
    }
}

#[tokio::test]
async fn restoring_taints_has_a_budget() {
    let (cluster, _, node) = start(true).await;
    let taints = |prefix: &str| {
        Vec::from_iter((0..4000).map(|number| json!({"key": format!("{prefix}{number}"), "effect": "NoSchedule"})))
    };
    let kept = json!({"spec": {"taints": taints("kept")}}).to_string();
    make(&component(&cluster), RECORDS, json!({"metadata": {"name": "coracle-departed-a"}, "data": {"kept": kept}}))
        .await;

    let sent = json!({"metadata": {"name": "a"}, "spec": {"taints": taints("new")}});
    assert_eq!(node.call(Method::POST, NODES, sent).await.0, 413);
}
