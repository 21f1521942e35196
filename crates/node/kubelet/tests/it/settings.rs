//! The node's settings for containers and images.

use std::time::Duration;

use coracle_cri::SecurityProfile;
use coracle_json::{Value, json};
use coracle_kubelet::PullVerification;

use crate::node::TestNode;
use crate::{RESTARTS, WAITING, container};

#[tokio::test]
async fn containers_get_the_nodes_defaults() {
    let node = TestNode::start_with(|config| {
        config.seccomp_default = true;
        config.cpu_quota_period = Duration::from_millis(20);
        config.restart_delay_max = Duration::from_secs(1);
    })
    .await;
    let mut containers = [container("app"), container("other")];
    containers[0]["resources"] = json!({"limits": {"cpu": "100m"}});
    containers[1]["securityContext"] = json!({"seccompProfile": {"type": "Unconfined"}});
    node.create_pod(json!({"containers": containers.to_vec()})).await;

    let ids = [node.wait_running("app").await, node.wait_running("other").await];
    let [app, other] = ids.map(|id| node.runtime.state().configs[&id].linux.clone());
    assert_eq!((app.resources.cpu_quota, app.resources.cpu_period), (2000, 20_000));
    assert_eq!(app.security_context.seccomp, SecurityProfile::RuntimeDefault);
    assert_eq!(other.security_context.seccomp, SecurityProfile::Unconfined);

    // With the default delays, the sixth restart would take five minutes.
    for restarts in 1..=6 {
        node.runtime.exit(&node.wait_running("app").await, 1);
        node.wait_for_status(RESTARTS, json!(restarts)).await;
    }

    let shown: Value = coracle_json::from_str(&node.get_from_kubelet("/configz").await).expect("JSON");
    assert_eq!(shown["kubeletconfig"]["crashLoopBackOff"]["maxContainerRestartPeriod"], "1s");
}

#[tokio::test]
async fn always_verify_keeps_a_preloaded_image_from_pods() {
    let node = TestNode::start_with(|config| config.pull_verification = PullVerification::Always).await;
    node.runtime.state().images.insert("images.test/app:1".to_owned());

    let mut app = container("app");
    app["imagePullPolicy"] = json!("Never");
    node.create_pod(json!({"containers": [app]})).await;
    node.wait_for_status(WAITING, json!("ErrImageNeverPull")).await;
}
