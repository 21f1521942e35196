//! Probes, logs, messages and events of containers.

use coracle_json::json;

use crate::node::{POD, TestNode};
use crate::{READY, container, node_with_running_pod};

#[tokio::test]
async fn a_first_failure_or_a_change_of_an_unready_pod_runs_its_readiness_probe() {
    let node = TestNode::start().await;
    let mut app = container("app");
    app["readinessProbe"] = json!({"exec": {"command": ["check"]}, "periodSeconds": 3600});
    node.runtime.state().failing.insert("exec_sync");
    node.create_pod(json!({"containers": [app]})).await;
    node.wait_for_event("Readiness probe failed").await;
    node.wait_until(POD, "the second probe", |_| node.runtime.state().failed_probes >= 2).await;

    node.runtime.state().failing.clear();
    node.patch(POD, &json!({"metadata": {"labels": {"changed": "yes"}}})).await;
    node.wait_for_status(READY, json!(true)).await;
}

#[tokio::test]
async fn a_missing_log_is_reopened() {
    // The fake runtime writes no logs.
    let (node, id) = node_with_running_pod("Always").await;
    node.wait_until(POD, "the call", |_| node.runtime.state().reopened.contains(&id)).await;
}

#[tokio::test]
async fn the_termination_message_follows_that_of_the_runtime() {
    let (node, id) = node_with_running_pod("Never").await;
    std::fs::write(node.runtime.host_path(&id, "/dev/termination-log"), "own").expect("write");
    node.runtime.state().containers.get_mut(&id).expect("the container").message = "runtime".to_owned();
    node.runtime.exit(&id, 1);
    node.wait_for_status("/containerStatuses/0/state/terminated/message", json!("runtime: own")).await;
}

#[tokio::test]
async fn a_pod_without_cluster_dns_gets_an_event() {
    let node = TestNode::start_with(|config| config.cluster_dns.clear()).await;
    node.create_pod(json!({"containers": [container("app")]})).await;
    node.wait_for_event("MissingClusterDNS").await;
}
