//! Eviction and garbage collection.

use std::path::PathBuf;
use std::time::Duration;

use coracle_json::{Value, json};
use coracle_kubelet::{Config, EvictionPolicy};

use crate::node::{POD, TestNode};
use crate::{READY, container};

const PODS: &str = "/api/v1/namespaces/default/pods";

/// Sets a threshold that the image file system is below whenever it can be measured.
pub fn full_image_disk(config: &mut Config) {
    config.eviction.hard = EvictionPolicy::parse_thresholds("imagefs.available<1Ei").expect("valid");
    config.image_gc.age_min = Duration::ZERO;
}

/// The image file system of [`full_image_disk`].
pub struct Disk(PathBuf);

impl Disk {
    pub fn of(node: &TestNode) -> Self {
        let dir = node.config.root_dir.join("images");
        node.runtime.state().image_dir = Some(dir.clone());
        Self(dir)
    }

    pub fn fill(&self) {
        std::fs::create_dir(&self.0).expect("directory");
    }

    pub fn free(&self) {
        std::fs::remove_dir(&self.0).expect("directory");
    }
}

impl TestNode {
    pub async fn wait_for_condition(&self, kind: &str, status: &str) {
        let is_match = |each: &Value| each["type"] == json!(kind) && each["status"] == json!(status);
        let has = |node: &Value| node["status"]["conditions"].as_array().is_some_and(|all| all.iter().any(is_match));
        self.wait_until("/api/v1/nodes/node", &format!("{kind}={status}"), has).await;
    }
}

#[tokio::test]
async fn frees_terminated_pods_and_images_and_then_evicts_the_largest_user() {
    let mut node = TestNode::start_with(full_image_disk).await;
    let critical = json!({"containers": [container("critical")], "priorityClassName": "system-node-critical"});
    node.create_named_pod("critical", critical).await;
    node.create_named_pod("small", json!({"containers": [container("small")]})).await;
    node.create_named_pod("job", json!({"containers": [container("job")], "restartPolicy": "Never"})).await;
    node.create_pod(json!({"containers": [container("filler")]})).await;
    for name in ["critical", "small", "filler"] {
        node.wait_running(name).await;
    }
    node.runtime.exit(&node.wait_running("job").await, 0);
    let has_succeeded = |pod: &Value| pod["status"]["phase"] == json!("Succeeded");
    node.wait_until(&format!("{PODS}/job"), "the job", has_succeeded).await;
    // This disk stays full, so the critical pod stands in for the reason to spare the small one.
    node.runtime.state().written.extend([("filler", 1 << 30), ("critical", 1 << 30), ("small", 1 << 10)]);
    node.runtime.state().images.insert("unused".to_owned());
    Disk::of(&node).fill();

    node.wait_for_status("/reason", json!("Evicted")).await;
    assert_eq!(node.runtime.state().images.iter().collect::<Vec<_>>(), ["images.test/app:1"]);
    let logs = || std::fs::read_dir(&node.config.logs.pods).expect("logs").count();
    node.wait_until(POD, "the removal of two pods", |_| node.runtime.state().sandboxes.len() == 2 && logs() == 2).await;
    assert!(node.runtime.state().containers.len() == 2 && node.runtime.running("small").is_some());

    // Neither pod runs again, and both keep their status.
    node.stop_kubelet().await;
    node.start_kubelet().await;
    node.wait_until(&format!("{PODS}/job"), "the job", has_succeeded).await;
    node.wait_for_status("/containerStatuses/0/state/terminated/exitCode", json!(0)).await;
    assert_eq!(node.runtime.state().history.iter().filter(|entry| entry.starts_with("start")).count(), 4);
}

#[tokio::test]
async fn collects_images_at_their_maximum_age_and_dead_containers_beyond_the_limit() {
    let node = TestNode::start_with(|config| {
        (config.image_gc.age_min, config.image_gc.age_max) = (Duration::ZERO, Duration::from_millis(1));
        config.container_gc.total_max = Some(0);
    });
    let node = node.await;
    node.create_pod(json!({"containers": [container("app")]})).await;
    node.wait_for_status(READY, json!(true)).await;
    node.runtime.state().images.extend(["unused", "images.test/app:1"].map(str::to_owned));
    node.runtime.exit(&node.wait_running("app").await, 7);
    node.wait_for_status(crate::RESTARTS, json!(1)).await;
    node.wait_until(POD, "garbage collection", |_| {
        let state = node.runtime.state();
        state.containers.len() == 1 && state.images.iter().eq(["images.test/app:1"])
    })
    .await;
    node.wait_for_status("/containerStatuses/0/lastState/terminated/exitCode", json!(7)).await;
}

#[tokio::test]
async fn only_running_containers_count_toward_a_storage_limit() {
    let node = TestNode::start().await;
    let limited =
        |name: &str| json!({"name": name, "image": "a", "resources": {"limits": {"ephemeral-storage": "10Mi"}}});
    node.create_pod(json!({"initContainers": [limited("init")], "containers": [limited("app")]})).await;
    node.runtime.exit(&node.wait_running("init").await, 0);
    node.runtime.exit(&node.wait_running("app").await, 1);
    node.wait_for_status(crate::RESTARTS, json!(1)).await;
    node.runtime.state().written.extend([("init", 6 << 20), ("app", 6 << 20), ("witness", 11 << 20)]);

    // The check that evicts this pod has measured the other one too.
    node.create_named_pod("witness", json!({"containers": [limited("witness")]})).await;
    node.wait_until(&format!("{PODS}/witness"), "the eviction", |pod| pod["status"]["reason"] == "Evicted").await;
    assert!(node.runtime.running("app").is_some());

    let log = node.get_from_kubelet("/containerLogs/default/witness/witness").await;
    assert!(log.starts_with("unable to retrieve container logs for fake://"), "{log}");
}
