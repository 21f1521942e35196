//! Admission, preemption and deferred resizes.

use std::sync::Arc;

use bytes::Bytes;
use coracle_client::{Body, Client, Transport, TransportError, full_body};
use coracle_json::{Value, json};
use http::{Method, Request, Response};

use crate::node::{POD, TestNode};
use crate::{READY, container};

const NODE: &str = "/api/v1/nodes/node";

/// Never responds to a watch of Nodes.
struct StaleNodes(Client);

#[async_trait::async_trait]
impl Transport for StaleNodes {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        if request.uri().path() == "/api/v1/nodes" && request.uri().to_string().contains("watch=") {
            return std::future::pending().await;
        }
        self.0.transport().send(request).await
    }
}

/// Responds to every list of Nodes with the same body.
struct FixedNodes(StaleNodes, Value);

#[async_trait::async_trait]
impl Transport for FixedNodes {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let is_read = request.method() == Method::GET && request.uri().path() == "/api/v1/nodes";
        if is_read && !request.uri().to_string().contains("watch=") {
            return Ok(Response::new(full_body(self.1.to_string())));
        }
        self.0.send(request).await
    }
}

#[tokio::test]
async fn a_pod_is_admitted_before_the_cache_has_the_first_status() {
    let mut node = TestNode::start().await;
    node.stop_kubelet().await;
    let mut list = node.client.get_json("/api/v1/nodes").await.expect("the Nodes");
    list["items"][0]["status"] = json!({});
    node.client = Client::new(Arc::new(FixedNodes(StaleNodes(node.client.clone()), list)), "test");
    node.start_kubelet().await;

    node.create_pod(json!({"containers": [container("app")]})).await;
    node.wait_for_status(READY, json!(true)).await;
}

#[tokio::test]
async fn a_label_counts_before_the_cache_has_it() {
    let mut node = TestNode::start().await;
    node.stop_kubelet().await;
    node.client = Client::new(Arc::new(StaleNodes(node.client.clone())), "test");
    node.start_kubelet().await;

    node.patch(NODE, &json!({"metadata": {"labels": {"disk": "ssd"}}})).await;
    node.create_pod(json!({"containers": [container("app")], "nodeSelector": {"disk": "ssd"}})).await;
    node.wait_for_status(READY, json!(true)).await;
}

#[tokio::test]
async fn what_the_kubelet_says_about_its_node_is_restored() {
    let node = TestNode::start_with(|config| config.annotations = [("release".into(), "new".into())].into()).await;
    let older = json!({"labels": {"kubernetes.io/os": "other"}, "annotations": {"release": "old"}});
    node.patch(NODE, &json!({"metadata": older})).await;
    let older = json!({"nodeInfo": {"containerRuntimeVersion": "fake://0"}});
    node.patch(&format!("{NODE}/status"), &json!({"status": older})).await;

    node.wait_until(NODE, "the label", |node| node["metadata"]["labels"]["kubernetes.io/os"] == "linux").await;
    node.wait_until(NODE, "the annotation", |node| node["metadata"]["annotations"]["release"] == "new").await;
    node.wait_until(NODE, "the version", |node| node["status"]["nodeInfo"]["containerRuntimeVersion"] == "fake://1")
        .await;
}

#[tokio::test]
async fn a_critical_pod_starts_after_its_victim_has_stopped() {
    let node = TestNode::start_with(|config| config.pods_max = 1).await;
    node.create_pod(json!({"containers": [container("app")], "terminationGracePeriodSeconds": 600})).await;
    node.wait_for_status(READY, json!(true)).await;

    node.runtime.state().failing.extend(["stop_container", "stop_pod_sandbox"]);
    let critical = json!({"containers": [container("critical")], "priorityClassName": "system-node-critical"});
    node.create_named_pod("critical", critical).await;
    node.wait_for_event("FailedKillPod").await;
    node.runtime.state().failing.clear();
    node.wait_running("critical").await;
    assert_eq!(node.runtime.state().history, ["start app", "stop app", "start critical"]);
}

#[tokio::test]
async fn a_deferred_resize_gets_the_room_of_a_deleted_pod() {
    let node = TestNode::start().await;
    let requesting = |name: &str, cpu: Value| {
        let mut container = container(name);
        container["resources"] = json!({"requests": {"cpu": cpu}});
        json!({"containers": [container]})
    };
    node.create_named_pod("other", requesting("other", json!("100m"))).await;
    node.create_pod(requesting("app", json!("100m"))).await;
    node.wait_running("other").await;
    node.wait_for_status(READY, json!(true)).await;

    let all = node.client.get_json(NODE).await.expect("the Node")["status"]["allocatable"]["cpu"].clone();
    node.patch(&format!("{POD}/resize"), &json!({"spec": requesting("app", all.clone())})).await;
    node.wait_for_event("ResizeDeferred").await;
    node.call(Method::DELETE, "/api/v1/namespaces/default/pods/other", &json!({})).await;
    node.wait_for_event("ResizeCompleted").await;
    node.wait_for_status("/resources/requests/cpu", all).await;
}
