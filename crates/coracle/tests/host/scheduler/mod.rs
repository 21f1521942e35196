//! The scheduler on a control plane whose nodes are only API objects.

mod configured;
use crate::no_node;
mod upstream;

use std::time::Duration;

use coracle_client::{Client, Kubeconfig};
use coracle_json::{Value, json};
use coracle_testkit::wait_for;
use http::Method;
use no_node::{Running, TestDir};

const WAIT: Duration = Duration::from_secs(120);

/// A control plane with a blocking client.
struct ControlPlane {
    client: Client,
    runtime: tokio::runtime::Runtime,
    _process: Running,
    dir: TestDir,
}

fn collection(object: &Value) -> String {
    let version = object["apiVersion"].as_str().expect("version");
    let kind = object["kind"].as_str().expect("kind");
    let root = if version == "v1" { "api" } else { "apis" };
    let namespace = object["metadata"]["namespace"].as_str().map(|name| format!("namespaces/{name}/"));
    let suffix = if kind.ends_with('s') { "es" } else { "s" };
    format!("/{root}/{version}/{}{}{suffix}", namespace.unwrap_or_default(), kind.to_lowercase())
}

fn path_of(object: &Value) -> String {
    format!("{}/{}", collection(object), object["metadata"]["name"].as_str().expect("name"))
}

impl ControlPlane {
    fn start(dir: TestDir, flags: &[&str]) -> Self {
        let common = ["--disable-admission-plugins", "TaintNodesByCondition,ServiceAccount"];
        let process = dir.start_with(&dir.path("data"), &[&common, flags].concat());
        let config = Kubeconfig::load(&dir.path("kubeconfig")).and_then(|file| file.client_config(None, &dir.path("")));
        let client = Client::connect(config.expect("kubeconfig"), "test").expect("client");
        Self { client, runtime: tokio::runtime::Runtime::new().expect("runtime"), _process: process, dir }
    }

    fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Value {
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let response = self.runtime.block_on(self.client.call(method, path, "application/json", body));
        coracle_json::from_slice(&response.unwrap_or_else(|error| panic!("{path}: {error}"))).expect("JSON")
    }

    fn create(&self, object: &Value) -> Value {
        self.call(Method::POST, &collection(object), Some(object))
    }

    fn get(&self, object: &Value) -> Value {
        self.call(Method::GET, &path_of(object), None)
    }

    /// Returns the pod's node, or the message that says why it has none.
    fn outcome(&self, pod: &Value) -> Option<Result<String, String>> {
        let pod = self.get(pod);
        let message = pod["status"]["conditions"][0]["message"].as_str();
        pod["spec"]["nodeName"].as_str().map(|node| Ok(node.to_owned())).or(message.map(|text| Err(text.to_owned())))
    }

    fn wait_bound(&self, pod: &Value) -> String {
        wait_for(&format!("{} to be bound", path_of(pod)), WAIT, || self.outcome(pod)?.ok())
    }

    fn wait_message(&self, pod: &Value, part: &str) {
        wait_for(part, WAIT, || self.outcome(pod)?.err().filter(|message| message.contains(part)));
    }
}

fn scheduler_config(fields: Value) -> Value {
    let mut config = fields;
    (config["apiVersion"], config["kind"]) =
        (json!("kubescheduler.config.k8s.io/v1"), json!("KubeSchedulerConfiguration"));
    config
}
