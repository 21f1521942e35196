//! The lifecycle of pods, on a fake runtime.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod admission;
mod clocks;
mod containers;
mod events;
mod node;
mod pressure;
mod restarts;
mod runtime;
mod settings;
mod shutdown;
mod simulation;
mod static_pods;
mod termination;
mod volumes;

use coracle_json::{Value, json};
use http::Method;
use node::{POD, TestNode};

const WAITING: &str = "/containerStatuses/0/state/waiting/reason";
const RESTARTS: &str = "/containerStatuses/0/restartCount";
const READY: &str = "/containerStatuses/0/ready";

fn container(name: &str) -> Value {
    json!({"name": name, "image": "images.test/app:1"})
}

async fn node_with_running_pod(restart_policy: &str) -> (TestNode, String) {
    let node = TestNode::start().await;
    node.create_pod(json!({"containers": [container("app")], "restartPolicy": restart_policy})).await;
    node.wait_for_status(READY, json!(true)).await;
    let id = node.wait_running("app").await;
    (node, id)
}

async fn wait_until_runtime_is_empty(node: &TestNode) {
    node.wait_until(POD, "the pod's removal", |pod| pod.is_null() && node.runtime.state().sandboxes.is_empty()).await;
    assert!(node.runtime.state().containers.is_empty());
}

#[tokio::test]
async fn starts_containers_in_order_and_stops_sidecars_last() {
    let node = TestNode::start().await;
    let mut sidecar = container("sidecar");
    sidecar["restartPolicy"] = json!("Always");
    node.create_pod(json!({"initContainers": [container("init"), sidecar], "containers": [container("app")]})).await;
    let init = node.wait_running("init").await;
    node.wait_for_status(WAITING, json!("PodInitializing")).await;
    assert_eq!(node.runtime.state().history, ["start init"]);
    node.runtime.exit(&init, 0);
    node.wait_for_status("/phase", json!("Running")).await;
    node.wait_for_status("/podIP", json!("198.51.100.1")).await;

    node.call(Method::DELETE, POD, &json!({})).await;
    wait_until_runtime_is_empty(&node).await;
    assert_eq!(node.runtime.state().history, ["start init", "start sidecar", "start app", "stop app", "stop sidecar"]);
}

#[tokio::test]
async fn restarts_a_crashed_container_and_then_backs_off() {
    let (node, id) = node_with_running_pod("Always").await;
    node.runtime.exit(&id, 3);
    node.wait_for_status(RESTARTS, json!(1)).await;
    node.wait_for_status("/containerStatuses/0/lastState/terminated/exitCode", json!(3)).await;
    node.runtime.exit(&node.wait_running("app").await, 4);
    let is_back_off = |event: &Value| event["reason"] == json!("BackOff");
    let has_event = |events: &Value| events["items"].as_array().is_some_and(|items| items.iter().any(is_back_off));
    node.wait_until("/api/v1/namespaces/default/events", "a BackOff event", has_event).await;
}

#[tokio::test]
async fn ends_the_pod_as_its_restart_policy_says() {
    for (policy, code, phase) in [("Never", 1, "Failed"), ("OnFailure", 0, "Succeeded")] {
        let (node, id) = node_with_running_pod(policy).await;
        node.runtime.exit(&id, code);
        node.wait_for_status("/phase", json!(phase)).await;
        assert_eq!(node.runtime.state().history, ["start app"], "{policy}");
    }
}

#[tokio::test]
async fn replaces_a_dead_sandbox() {
    let (node, id) = node_with_running_pod("Always").await;
    let sandbox = node.runtime.state().containers[&id].sandbox_id.clone();
    node.runtime.kill_sandbox(&sandbox);
    node.wait_for_status(RESTARTS, json!(1)).await;
    node.wait_for_status("/podIP", json!("198.51.100.3")).await;
}

#[tokio::test]
async fn follows_the_readiness_probe() {
    let node = TestNode::start().await;
    let mut app = container("app");
    app["readinessProbe"] = json!({"exec": {"command": ["check"]}, "periodSeconds": 1, "failureThreshold": 1});
    node.create_pod(json!({"containers": [app]})).await;
    node.wait_for_status(READY, json!(true)).await;
    node.runtime.state().failing.insert("exec_sync");
    node.wait_for_status(READY, json!(false)).await;
    assert_eq!(node.runtime.state().history, ["start app"]);
}

/// Makes a runtime call fail until an event reports it, and expects the pod to start afterwards.
async fn recovers_from(method: &'static str) {
    let node = TestNode::start().await;
    node.runtime.state().failing.insert(method);
    node.create_pod(json!({"containers": [container("app")]})).await;
    let is_reported = |events: &Value| events.to_string().contains(&format!("{method} failed"));
    node.wait_until("/api/v1/namespaces/default/events", method, is_reported).await;
    node.runtime.state().failing.clear();
    node.wait_for_status(READY, json!(true)).await;
    assert_eq!(node.runtime.state().history, ["start app"], "{method}");
}

#[tokio::test]
async fn reports_and_retries_failed_runtime_calls() {
    tokio::join!(recovers_from("run_pod_sandbox"), recovers_from("pull_image"), recovers_from("create_container"));
}

