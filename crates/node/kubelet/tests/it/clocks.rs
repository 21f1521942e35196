//! Jumps of the wall clock.

use coracle_json::{Value, json};
use jiff::SignedDuration;

use crate::node::{POD, TestNode};
use crate::pressure::{Disk, full_image_disk};
use crate::{READY, RESTARTS, container, node_with_running_pod};

const DAY: SignedDuration = SignedDuration::from_hours(24);

#[tokio::test]
async fn pressure_ends_after_the_clock_goes_back() {
    let node = TestNode::start_with(|config| {
        full_image_disk(config);
        config.eviction.pressure_transition = std::time::Duration::from_millis(300);
    });
    let node = node.await;
    Disk::of(&node).fill();
    node.wait_for_condition("DiskPressure", "True").await;
    Disk::of(&node).free();
    node.runtime.clock.jump(-DAY);
    node.wait_for_condition("DiskPressure", "False").await;
}

#[tokio::test]
async fn a_restarted_container_stays_the_newest_after_the_clock_goes_back() {
    let (node, id) = node_with_running_pod("Always").await;
    node.runtime.clock.jump(-DAY);
    node.runtime.exit(&id, 1);
    node.wait_for_status(RESTARTS, json!(1)).await;
    node.wait_for_status(READY, json!(true)).await;
    assert_eq!(node.runtime.state().history, ["start app", "start app"]);
}

#[tokio::test]
async fn a_jump_ahead_does_not_use_up_the_active_deadline() {
    let node = TestNode::start().await;
    node.create_pod(json!({"containers": [container("app")], "activeDeadlineSeconds": 3600})).await;
    node.wait_for_status(READY, json!(true)).await;
    node.runtime.clock.jump(DAY);
    node.runtime.exit(&node.wait_running("app").await, 1);
    node.wait_for_status(RESTARTS, json!(1)).await;
    node.wait_for_status("/phase", json!("Running")).await;
}

#[tokio::test]
async fn a_token_follows_a_clock_jump() {
    let node = TestNode::start().await;
    let mut app = container("app");
    app["volumeMounts"] = json!([{"name": "t", "mountPath": "/t"}]);
    // A volume that has files stays on disk, where it needs no root. The missing ConfigMap delays the
    // kubelet until it has one.
    let sources = json!([{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "gate"}}]);
    node.create_pod(json!({"containers": [app], "volumes": [{"name": "t", "projected": {"sources": sources}}]})).await;
    let uid = std::sync::OnceLock::new();
    let find_uid = |pod: &Value| pod["metadata"]["uid"].as_str().is_some_and(|text| uid.set(text.to_owned()).is_ok());
    node.wait_until(POD, "the pod", find_uid).await;
    let dir =
        node.config.root_dir.join("pods").join(uid.get().expect("a UID")).join("volumes/kubernetes.io~projected/t");
    std::fs::create_dir_all(dir.join("..kept")).expect("directory");
    node.call(http::Method::POST, "/api/v1/namespaces/default/configmaps", &json!({"metadata": {"name": "gate"}}))
        .await;
    node.wait_for_status(READY, json!(true)).await;
    let token = || std::fs::read_to_string(dir.join("token")).unwrap_or_default();
    for jump in [DAY, -DAY] {
        let old = token();
        node.runtime.clock.jump(jump);
        node.wait_until(POD, "a new token", |_| ![old.as_str(), ""].contains(&token().as_str())).await;
    }
}
