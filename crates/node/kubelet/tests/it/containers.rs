//! Probes, logs, messages and events of containers.

use coracle_json::json;

use crate::node::{POD, TestNode};
use crate::{READY, container, node_with_running_pod};

#[tokio::test]
async fn a_first_failure_or_a_change_of_an_unready_pod_runs_its_readiness_probe() {
    let node = TestNode::start().await;
    let mut app = container("app");
    app["readinessProbe"] = json!({"exec": {"command": ["check"]}, "periodSeconds": 3600});
    node.runtime.state().failing.insert("exec_sync");
    node.create_pod(json!({"containers": [app]})).await;
    node.wait_for_event("Readiness probe failed").await;
    node.wait_until(POD, "the second probe", |_| node.runtime.state().failed_probes >= 2).await;

    node.runtime.state().failing.clear();
    node.patch(POD, &json!({"metadata": {"labels": {"changed": "yes"}}})).await;
    node.wait_for_status(READY, json!(true)).await;
}

#[tokio::test]
async fn a_container_is_ready_when_its_server_listens_and_early_attempts_do_not_count() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    // Both ports refuse connections until they listen.
    let sockets = [(); 2].map(|()| {
        let socket = tokio::net::TcpSocket::new_v4().expect("socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("bind");
        socket
    });
    let [startup, readiness] =
        sockets.each_ref().map(|it| json!({"host": "127.0.0.1", "port": it.local_addr().expect("address").port()}));
    let mut app = container("app");
    app["startupProbe"] =
        json!({"httpGet": startup, "periodSeconds": 3600, "timeoutSeconds": 600, "failureThreshold": 2});
    app["readinessProbe"] = json!({"tcpSocket": readiness, "periodSeconds": 3600, "timeoutSeconds": 600});
    let node = TestNode::start().await;
    node.create_pod(json!({"containers": [app]})).await;
    let id = node.wait_running("app").await;

    // One more counted failure would kill the container. Early attempts go on while another pod starts.
    node.wait_for_event("Startup probe failed").await;
    node.create_named_pod("other", json!({"containers": [container("other")]})).await;
    node.wait_running("other").await;
    let [startup, readiness] = sockets;
    let listener = startup.listen(8).expect("listen");
    let serve = async {
        let (mut stream, _) = listener.accept().await.expect("accept");
        assert!(stream.read(&mut [0; 1024]).await.expect("read") > 0, "the first connection is the probe itself");
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.expect("write");
    };
    tokio::join!(serve, node.wait_for_event("Readiness probe failed"));

    let _listener = readiness.listen(8).expect("listen");
    node.wait_for_status(READY, json!(true)).await;
    assert_eq!(node.runtime.running("app"), Some(id));
    let is_single = |event: &coracle_json::Value| event["count"] == json!(1);
    node.wait_until("/api/v1/namespaces/default/events", "one failed startup probe", |events| {
        let all = events["items"].as_array().into_iter().flatten();
        let failures: Vec<_> = all.filter(|event| event["message"].to_string().contains("Startup probe")).collect();
        matches!(failures[..], [only] if is_single(only))
    })
    .await;
}

#[tokio::test]
async fn a_missing_log_is_reopened() {
    // The fake runtime writes no logs.
    let (node, id) = node_with_running_pod("Always").await;
    node.wait_until(POD, "the call", |_| node.runtime.state().reopened.contains(&id)).await;
}

#[tokio::test]
async fn the_termination_message_follows_that_of_the_runtime() {
    let (node, id) = node_with_running_pod("Never").await;
    std::fs::write(node.runtime.host_path(&id, "/dev/termination-log"), "own").expect("write");
    node.runtime.state().containers.get_mut(&id).expect("the container").message = "runtime".to_owned();
    node.runtime.exit(&id, 1);
    node.wait_for_status("/containerStatuses/0/state/terminated/message", json!("runtime: own")).await;
}

#[tokio::test]
async fn a_pod_without_cluster_dns_gets_an_event() {
    let node = TestNode::start_with(|config| config.cluster_dns.clear()).await;
    node.create_pod(json!({"containers": [container("app")]})).await;
    node.wait_for_event("MissingClusterDNS").await;
}

#[tokio::test]
async fn restarts_of_all_containers_leave_only_the_previous_log() {
    let node = TestNode::start().await;
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
    let app = json!({"name": "app", "image": "a", "restartPolicy": "Never", "restartPolicyRules": [rule]});
    node.create_pod(json!({"containers": [app]})).await;

    let mut logs = Vec::new();
    for _ in 0..3 {
        let id = node.wait_running("app").await;
        let log = std::path::PathBuf::from(&node.runtime.state().containers[&id].log_path);
        std::fs::write(&log, "").expect("the log");
        logs.push(log);
        node.runtime.exit(&id, 42);
    }
    node.wait_running("app").await;
    assert_eq!(Vec::from_iter(logs.iter().map(|log| log.exists())), [false, false, true]);
}
