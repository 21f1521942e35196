//! Volumes that need no mount on the host.

use coracle_json::{Value, json};
use http::Method;

use crate::container;
use crate::node::{POD, TestNode};

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Returns the spec of a pod whose container mounts each volume at `/NAME`.
fn mounting(name: &str, volumes: &[Value]) -> Value {
    let names = volumes.iter().filter_map(|volume| volume["name"].as_str());
    let mut container = container(name);
    container["volumeMounts"] = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    json!({"containers": [container], "volumes": volumes})
}

/// Creates the PVC `data`, bound to a `hostPath` PV.
async fn create_claim(node: &TestNode, mode: &str, path: &std::path::Path) {
    let claim = json!({"metadata": {"name": "data", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"accessModes": [mode], "volumeName": "data", "resources": {"requests": {"storage": "1"}}}});
    node.call(Method::POST, CLAIMS, &claim).await;
    let claim = node.client.get_json(&format!("{CLAIMS}/data")).await.expect("the PVC");
    let volume = json!({"metadata": {"name": "data", "annotations": {"pv.beta.kubernetes.io/gid": "77"}},
        "spec": {"accessModes": [mode], "capacity": {"storage": "1"}, "hostPath": {"path": path},
            "claimRef": {"namespace": "default", "name": "data", "uid": claim["metadata"]["uid"]}}});
    node.call(Method::POST, "/api/v1/persistentvolumes", &volume).await;
}

#[tokio::test]
async fn a_host_path_pv_has_one_pod_and_gives_it_its_group() {
    let node = TestNode::start().await;
    let dir = tempfile::tempdir().expect("directory");
    create_claim(&node, "ReadWriteOncePod", dir.path()).await;

    let volumes = [json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}})];
    node.create_pod(mounting("first", &volumes)).await;
    let id = node.wait_running("first").await;
    assert_eq!(node.runtime.state().configs[&id].linux.security_context.supplemental_groups, [77]);

    node.create_named_pod("second", mounting("second", &volumes)).await;
    node.wait_for_event("already in use by another pod").await;
    node.call(Method::DELETE, POD, &json!({})).await;
    node.wait_running("second").await;
}

#[tokio::test]
async fn a_host_path_pv_is_created_for_the_first_start_but_not_for_a_restart() {
    let mut node = TestNode::start().await;
    let dir = tempfile::tempdir().expect("directory");
    let path = dir.path().join("data");
    create_claim(&node, "ReadWriteOnce", &path).await;
    node.create_pod(mounting("app", &[json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}})])).await;
    let id = node.wait_running("app").await;
    assert!(node.runtime.state().configs[&id].mounts.iter().any(|mount| mount.must_exist));

    node.stop_kubelet().await;
    std::fs::remove_dir(&path).expect("remove the volume");
    node.runtime.exit(&id, 1);
    node.start_kubelet().await;
    node.wait_for_event("is not available").await;
    assert_eq!(node.runtime.state().history.iter().filter(|step| *step == "start app").count(), 1);
    assert!(!path.exists());
}

#[tokio::test]
async fn a_running_pod_keeps_an_immutable_config_map() {
    let node = TestNode::start().await;
    let map = |text: &str| json!({"metadata": {"name": "map"}, "immutable": text == "old", "data": {"key": text}});
    let read = |id: &str, volume: &str| std::fs::read_to_string(node.runtime.host_path(id, volume).join("key")).ok();
    let volumes = ["map", "later"].map(|name| json!({"name": name, "configMap": {"name": name, "optional": true}}));
    node.call(Method::POST, CONFIG_MAPS, &map("old")).await;
    node.create_pod(mounting("first", &volumes)).await;
    let first = node.wait_running("first").await;

    node.call(Method::DELETE, &format!("{CONFIG_MAPS}/map"), &json!({})).await;
    node.call(Method::POST, CONFIG_MAPS, &map("new")).await;
    // Volumes are refreshed in order, so this one shows that the first was.
    node.call(Method::POST, CONFIG_MAPS, &json!({"metadata": {"name": "later"}, "data": {"key": ""}})).await;
    node.wait_until(POD, "a refresh", |_| read(&first, "/later").is_some()).await;
    assert_eq!(read(&first, "/map").as_deref(), Some("old"));
}

#[tokio::test]
async fn a_container_restarts_with_the_files_of_a_deleted_config_map() {
    let mut node = TestNode::start().await;
    node.call(Method::POST, CONFIG_MAPS, &json!({"metadata": {"name": "map"}, "data": {"key": "kept"}})).await;
    node.create_pod(mounting("app", &[json!({"name": "map", "configMap": {"name": "map"}})])).await;
    let first = node.wait_running("app").await;
    node.call(Method::DELETE, &format!("{CONFIG_MAPS}/map"), &json!({})).await;
    node.wait_for_event("FailedMount").await;

    node.stop_kubelet().await;
    node.runtime.exit(&first, 1);
    node.start_kubelet().await;
    let file = node.runtime.host_path(&node.wait_running("app").await, "/map").join("key");
    assert_eq!(std::fs::read_to_string(file).expect("the file"), "kept");
}

#[tokio::test]
async fn no_pod_starts_on_a_volume_of_a_pod_that_has_left_the_api() {
    let dir = tempfile::tempdir().expect("directory");
    let claim = [json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}})];
    let host_path = [json!({"name": "data", "hostPath": {"path": dir.path()}})];
    for (old, new, is_restarted) in [(&claim, &claim, true), (&claim, &claim, false), (&host_path, &claim, true)] {
        let mut node = TestNode::start().await;
        create_claim(&node, "ReadWriteOnce", dir.path()).await;
        node.create_pod(mounting("old", old)).await;
        node.wait_running("old").await;

        if is_restarted {
            node.stop_kubelet().await;
        }
        node.runtime.state().failing.extend(["stop_container", "stop_pod_sandbox"]);
        node.call(Method::DELETE, POD, &json!({"gracePeriodSeconds": 0})).await;
        node.create_pod(mounting("new", new)).await;
        node.create_named_pod("unrelated", mounting("unrelated", &[])).await;
        if is_restarted {
            node.start_kubelet().await;
        }

        node.wait_for_event("has left the API").await;
        node.wait_running("unrelated").await;
        node.runtime.state().failing.clear();
        node.wait_running("new").await;
        assert_eq!(node.runtime.state().history, ["start old", "start unrelated", "stop old", "start new"]);
    }
}
