//! The Events about failures of the node and its runtime.

use coracle_json::json;

use crate::node::TestNode;
use crate::{RESTARTS, container, node_with_running_pod};

#[tokio::test]
async fn a_pod_without_a_network_says_so() {
    let node = TestNode::start().await;
    node.runtime.state().failing.extend(["network", "run_pod_sandbox"]);
    node.create_pod(json!({"containers": [container("app")]})).await;
    node.wait_for_event("NetworkNotReady").await;
}

#[tokio::test]
async fn a_dead_container_that_cannot_be_removed_is_reported() {
    let node = TestNode::start_with(|config| config.restart_delay_max = std::time::Duration::from_millis(1)).await;
    node.runtime.state().failing.insert("remove_container");
    node.create_pod(json!({"containers": [container("app")]})).await;
    for restarts in 1..=3 {
        node.runtime.exit(&node.wait_running("app").await, 1);
        node.wait_for_status(RESTARTS, json!(restarts)).await;
    }
    node.wait_for_event("ContainerGCFailed").await;
}

#[tokio::test]
async fn a_stop_that_takes_too_long_is_reported() {
    let (node, _) = node_with_running_pod("Always").await;
    node.runtime.state().failing.insert("stop_pod_sandbox");
    let spec =
        json!({"containers": [container("other")], "activeDeadlineSeconds": 1, "terminationGracePeriodSeconds": 1});
    node.create_named_pod("late", spec).await;
    node.wait_for_event("ExceededGracePeriod").await;
}

#[tokio::test]
async fn a_long_search_list_of_the_host_is_reported() {
    let node = TestNode::start_with(|config| {
        config.resolv_conf = config.root_dir.with_file_name("resolv.conf");
        let domains = Vec::from_iter((0..30).map(|number| format!("d{number}.test")));
        std::fs::write(&config.resolv_conf, format!("search {}\n", domains.join(" "))).expect("write");
    })
    .await;
    node.wait_for_event("CheckLimitsForResolvConf").await;
}

#[tokio::test]
async fn a_missing_pull_secret_is_reported_only_if_the_pull_fails() {
    let node = TestNode::start().await;
    let spec = |image: &str, secret: &str| json!({"containers": [{"name": "app", "image": image}], "imagePullSecrets": [{"name": secret}]});
    node.create_pod(spec("images.test/public:1", "unneeded")).await;
    node.wait_running("app").await;

    node.runtime.state().failing.insert("pull_image");
    node.create_named_pod("other", spec("images.test/private:1", "needed")).await;
    node.wait_for_event("pull secrets (needed)").await;
    let is_quiet = |events: &coracle_json::Value| !events.to_string().contains("(unneeded)");
    node.wait_until("/api/v1/namespaces/default/events", "no Event of the first pod's secret", is_quiet).await;
}
