//! Simulated nodes: kubelets that run no containers, behind the real API.
//!
//! [`register`] creates the Nodes and [`run`] runs a kubelet for each, with its own identity, pod watch and Lease. Their
//! pods become Ready at once and end when they are deleted; those of Jobs succeed.

mod kubelet;
mod node;
mod pod;

use std::collections::{BTreeMap, HashMap, HashSet};

use coracle_api_types::Object as _;
use coracle_client::{Api, Client, DeleteParams, Informer, ListParams, Patch, PatchParams, Result};
use coracle_plan_core::SIMULATED_NODE_LABEL;
use coracle_tasks::Task;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::core::v1::Node;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Each node has 1,024 pod addresses of `240.0.0.0/5`.
pub const NODES_MAX: u32 = 50_000;
const REQUESTS_IN_FLIGHT_MAX: usize = 32;
const FIELD_MANAGER: &str = "coracle-simulated";

/// The simulated nodes of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// The number of nodes.
    pub count: u32,
    /// Quantities by resource name, beside or instead of the defaults.
    pub capacity: BTreeMap<String, String>,
    /// Labels that every node gets.
    pub labels: BTreeMap<String, String>,
    /// Nodes are dealt out to this many zones. With 0 they have no zone label.
    pub zones: u32,
    /// The Kubernetes version that the kubelets report.
    pub version: coracle_api_meta::KubeVersion,
}

/// Returns whether a node has a name that simulated nodes get.
#[must_use]
pub fn is_simulated_name(name: &str) -> bool {
    name.strip_prefix("sim-").is_some_and(|number| number.parse::<u32>().is_ok())
}

fn selector() -> ListParams {
    ListParams::default().labels(SIMULATED_NODE_LABEL)
}

/// Creates or updates the Nodes, and deletes the simulated ones beyond `config.count`.
///
/// # Errors
/// If the API server rejects a Node, or a Node that is not simulated has one of the names.
pub async fn register(config: &Config, admin: &Client) -> Result<()> {
    let api = &Api::<Node>::all(admin);
    let existing = api.list(&selector()).await?.items;
    let existing: HashMap<&str, &Node> = existing.iter().map(|node| (node.name(), node)).collect();
    let wanted: HashSet<String> = (0..config.count).map(node::name).collect();
    let existing = &existing;
    let register = |index| async move {
        let name = node::name(index);
        let object = node::object(config, index);
        if let Some(old) = existing.get(name.as_str()) {
            // Before the scheduler starts. Later, resources that a user has added stay.
            if !node::is_current(config, old) || node::has_surplus(config, old) {
                let patch = Patch::Merge(node::status_patch(config, old, jiff::Timestamp::now()));
                api.patch_status(&name, &patch, &PatchParams::default()).await?;
            }
            if node::is_applied(config, index, old) {
                return Ok(());
            }
            let params = PatchParams::apply(FIELD_MANAGER);
            return api.dynamic().patch(&name, "", &Patch::Apply(object), &params).await.map(drop);
        }
        // The status is part of a create, so that the node is never seen without capacity.
        let mut created = coracle_json::json!({"metadata": {"name": &name, "labels": {SIMULATED_NODE_LABEL: "true"}}});
        created["status"] = node::status(config, jiff::Timestamp::now());
        api.create(&Node::from_value(&created)?).await?;
        api.dynamic().patch(&name, "", &Patch::Apply(object), &PatchParams::apply(FIELD_MANAGER)).await.map(drop)
    };
    stream::iter(0..config.count).map(Ok).try_for_each_concurrent(REQUESTS_IN_FLIGHT_MAX, register).await?;
    let surplus: Vec<String> =
        existing.keys().filter(|name| !wanted.contains(**name)).map(|name| (*name).into()).collect();
    let delete = |name: String| async move { api.delete(&name, &DeleteParams::default()).await };
    stream::iter(surplus).map(Ok).try_for_each_concurrent(REQUESTS_IN_FLIGHT_MAX, delete).await
}

