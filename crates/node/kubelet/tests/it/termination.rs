//! Pods that the runtime cannot stop.

use coracle_json::{Value, json};
use http::Method;

use crate::node::{POD, TestNode};
use crate::{READY, RESTARTS, container, node_with_running_pod, wait_until_runtime_is_empty};

async fn wait_for_failed_kill(node: &TestNode) {
    let is_reported = |events: &Value| events.to_string().contains("FailedKillPod");
    node.wait_until("/api/v1/namespaces/default/events", "the Event", is_reported).await;
}

#[tokio::test]
async fn a_deleted_pod_keeps_its_name_and_volumes_until_it_has_stopped() {
    let node = TestNode::start().await;
    let mut app = container("app");
    app["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    node.create_pod(json!({"containers": [app], "volumes": [{"name": "data", "emptyDir": {}}]})).await;
    let id = node.wait_running("app").await;
    let mounts = node.runtime.state().containers[&id].mounts.clone();
    let volume = mounts.into_iter().find(|mount| mount.container_path == "/data").expect("the volume").host_path;

    node.runtime.state().failing.extend(["stop_container", "stop_pod_sandbox"]);
    node.call(Method::DELETE, POD, &json!({})).await;
    wait_for_failed_kill(&node).await;

    // Only a second attempt can stop the container. The sandbox still has processes then.
    node.runtime.state().failing.remove("stop_container");
    node.wait_for_status("/containerStatuses/0/state/terminated/exitCode", json!(0)).await;
    node.wait_for_status("/phase", json!("Running")).await;
    assert!(std::path::Path::new(&volume).exists());

    node.runtime.state().failing.clear();
    wait_until_runtime_is_empty(&node).await;
}

#[tokio::test]
async fn a_pod_fails_only_after_its_last_process() {
    let (node, id) = node_with_running_pod("Never").await;
    node.runtime.state().failing.insert("stop_pod_sandbox");
    node.runtime.exit(&id, 1);
    node.wait_for_status(READY, json!(false)).await;
    node.wait_for_status("/phase", json!("Running")).await;

    node.runtime.state().failing.clear();
    node.wait_for_status("/phase", json!("Failed")).await;
}

#[tokio::test]
async fn a_dead_sandbox_is_replaced_only_after_its_last_process() {
    let (node, id) = node_with_running_pod("Always").await;
    let sandbox = node.runtime.state().containers[&id].sandbox_id.clone();
    node.runtime.state().failing.insert("stop_pod_sandbox");
    node.runtime.kill_sandbox(&sandbox);
    wait_for_failed_kill(&node).await;
    assert_eq!(node.runtime.state().history, ["start app"]);

    node.runtime.state().failing.clear();
    node.wait_for_status(RESTARTS, json!(1)).await;
}

#[tokio::test]
async fn a_forced_deletion_keeps_the_grace_period_of_a_stop_that_has_begun() {
    let (node, _) = node_with_running_pod("Always").await;
    node.runtime.state().failing.extend(["stop_container", "stop_pod_sandbox"]);
    node.call(Method::DELETE, POD, &json!({"gracePeriodSeconds": 3600})).await;
    wait_for_failed_kill(&node).await;

    node.call(Method::DELETE, POD, &json!({"gracePeriodSeconds": 0})).await;
    node.wait_until(POD, "another attempt", |_| node.runtime.state().stop_timeouts.len() > 2).await;
    assert!(node.runtime.state().stop_timeouts.iter().all(|timeout| timeout.as_secs() > 3000));
}
