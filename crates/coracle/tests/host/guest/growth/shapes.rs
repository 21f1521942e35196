//! Objects that take a namespace to each of its limits. Each function returns once it has seen the limit act.

use coracle_json::{Value, json};

use super::node::Node;
use crate::guest::IMAGE;

pub fn session_affinity(node: &Node) {
    service(node, "sticky", "ClientIP", 80);
    node.wait_for_text("events", "the Service rules of a namespace may take");
}

pub fn ports_times_endpoints(node: &Node) {
    for index in 0..8 {
        service(node, &format!("wide-{index}"), "None", 100);
    }
    node.wait_for_text("events", "the Service rules of a namespace may take");
}

pub fn watches(node: &Node) {
    node.create(&watching("fits", 850)).expect("a pod");
    node.wait_for_text("events", "Container started");
    too_many_watches(node);
}

pub fn too_many_watches(node: &Node) {
    node.create(&watching("excess", 1100)).expect("a pod");
    node.wait_for_text("events", "to manage, and the limit on this node");
}

pub fn volume_files(node: &Node) {
    node.create(&config_map(0)).expect("a ConfigMap");
    for index in 0..4 {
        let items = list(50, |item| json!({"key": "k", "path": format!("f{item}")}));
        let mut pod = pod(&format!("files-{index}"));
        pod["spec"]["volumes"] =
            json!([{"name": "v", "projected": {"sources": [{"configMap": {"name": "large", "items": items}}]}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
        node.create(&pod).expect("a pod");
    }
    node.wait_for_text("events", "the volumes and variables of a namespace");
    node.wait_for_text("events", "Container started");
}

pub fn variables(node: &Node) {
    for index in 0..18 {
        // Each variable doubles the one before it.
        let value = |item: usize| if item == 0 { "x".repeat(2048) } else { format!("$(V{})", item - 1).repeat(2) };
        let mut pod = pod(&format!("variables-{index}"));
        pod["spec"]["restartPolicy"] = "Never".into();
        pod["spec"]["containers"][0]["env"] =
            list(11, |item| json!({"name": format!("V{item}"), "value": value(item)}));
        node.create(&pod).expect("a pod");
    }
    node.wait_for_text("events", "the volumes and variables of a namespace");
}

/// Each port gets a chain and a set. The ingress rules fit, and the egress rules then do not.
pub fn policy_sets(node: &Node) {
    let rules = |count, side: &str| {
        list(
            count,
            |item| json!({side: [{"ipBlock": {"cidr": format!("{}/32", address(item))}}], "ports": [{"port": item + 1}]}),
        )
    };
    let mut policy = object("networking.k8s.io/v1", "NetworkPolicy", "sets");
    policy["spec"] = json!({"podSelector": {}, "ingress": rules(2000, "from"), "egress": rules(6000, "to")});
    node.create(&policy).expect("a policy");
    node.create(&pod("selected")).expect("a pod");
    node.wait_for_text("events", "nothing is allowed for some pods");
}

/// Writes more than the history may hold, which shows only in the usage.
pub fn history(node: &Node) {
    node.create(&config_map(0)).expect("a ConfigMap");
    (1..100).for_each(|version| node.replace(&config_map(version)));
}

/// Each template is close to the limit on the decoded size.
pub fn empty_sources(node: &Node) {
    node.fill_store(|index| {
        let name = format!("d{index}");
        let mut spec = pod(&name)["spec"].take();
        spec["volumes"] = json!([{"name": "v", "projected": {"sources": list(26_000, |_| json!({}))}}]);
        let labels = json!({"app": &name});
        let mut deployment = object("apps/v1", "Deployment", &name);
        deployment["spec"] = json!({"replicas": 0, "selector": {"matchLabels": &labels},
            "template": {"metadata": {"labels": &labels}, "spec": spec}});
        deployment
    });
}

/// DNS has records for each.
pub fn addresses(node: &Node) {
    node.fill_store(|index| {
        let addresses = |endpoint: usize| list(100, |item| address(100 * endpoint + item).into());
        slice(&format!("s{index}"), list(290, |endpoint| json!({"addresses": addresses(endpoint)})))
    });
}

pub fn pod(name: &str) -> Value {
    let mut pod = object("v1", "Pod", name);
    pod["metadata"]["labels"] = json!({"app": name});
    pod["spec"] = json!({"terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
        "containers": [{"name": "c", "image": IMAGE, "command": ["sleep", "100000"]}]});
    pod
}

fn watching(name: &str, secrets: usize) -> Value {
    let mut pod = pod(name);
    pod["spec"]["containers"][0]["envFrom"] =
        list(secrets, |item| json!({"secretRef": {"name": format!("s{item}"), "optional": true}}));
    pod
}

/// Creates a Service with 100 endpoints, to which nothing connects.
fn service(node: &Node, name: &str, affinity: &str, ports: usize) {
    let ports = list(ports, |item| json!({"name": format!("p{item}"), "port": item + 1}));
    let mut slice = slice(name, list(100, |item| json!({"addresses": [address(item)]})));
    slice["ports"] = ports.clone();
    node.create(&slice).expect("a slice");

    let mut service = object("v1", "Service", name);
    service["spec"] = json!({"sessionAffinity": affinity, "ports": ports});
    node.create(&service).expect("a Service");
}

fn slice(service: &str, endpoints: Value) -> Value {
    let mut slice = object("discovery.k8s.io/v1", "EndpointSlice", service);
    slice["metadata"]["labels"] = json!({"kubernetes.io/service-name": service});
    slice["addressType"] = "IPv4".into();
    slice["endpoints"] = endpoints;
    slice
}

fn config_map(version: usize) -> Value {
    let mut map = object("v1", "ConfigMap", "large");
    map["data"] = json!({"k": "x".repeat(1_000_000), "version": version.to_string()});
    map
}

fn object(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}})
}

fn list(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..count).map(item).collect()
}

fn address(index: usize) -> String {
    format!("198.18.{}.{}", index / 250, 1 + index % 250)
}