/// Runs the kubelets until `stop` is cancelled. `client_of` returns the client of a node.
pub async fn run(config: Config, admin: Client, client_of: impl Fn(&str) -> Client, stop: CancellationToken) {
    let nodes = Informer::<Node>::start(Api::all(&admin), selector(), stop.clone());
    nodes.wait_synced().await;
    let config = std::sync::Arc::new(config);
    let epoch = tokio::time::Instant::now();
    let mut kubelets = JoinSet::new();
    for index in 0..config.count {
        let name = node::name(index);
        let kubelet = kubelet::Kubelet {
            client: client_of(&name),
            name,
            index,
            epoch,
            config: config.clone(),
            nodes: nodes.clone(),
        };
        Task::finite("simulated kubelet", kubelet.run(stop.clone())).spawn_in(&mut kubelets);
        // Lets other requests through while thousands of kubelets list their pods.
        tokio::task::yield_now().await;
    }
    stop.cancelled().await;
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use bytes::Bytes;
    use coracle_client::{Body, Transport, TransportError, full_body};
    use coracle_json::{Value, json};
    use http::{Method, Request, Response};
    use tokio::time::Instant;

    use super::*;

    /// Has Nodes and no pods, and records the requests.
    struct Server {
        nodes: Vec<Value>,
        requests: Mutex<Vec<(Instant, Method)>>,
    }

    #[async_trait::async_trait]
    impl Transport for Server {
        async fn send(&self, request: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
            coracle_tasks::locked(&self.requests).push((Instant::now(), request.method().clone()));
            if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
                return std::future::pending().await;
            }
            let items = if request.uri().path() == "/api/v1/nodes" { &self.nodes[..] } else { &[] };
            Ok(Response::new(full_body(json!({"metadata": {"resourceVersion": "1"}, "items": items}).to_string())))
        }
    }

    #[tokio::test]
    async fn a_restart_writes_a_node_only_if_its_labels_change() {
        let with_labels = |labels: &[(&str, &str)]| {
            let labels = labels.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
            Config { count: 1, labels, ..Config::default() }
        };
        let mut stored = node::object(&with_labels(&[("disk", "ssd"), ("by-hand", "yes")]), 0);
        stored["status"] = node::status(&Config::default(), jiff::Timestamp::UNIX_EPOCH);
        let mut owned = json!({});
        for key in ["kubernetes.io/hostname", "kubernetes.io/os", SIMULATED_NODE_LABEL, "disk"] {
            owned[format!("f:{key}").as_str()] = json!({});
        }
        stored["metadata"]["managedFields"] =
            json!([{"manager": FIELD_MANAGER, "operation": "Apply", "fieldsV1": {"f:metadata": {"f:labels": owned}}}]);

        for (labels, writes) in [
            (vec![("disk", "ssd")], 0),
            (vec![("disk", "hdd")], 1),
            (vec![], 1),
            (vec![("by-hand", "yes")], 1),
            (vec![("disk", "ssd"), ("gpu", "yes")], 1),
        ] {
            let server = Arc::new(Server { nodes: vec![stored.clone()], requests: Mutex::default() });
            register(&with_labels(&labels), &Client::new(server.clone(), "test")).await.expect("registered");
            let requests = coracle_tasks::locked(&server.requests);
            assert_eq!(requests.iter().filter(|(_, method)| method != Method::GET).count(), writes, "{labels:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_nodes_only_renew_their_leases_and_do_so_in_groups() {
        let config = Config { count: 300, ..Config::default() };
        let status = node::status(&config, jiff::Timestamp::UNIX_EPOCH);
        let nodes = (0..config.count).map(|index| json!({"metadata": {"name": node::name(index)}, "status": &status}));
        let server = Arc::new(Server { nodes: nodes.collect(), requests: Mutex::default() });
        let client = Client::new(server.clone(), "test");
        let running = run(config, client.clone(), |_| client.clone(), CancellationToken::new());
        let idle_since = Instant::now() + Duration::from_secs(11);
        tokio::time::timeout(Duration::from_secs(21), running).await.expect_err("it runs until it is stopped");
        let mut requests = std::mem::take(&mut *coracle_tasks::locked(&server.requests));
        requests.retain(|(at, _)| *at >= idle_since);
        assert!(requests.iter().all(|(_, method)| method == Method::PATCH));
        assert_eq!(requests.chunk_by(|a, b| a.0 == b.0).map(<[_]>::len).collect::<Vec<_>>(), [100; 3]);
    }
}
