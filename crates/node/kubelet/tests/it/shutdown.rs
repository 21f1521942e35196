//! Services and CSI volumes at a shutdown of the host.

use std::future::ready;
use std::time::Duration;

use coracle_json::{Value, json};
use coracle_plugins::csi::{self, Capabilities, Capability, Enumerated, NodeInfo, capability};
use coracle_plugins::{Service, Status, listen, registration};
use http::Method;

use crate::node::{POD, TestNode};
use crate::{READY, RESTARTS, container};

const DRIVER: &str = "csi.test";
/// Long enough for a kubelet that does not wait for the driver to get ahead of it.
const CALL_DURATION: Duration = Duration::from_millis(300);

/// Serves a driver that mounts nothing, and adds its unmounts to the runtime's history.
async fn serve_driver(node: &TestNode) {
    let logged = |name: &'static str| {
        let runtime = node.runtime.clone();
        move |_: csi::VolumePath| {
            let runtime = runtime.clone();
            async move {
                tokio::time::sleep(CALL_DURATION).await;
                runtime.state().history.push(name.to_owned());
                Ok::<(), Status>(())
            }
        }
    };
    let stages = || Capability { rpc: Some(Enumerated { value: capability::STAGE_UNSTAGE_VOLUME }) };
    let service = Service::default()
        .unary(csi::GET_INFO, |(): ()| ready(Ok(NodeInfo { node_id: "node".to_owned(), ..NodeInfo::default() })))
        .unary(csi::GET_CAPABILITIES, move |(): ()| ready(Ok(Capabilities { capabilities: vec![stages()] })))
        .unary(csi::STAGE, |_: csi::StageRequest| ready(Ok(())))
        .unary(csi::PUBLISH, |request: csi::PublishRequest| {
            ready(std::fs::create_dir_all(request.target_path).map_err(Status::from))
        })
        .unary(csi::UNPUBLISH, logged("unpublish"))
        .unary(csi::UNSTAGE, logged("unstage"));

    let endpoint = node.config.root_dir.join("csi.sock");
    let registry = node.config.root_dir.join("plugins_registry");
    std::fs::create_dir_all(&registry).expect("directory");
    let registrar = registration::service(registration::CSI_PLUGIN, DRIVER, &endpoint, &["1.0.0"]);
    let [own, registered] = [endpoint, registry.join("csi.sock")].map(|path| listen(&path).expect("socket"));
    let serving = async move {
        tokio::join!(service.serve(own), registrar.serve(registered));
    };
    coracle_tasks::Task::finite("CSI driver", serving).spawn();

    let driver = json!({"metadata": {"name": DRIVER}, "spec": {"attachRequired": false}});
    node.call(Method::POST, "/apis/storage.k8s.io/v1/csidrivers", &driver).await;
}

async fn create_bound_claim(node: &TestNode) {
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let claim = json!({
        "metadata": {"name": "data", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "data"},
    });
    let created = node.client.call(Method::POST, claims, "application/json", claim.to_string().into_bytes()).await;
    let created: Value = coracle_json::from_slice(&created.expect("PVC")).expect("JSON");
    node.patch(&format!("{claims}/data/status"), &json!({"status": {"phase": "Bound"}})).await;

    let volume = json!({"metadata": {"name": "data"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": {"driver": DRIVER, "volumeHandle": "data"},
        "claimRef": {"namespace": "default", "name": "data", "uid": created["metadata"]["uid"].clone()},
    }});
    node.call(Method::POST, "/api/v1/persistentvolumes", &volume).await;
}

fn volume_user(name: &str) -> Value {
    let mut user = container(name);
    user["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}, {"name": "cache", "mountPath": "/cache"}]);
    let volumes =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "cache", "emptyDir": {}}]);
    json!({"containers": [user], "volumes": volumes})
}

/// Starts the driver's pod and one that uses its volume. Returns the container of the second.
async fn start_pods(node: &TestNode) -> String {
    serve_driver(node).await;
    create_bound_claim(node).await;

    let mut driver = container("driver");
    driver["securityContext"] = json!({"privileged": true});
    node.create_named_pod("driver", json!({"containers": [driver]})).await;
    node.wait_running("driver").await;
    node.create_pod(volume_user("app")).await;
    node.wait_for_status(READY, json!(true)).await;

    node.runtime.state().history.clear();
    node.wait_running("app").await
}

#[tokio::test]
async fn unmounts_volumes_and_runs_their_pods_again_after_the_reboot() {
    let mut node = TestNode::start().await;
    let file = node.runtime.host_path(&start_pods(&node).await, "/cache").join("file");
    std::fs::write(&file, "kept").expect("write");

    node.shut_down().await;
    assert_eq!(node.runtime.state().history, ["stop app", "unpublish", "unstage"]);

    node.create_named_pod("late", volume_user("late")).await;
    node.wait_for_event("the node is shutting down").await;
    assert_eq!(node.runtime.running("app"), None);

    node.stop_kubelet().await;
    node.start_kubelet().await;
    node.wait_for_status(RESTARTS, json!(1)).await;
    node.wait_running("late").await;
    assert!(file.exists(), "an emptyDir outlasts a reboot");
}

#[tokio::test]
async fn a_pod_that_cannot_be_stopped_keeps_its_volume() {
    let node = TestNode::start().await;
    let volume = node.runtime.host_path(&start_pods(&node).await, "/data");
    node.runtime.state().failing.extend(["stop_container", "stop_pod_sandbox"]);

    node.shut_down().await;
    node.wait_for_event("FailedKillPod").await;
    assert!(volume.exists() && node.runtime.state().history.is_empty());
}

#[tokio::test]
async fn terminates_a_driver_after_its_volumes_are_unmounted() {
    let node = TestNode::start_with(|config| config.shutdown_periods = [(0, Duration::from_secs(120))].into()).await;
    start_pods(&node).await;

    node.shut_down().await;
    assert_eq!(node.runtime.state().history, ["stop app", "unpublish", "unstage", "stop driver"]);
    node.wait_for_status("/reason", json!("Terminated")).await;
}

#[tokio::test]
async fn a_pod_leaves_its_service_while_it_still_runs() {
    const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let node = TestNode::start().await;
    node.create_pod(json!({"containers": [container("app")]})).await;
    node.wait_for_status(READY, json!(true)).await;

    let pod = node.client.call(Method::GET, POD, "application/json", Vec::new()).await.expect("the pod");
    let pod: Value = coracle_json::from_slice(&pod).expect("JSON");
    let own = json!({"addresses": ["10.0.0.2"], "nodeName": "node", "targetRef": {"uid": pod["metadata"]["uid"]}});
    let other = json!({"addresses": ["10.0.1.2"], "nodeName": "other"});
    let slice = json!({"metadata": {"name": "web"}, "addressType": "IPv4", "endpoints": [own, other]});
    node.call(Method::POST, SLICES, &slice).await;

    let controller = async {
        node.wait_until(POD, "the pod is not ready", |pod| pod["status"].to_string().contains("NodeShutdown")).await;
        node.patch(&format!("{SLICES}/web"), &json!({"endpoints": [other]})).await;
    };
    tokio::join!(node.shut_down(), controller);
    assert!(node.runtime.running("app").is_some());
}
