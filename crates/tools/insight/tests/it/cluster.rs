//! Serves the objects of `cases.txt`, with what a cluster would add to them.

use coracle_api_meta::ObjectExt as _;
use coracle_fake_api::FakeApi;
use coracle_fake_api::cases::{self, Case};
use coracle_insight::{Report, explain};
use coracle_json::{Value, json};
use coracle_kubectl::Discovery;

const WORDS: [(&str, &str); 10] = [
    (
        "CREATING",
        "nodeName: first, .status: {phase: Pending, containerStatuses: [{name: a, restartCount: 0, \
         state: {waiting: {reason: ContainerCreating}}}]}",
    ),
    (
        "WAITS_IN_INIT",
        "nodeName: first, .status: {phase: Pending, podIP: 10.244.1.2, podIPs: [{ip: 10.244.1.2}], \
         initContainerStatuses: [{name: a, restartCount: 0, state: {running: {}}}]}",
    ),
    (
        "LOST",
        "nodeName: first, .status: {phase: Running, containerStatuses: [{name: a, restartCount: 0, \
         state: {terminated: {exitCode: 255, reason: Unknown}}}]}",
    ),
    (
        "ENDED(",
        "nodeName: first, .status: {phase: Running, podIP: 10.244.1.1, podIPs: [{ip: 10.244.1.1}], containerStatuses: \
         [{name: a, restartCount: 1, state: {terminated: {exitCode: 1, ",
    ),
    (")ENDED", "}}}]}, "),
    ("NOT_STARTED", "reason: StartError"),
    ("SLEEP", "name: a, image: sleeper"),
    ("SERVE", "name: a, image: server"),
    ("{SH ", "{name: a, image: shell, command: [sh, -c, "),
    (
        "UNSCHEDULABLE",
        ".status: {phase: Pending, conditions: [{type: PodScheduled, status: 'False', reason: Unschedulable}]}",
    ),
];

pub struct Cluster {
    pub api: FakeApi,
    discovery: Discovery,
}

impl Cluster {
    /// `side` is `broken` or `fine`.
    pub async fn of(side: &str) -> (Self, Vec<Case>) {
        let words = WORDS.map(|(word, text)| (word, text.to_owned()));
        let (cases, mut objects) = cases::read(include_str!("cases.txt"), side, &words);
        objects.iter_mut().zip(1..).for_each(|(object, number)| complete(object, number));

        let api = FakeApi::default();
        for object in &objects {
            api.add(object.clone());
            if object.kind() == "Service" && !object["spec"]["selector"].is_null() {
                api.add(endpoint_slice(object, &objects));
            }
        }
        api.add(
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "kubernetes", "namespace": "default"},
            "spec": {"clusterIP": "10.96.1.1", "ports": [{"port": 443}]}}),
        );
        api.add(json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": "api", "namespace": "default", "labels": {"kubernetes.io/service-name": "kubernetes"}},
            "endpoints": [{"addresses": ["192.0.2.1"]}], "ports": [{"port": 6443}]}));
        let discovery = Discovery::load(&api.client()).await.expect("discovery");
        (Self { api, discovery }, cases)
    }

    pub async fn why(&self, case: &Case) -> Report {
        let (kind, name) = case.object.split_once('/').expect("KIND/NAME");
        let resource = self.discovery.find(kind).expect("a resource");
        explain(&self.api.client(), &self.discovery, resource, &case.namespace, name).await.expect("a report")
    }
}

fn complete(object: &mut Value, number: u8) {
    object["metadata"]["uid"] = number.to_string().into();
    let added = match object.kind() {
        // An Event follows its object.
        "Event" => json!({"involvedObject": {"uid": (number - 1).to_string()}}),
        "Service" if object["spec"]["clusterIP"].is_null() => {
            json!({"spec": {"clusterIP": format!("10.96.0.{number}")}})
        }
        "Ingress" => json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}),
        "Pod" if object["status"].is_null() => {
            let ip = format!("10.244.0.{number}");
            json!({"spec": {"nodeName": "first"}, "status": {
                "phase": "Running", "podIP": &ip, "podIPs": [{"ip": &ip}],
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{"name": "a", "ready": true, "restartCount": 0, "state": {"running": {}}}]}})
        }
        _ => json!({}),
    };
    *object = coracle_api_merge::merge_patch(object.clone(), &added).expect("a patch");
    coracle_api_rules::strategy(&object.gvk().expect("a kind")).default(object);
}

fn endpoint_slice(service: &Value, objects: &[Value]) -> Value {
    let selector = service["spec"]["selector"].as_object().expect("a selector");
    let is_selected =
        |pod: &&Value| selector.iter().all(|(key, value)| pod["metadata"]["labels"][key.as_str()] == *value);
    let endpoint = |pod: &Value| {
        json!({"addresses": [&pod["status"]["podIP"]], "conditions": {"ready": true},
            "targetRef": {"kind": "Pod", "name": pod.name(), "namespace": pod.namespace()}})
    };
    let endpoints: Vec<Value> =
        objects.iter().filter(|it| it.kind() == "Pod").filter(is_selected).map(endpoint).collect();
    let port = |port: &Value| json!({"name": port.str_at(&["name"]), "port": 8080, "protocol": "TCP"});
    json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "endpoints": endpoints,
        "ports": service["spec"]["ports"].items().iter().map(port).collect::<Vec<_>>(),
        "metadata": {"name": service.name(), "namespace": service.namespace(),
            "labels": {"kubernetes.io/service-name": service.name()}}})
}
