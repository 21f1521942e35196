//! What a kubelet must still know after its own restart.

use coracle_json::{Value, json};
use http::Method;

use crate::node::{POD, TestNode};
use crate::{READY, RESTARTS, WAITING, container, node_with_running_pod};

#[tokio::test]
async fn a_sidecar_that_has_started_lets_the_pod_go_on() {
    let mut node = TestNode::start().await;
    let mut sidecar = container("sidecar");
    sidecar["restartPolicy"] = json!("Always");
    sidecar["startupProbe"] = json!({"exec": {"command": ["check"]}});
    node.runtime.state().images.insert("images.test/app:1".to_owned());
    node.runtime.state().failing.insert("pull_image");
    let app = json!({"name": "app", "image": "images.test/late:1"});
    node.create_pod(json!({"initContainers": [sidecar], "containers": [app]})).await;
    node.wait_for_status(WAITING, json!("ErrImagePull")).await;

    node.stop_kubelet().await;
    node.runtime.state().failing.clear();
    node.start_kubelet().await;
    node.wait_for_status(READY, json!(true)).await;
    assert_eq!(node.runtime.state().history, ["start sidecar", "start app"]);
}

#[tokio::test]
async fn a_crash_loop_keeps_its_delay() {
    let (mut node, id) = node_with_running_pod("Always").await;
    node.runtime.exit(&id, 1);
    node.wait_for_status(RESTARTS, json!(1)).await;
    let id = node.wait_running("app").await;

    node.stop_kubelet().await;
    node.start_kubelet().await;
    node.runtime.exit(&id, 1);
    node.wait_for_event("Back-off restarting failed container app").await;
}

/// Returns a node with a stopped kubelet, and two pods of 100m. [`POD`] asks for all CPUs.
async fn node_with_oversized_resize() -> TestNode {
    let mut node = TestNode::start().await;
    let cpus = |count: &str| json!({"name": "app", "image": "a", "resources": {"requests": {"cpu": count}}});
    node.create_pod(json!({"containers": [cpus("100m")]})).await;
    node.wait_for_status(READY, json!(true)).await;
    let mut other = cpus("100m");
    other["name"] = json!("other");
    node.create_named_pod("other", json!({"containers": [other]})).await;
    node.wait_running("other").await;

    node.stop_kubelet().await;
    let all = coracle_host::info::machine().cpus.to_string();
    node.patch(&format!("{POD}/resize"), &json!({"spec": {"containers": [cpus(&all)]}})).await;
    node
}

#[tokio::test]
async fn a_resize_that_does_not_fit_stays_pending() {
    for is_reboot in [false, true] {
        let mut node = node_with_oversized_resize().await;
        if is_reboot {
            node.runtime.state().containers.clear();
            node.runtime.state().sandboxes.clear();
        }
        node.start_kubelet().await;
        node.wait_until(POD, "the condition", |pod| pod["status"].to_string().contains("PodResizePending")).await;
        node.wait_running("app").await;
        node.wait_running("other").await;
        assert!(node.runtime.state().containers.values().all(|container| container.resources.cpu_shares == 102));
    }
}

#[tokio::test]
async fn a_deleted_pod_does_not_get_its_pending_resize() {
    for is_kubelet_running in [false, true] {
        let mut node = node_with_oversized_resize().await;
        node.patch(POD, &json!({"metadata": {"finalizers": ["example.com/keep"]}})).await;
        if is_kubelet_running {
            node.start_kubelet().await;
            node.wait_for_event("ResizeDeferred").await;
        }
        node.call(Method::DELETE, POD, &json!({})).await;
        if !is_kubelet_running {
            node.start_kubelet().await;
        }

        node.wait_for_status("/phase", json!("Succeeded")).await;
        let pod = node.client.get_json(POD).await.expect("the pod");
        assert_eq!(pod["status"]["allocatedResources"], json!({"cpu": "100m"}));
    }
}

#[tokio::test]
async fn a_container_whose_status_cannot_be_read_is_not_started_twice() {
    let (mut node, _) = node_with_running_pod("Always").await;
    node.stop_kubelet().await;
    node.runtime.state().failing.insert("container_status");
    node.start_kubelet().await;
    node.wait_for_event("FailedSync").await;

    node.runtime.state().failing.clear();
    node.call(Method::DELETE, POD, &json!({})).await;
    node.wait_until(POD, "the pod's removal", Value::is_null).await;
    assert_eq!(node.runtime.state().history, ["start app", "stop app"]);
}

#[tokio::test]
async fn the_files_of_a_pod_whose_removal_was_interrupted_are_removed_at_the_start() {
    let (mut node, _) = node_with_running_pod("Always").await;
    node.stop_kubelet().await;
    let pods = node.config.root_dir.join("pods");
    let running = std::fs::read_dir(&pods).expect("pods").next().expect("a pod").expect("entry").path();
    std::fs::write(running.join("kept"), "").expect("file");
    std::fs::create_dir_all(pods.join("gone/volumes")).expect("directory");

    // No periodic collection runs.
    node.config.monitor_interval = std::time::Duration::from_secs(3600);
    node.start_kubelet().await;
    node.wait_until(POD, "the directory's removal", |_| !pods.join("gone").exists()).await;
    assert!(running.join("kept").exists());
}

#[tokio::test]
async fn a_deadline_fails_only_the_pod_that_was_still_active_then() {
    for (is_in_time, phase) in [(true, "Succeeded"), (false, "Failed")] {
        let mut node = TestNode::start().await;
        let spec = json!({"containers": [container("app")], "restartPolicy": "Never", "activeDeadlineSeconds": 600});
        node.create_pod(spec).await;
        node.wait_for_status(READY, json!(true)).await;
        let id = node.wait_running("app").await;

        node.stop_kubelet().await;
        let seconds_before_exit = if is_in_time { 0 } else { 700 };
        node.runtime.clock.jump(jiff::SignedDuration::from_secs(seconds_before_exit));
        node.runtime.exit(&id, 0);
        node.runtime.clock.jump(jiff::SignedDuration::from_secs(700 - seconds_before_exit));
        node.start_kubelet().await;
        node.wait_for_status("/phase", json!(phase)).await;
    }
}
