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
async fn a_forced_deletion_ends_the_grace_period_of_a_stop_that_has_begun() {
    let (node, _) = node_with_running_pod("Always").await;
    node.runtime.state().failing.extend(["stop_container", "stop_pod_sandbox"]);
    node.call(Method::DELETE, POD, &json!({"gracePeriodSeconds": 3600})).await;
    wait_for_failed_kill(&node).await;

    node.call(Method::DELETE, POD, &json!({"gracePeriodSeconds": 0})).await;
    wait_for_short_stop(&node).await;
}

async fn wait_for_short_stop(node: &TestNode) {
    let is_short = |_: &Value| node.runtime.state().stop_timeouts.last().is_some_and(|timeout| timeout.as_secs() <= 2);
    node.wait_until(POD, "a stop without the grace period", is_short).await;
}

#[tokio::test]
async fn a_pod_that_a_restore_has_removed_keeps_its_grace_period_until_its_successor_is_forced() {
    for is_kubelet_stopped in [false, true] {
        let dir = tempfile::tempdir().expect("directory");
        let mut app = container("app");
        app["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        app["lifecycle"] = json!({"preStop": {"exec": {"command": ["save"]}}});
        let volume = json!({"name": "data", "hostPath": {"path": dir.path()}});
        let spec = json!({"containers": [app], "volumes": [volume], "terminationGracePeriodSeconds": 3600});

        let mut node = TestNode::start().await;
        node.create_pod(spec.clone()).await;
        node.wait_for_status(READY, json!(true)).await;
        node.runtime.state().failing.extend(["exec_sync", "stop_container", "stop_pod_sandbox"]);
        if is_kubelet_stopped {
            node.stop_kubelet().await;
        }

        let record = json!({"coracle.local/restored-pods": r#"{"time":"2200-01-01T00:00:00Z","pods":[]}"#});
        let path = format!("/api/v1/nodes/{}", node.config.node_name);
        node.patch(&path, &json!({"metadata": {"annotations": record}})).await;
        node.call(Method::DELETE, POD, &json!({"gracePeriodSeconds": 0})).await;
        if is_kubelet_stopped {
            node.start_kubelet().await;
        }
        node.wait_for_event("FailedPreStopHook").await;
        wait_for_failed_kill(&node).await;
        assert!(node.runtime.state().stop_timeouts.iter().all(|timeout| timeout.as_secs() > 3000));

        node.create_pod(spec).await;
        node.wait_for_event("delete this pod with --force").await;
        node.call(Method::DELETE, POD, &json!({"gracePeriodSeconds": 0})).await;
        wait_for_short_stop(&node).await;
    }
}

#[tokio::test]
async fn work_that_a_stop_has_interrupted_does_not_succeed() {
    let (mut node, _) = node_with_running_pod("Never").await;
    node.stop_kubelet().await;

    coracle_kubelet::stop_pods(&*node.runtime, &node.config.root_dir, &|_| true, &|_| {}).await.expect("stopped");

    node.start_kubelet().await;
    node.wait_for_status("/phase", json!("Failed")).await;
}

#[tokio::test]
async fn a_pod_that_hangs_in_its_stop_does_not_keep_a_privileged_pod_from_its_signal() {
    let mut node = TestNode::start().await;
    let mut slow = container("slow");
    slow["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 3000}}});
    let mut driver = container("driver");
    driver["securityContext"] = json!({"privileged": true});
    for (name, container) in [("slow", slow), ("driver", driver)] {
        node.create_named_pod(name, json!({"containers": [container], "terminationGracePeriodSeconds": 3600})).await;
        node.wait_running(name).await;
    }
    node.stop_kubelet().await;

    tokio::time::pause();
    let stop = coracle_kubelet::stop_pods(&*node.runtime, &node.config.root_dir, &|_| true, &|_| {});
    tokio::time::timeout(std::time::Duration::from_secs(60), stop).await.expect_err("the hook still runs");

    assert_eq!(node.runtime.state().history[2..], ["stop driver"]);
}

#[tokio::test]
async fn work_that_the_loss_of_its_sandbox_has_interrupted_runs_again() {
    let (node, id) = node_with_running_pod("OnFailure").await;
    let sandbox = node.runtime.state().containers[&id].sandbox_id.clone();
    node.runtime.lose_sandbox(&sandbox);
    node.wait_for_status(RESTARTS, json!(1)).await;
    assert_eq!(node.runtime.state().history, ["start app", "stop app", "start app"]);
}

#[tokio::test]
async fn containers_keep_waiting_if_the_pod_is_stopped_during_its_init_container() {
    let node = TestNode::start().await;
    node.create_pod(json!({"initContainers": [container("init")], "containers": [container("app")]})).await;
    node.wait_running("init").await;
    node.patch(POD, &json!({"metadata": {"finalizers": ["example.test/keep"]}})).await;

    node.call(Method::DELETE, POD, &json!({})).await;
    node.wait_until(POD, "the end", |pod| pod["metadata"]["deletionGracePeriodSeconds"] == 0).await;
    node.wait_for_status("/initContainerStatuses/0/state/terminated/exitCode", json!(0)).await;
    node.wait_for_status(crate::WAITING, json!("PodInitializing")).await;
}
