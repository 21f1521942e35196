//! Static pods and their mirror pods.

use coracle_json::Value;

use crate::node::TestNode;

const MIRROR: &str = "/api/v1/namespaces/default/pods/web-node";

fn manifest(argument: &str) -> String {
    format!("metadata: {{name: web, uid: own}}\nspec: {{containers: [{{name: app, image: a, args: [{argument}]}}]}}\n")
}

#[tokio::test]
async fn an_edit_restarts_a_pod_with_its_own_uid_and_the_mirror_lasts_until_the_end() {
    let node = TestNode::start_with(|config| {
        let dir = config.root_dir.with_file_name("manifests");
        std::fs::create_dir(&dir).expect("create directory");
        config.static_pod_dir = Some(dir);
    })
    .await;

    for argument in ["first", "second"] {
        node.set_manifest(Some(&manifest(argument)));
        let runs = |mirror: &Value| {
            let id = node.runtime.running("app");
            mirror["spec"]["containers"][0]["args"][0] == argument
                && id.is_some_and(|id| node.runtime.state().configs[&id].args == [argument])
        };
        node.wait_until(MIRROR, argument, runs).await;
    }

    node.runtime.state().failing.insert("stop_pod_sandbox");
    node.set_manifest(None);
    node.wait_for_event("FailedKillPod").await;
    node.wait_until(MIRROR, "the mirror of a pod that still ends", |mirror| !mirror.is_null()).await;

    node.runtime.state().failing.clear();
    node.wait_until(MIRROR, "the mirror's removal", Value::is_null).await;
}

#[tokio::test]
async fn a_static_pod_stays_ready_over_a_restart_of_the_kubelet() {
    let mut node = TestNode::start_with(|config| {
        let dir = config.root_dir.with_file_name("manifests");
        std::fs::create_dir(&dir).expect("create directory");
        config.static_pod_dir = Some(dir);
    })
    .await;
    let probe = "startupProbe: {exec: {command: [check]}, failureThreshold: 1000}";
    node.set_manifest(Some(&format!(
        "metadata: {{name: web}}\nspec: {{containers: [{{name: app, image: a, {probe}}}]}}"
    )));
    let is_ready = |mirror: &Value| mirror["status"]["containerStatuses"][0]["ready"] == true;
    node.wait_until(MIRROR, "readiness", is_ready).await;

    // The new address shows that the status is the new kubelet's.
    node.stop_kubelet().await;
    node.runtime.state().failing.insert("exec_sync");
    node.config.node_ips = vec![[192, 0, 2, 3].into()];
    node.start_kubelet().await;
    node.wait_until(MIRROR, "readiness", |mirror| is_ready(mirror) && mirror["status"]["hostIP"] == "192.0.2.3").await;
}
