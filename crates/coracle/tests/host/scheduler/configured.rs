//! `coracle up --scheduler-config`: profiles, an extender, volumes and preemption on one control plane.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use super::*;

const NODES: [&str; 3] = ["a", "b", "c"];
const WIDGET: &str = "example.com/widget";

/// Serves an extender that rules out `a` and prefers `c`, and passes its binding requests on to the test.
fn start_extender() -> (String, mpsc::Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let url = format!("http://{}/api/", listener.local_addr().expect("address"));
    let (sender, bindings) = mpsc::channel();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| respond(&stream, &sender)));
    (url, bindings)
}

fn respond(mut stream: &TcpStream, bindings: &mpsc::Sender<Value>) {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.expect("a length")];
    reader.read_exact(&mut body).expect("a body");
    let request: Value = coracle_json::from_slice(&body).expect("JSON");
    let response = match (head[0].split(' ').nth(1).expect("a path"), request["Pod"]["metadata"]["name"].as_str()) {
        (_, Some("nonsense")) => "<html>".to_owned(),
        (_, Some("unwanted")) => {
            json!({"NodeNames": [], "FailedNodes": {"a": "no widget", "b": "no widget"}}).to_string()
        }
        ("/api/filter", _) => json!({"nodenames": ["b", "c"], "error": ""}).to_string(),
        ("/api/score", _) => json!([{"Host": "b", "Score": 0}, {"Host": "c", "Score": 10}]).to_string(),
        ("/api/bind", _) => bindings.send(request).map_or_else(|error| error.to_string(), |()| "{}".to_owned()),
        (path, _) => panic!("{path}"),
    };
    let length = response.len();
    write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{response}")
        .expect("write");
}

fn node(name: &str) -> Value {
    let amounts = json!({"cpu": "4", "memory": "8Gi", "pods": "110"});
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"capacity": amounts, "allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]}})
}

fn pod(name: &str, limits: Value, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "c", "image": "none", "resources": {"limits": limits}}]);
    spec["terminationGracePeriodSeconds"] = json!(0);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "default"}, "spec": spec})
}

#[test]
fn configured_scheduler_places_pods() {
    let dir = TestDir::new();
    let (url, bindings) = start_extender();
    let packing = json!({"name": "NodeResourcesFit", "args": {"scoringStrategy": {"type": "MostAllocated"}}});
    let config = scheduler_config(json!({
        "profiles": [{"schedulerName": "default-scheduler"}, {"schedulerName": "packing", "pluginConfig": [packing]}],
        "podMaxBackoffSeconds": 1,
        "extenders": [{"urlPrefix": url, "filterVerb": "filter", "prioritizeVerb": "score", "bindVerb": "bind",
            "weight": 5, "nodeCacheCapable": true, "httpTimeout": "2m",
            "managedResources": [{"name": WIDGET, "ignoredByScheduler": true}]}],
    }));
    let file = dir.path("scheduler.yaml");
    std::fs::write(&file, config.to_string()).expect("write");
    let file = file.to_str().expect("UTF-8");
    let plane = ControlPlane::start(dir, &["--scheduler-config", file, "--node-monitor-grace-period", "1h"]);
    NODES.into_iter().for_each(|name| drop(plane.create(&node(name))));
    plane.wait_message(&plane.create(&pod("huge", json!({"cpu": "9"}), json!({}))), "3 Insufficient cpu");

    profiles_spread_or_pack(&plane);
    extender_filters_scores_and_binds(&plane, &bindings);
    burst_gets_distinct_volumes(&plane);
    preemption_evicts_and_binds(&plane);
}

fn profiles_spread_or_pack(plane: &ControlPlane) {
    for (profile, nodes) in [("default-scheduler", 3), ("packing", 1)] {
        let limits = json!({"cpu": "500m", "memory": "1Gi"});
        let replica = |index| pod(&format!("{profile}-{index}"), limits.clone(), json!({"schedulerName": profile}));
        let pods: Vec<Value> = (0..3).map(|index| plane.create(&replica(index))).collect();
        assert_eq!(pods.iter().map(|pod| plane.wait_bound(pod)).collect::<BTreeSet<_>>().len(), nodes, "{profile}");
    }
}

fn extender_filters_scores_and_binds(plane: &ControlPlane, bindings: &mpsc::Receiver<Value>) {
    for (name, message) in [("nonsense", "/api/, filter: expected"), ("unwanted", "2 no widget")] {
        let pod = plane.create(&pod(name, json!({WIDGET: "1"}), json!({})));
        plane.wait_message(&pod, message);
        plane.call(Method::DELETE, &path_of(&pod), None);
    }
    let pod = plane.create(&pod("extended", json!({WIDGET: "1"}), json!({})));
    let expected =
        json!({"PodName": "extended", "PodNamespace": "default", "PodUID": pod["metadata"]["uid"], "Node": "c"});
    assert_eq!(bindings.recv_timeout(WAIT).expect("a binding request"), expected);
}

fn burst_gets_distinct_volumes(plane: &ControlPlane) {
    const COUNT: usize = 9;
    plane.create(&json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "manual"},
        "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}));
    let claim = |index: usize| {
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": format!("data-{index}"), "namespace": "default"},
            "spec": {"storageClassName": "manual", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
    };
    let volume = |index: usize| {
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NODES[index % 3]]}]});
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": format!("{}-{index}", NODES[index % 3])},
            "spec": {"storageClassName": "manual", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
                "local": {"path": "/unused"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}})
    };
    for index in 0..COUNT {
        plane.create(&claim(index));
        let volume = plane.create(&volume(index));
        wait_for("an available PV", WAIT, || {
            (plane.get(&volume)["status"]["phase"].as_str() == Some("Available")).then_some(())
        });
    }
    let user = |index: usize| {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": format!("data-{index}")}}]);
        plane.create(&pod(&format!("user-{index}"), json!({}), json!({"volumes": volumes})))
    };
    let pods: Vec<Value> = (0..COUNT).map(user).collect();
    for (index, pod) in pods.iter().enumerate() {
        let node = plane.wait_bound(pod);
        let claim = plane.get(&claim(index));
        assert!(
            claim["spec"]["volumeName"].as_str().is_some_and(|volume| volume.starts_with(&node)),
            "{node}: {claim}"
        );
    }
    let events = plane.dir.kubectl(&["get", "events", "-n", "default", "-o", "json"]);
    assert!(!events.contains("binding volumes"), "{events}");
    wait_for("an Event with its action", WAIT, || {
        let actions = plane.dir.kubectl(&["get", "events", "-n", "default", "-o", "jsonpath={.items[*].action}"]);
        actions.contains("Binding").then_some(())
    });
}

fn preemption_evicts_and_binds(plane: &ControlPlane) {
    plane.create(&json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}, "value": 9}));
    plane.wait_bound(&plane.create(&pod("urgent", json!({"cpu": "4"}), json!({"priorityClassName": "high"}))));
    let pods = plane.dir.kubectl(&["get", "pods", "-n", "default", "-o", "name"]);
    assert_eq!([pods.matches("default-scheduler-").count(), pods.matches("packing-").count()], [2, 3], "{pods}");
}