#[tokio::test]
async fn a_pod_that_is_deleted_before_it_starts_fails() {
    let node = TestNode::start().await;
    let mut app = container("app");
    app["envFrom"] = json!([{"secretRef": {"name": "absent"}}]);
    node.create_pod(json!({"containers": [app]})).await;
    node.wait_for_status(WAITING, json!("CreateContainerConfigError")).await;

    // As a Job's does, the finalizer keeps the object.
    node.patch(POD, &json!({"metadata": {"finalizers": ["example.test/keep"]}})).await;
    node.call(Method::DELETE, POD, &json!({})).await;
    node.wait_for_status("/phase", json!("Failed")).await;
    node.wait_for_status("/containerStatuses/0/state/terminated/exitCode", json!(137)).await;
}

#[tokio::test]
async fn an_image_volume_that_cannot_be_pulled_backs_off() {
    let node = TestNode::start().await;
    node.runtime.state().images.insert("images.test/app:1".to_owned());
    node.runtime.state().failing.insert("pull_image");

    let mut app = container("app");
    app["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    let volume = json!({"name": "data", "image": {"reference": "images.test/data:1"}});
    node.create_pod(json!({"containers": [app], "volumes": [volume]})).await;
    node.wait_for_status(WAITING, json!("ErrImagePull")).await;

    // A change of the pod makes the kubelet try again at once.
    node.patch(POD, &json!({"metadata": {"labels": {"changed": "true"}}})).await;
    node.wait_for_status(WAITING, json!("ImagePullBackOff")).await;
}

#[tokio::test]
async fn reports_a_runtime_that_is_down() {
    let node = TestNode::start().await;
    node.runtime.state().failing.insert("status");
    let is_down = |object: &Value| object.to_string().contains("container runtime is down: status failed");
    node.wait_until("/api/v1/nodes/node", "NotReady", is_down).await;
    node.runtime.state().failing.clear();
    node.wait_until("/api/v1/nodes/node", "Ready", |object| !is_down(object)).await;
}

#[tokio::test]
async fn catches_up_after_its_own_restart() {
    let (mut node, id) = node_with_running_pod("Always").await;
    node.stop_kubelet().await;
    node.runtime.exit(&id, 1);
    node.start_kubelet().await;
    node.wait_for_status(RESTARTS, json!(1)).await;
    assert_eq!(node.runtime.state().sandboxes.len(), 1, "the sandbox is adopted");

    node.stop_kubelet().await;
    node.call(Method::DELETE, POD, &json!({"gracePeriodSeconds": 0})).await;
    node.start_kubelet().await;
    wait_until_runtime_is_empty(&node).await;
}

#[tokio::test]
async fn reports_ready_again_after_being_marked_unknown() {
    let node = TestNode::start().await;
    let unknown = json!({"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"});
    let marked = json!({"metadata": {"name": "node"}, "status": {"conditions": [unknown]}});
    node.call(Method::PUT, "/api/v1/nodes/node/status", &marked).await;
    let is_ready = |condition: &Value| condition["type"] == json!("Ready") && condition["status"] == json!("True");
    let has_healed = |node: &Value| node["status"]["conditions"].as_array().is_some_and(|all| all.iter().any(is_ready));
    node.wait_until("/api/v1/nodes/node", "the Ready condition", has_healed).await;
}

#[tokio::test]
async fn serves_its_health_statistics_and_terminations() {
    let (node, id) = node_with_running_pod("Never").await;
    assert!(node.get_from_kubelet("/healthz?verbose").await.contains("[+]syncloop ok"));
    node.runtime.state().image_dir = Some(node.config.root_dir.clone());
    let summary: Value =
        coracle_json::from_slice(node.get_from_kubelet("/stats/summary").await.as_bytes()).expect("JSON");
    let fields = "cpu/usageNanoCores memory/usageBytes memory/rssBytes systemContainers/0/memory/rssBytes \
        systemContainers/0/cpu/usageCoreNanoSeconds network/rxBytes fs/inodesUsed runtime/imageFs/capacityBytes rlimit/maxpid";
    for field in fields.split(' ') {
        assert!(summary["node"].pointer(&format!("/{field}")).and_then(Value::as_u64).is_some(), "{field}: {summary}");
    }
    for path in ["/stats/summary?only_cpu_and_memory=true", "/metrics/resource"] {
        node.get_from_kubelet(path).await;
    }
    assert_eq!(node.runtime.state().layer_walks, 1, "only the full summary measures the writable layers");
    node.runtime.exit(&id, 3);
    node.wait_for_status("/phase", json!("Failed")).await;
    let line = "kubelet_terminated_containers_total{container_type=\"container\",exit_code=\"3\",reason=\"Error\"} 1\n";
    let metrics = node.get_from_kubelet("/metrics").await;
    for line in [
        line,
        "dra_resource_claims_in_use{driver_name=\"<any>\"} 0\n",
        "endpoint_requests_total{server_api_version=\"v1\"} 0\n",
    ] {
        assert!(metrics.contains(line), "{line}");
    }
}
