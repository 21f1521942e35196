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
    pub version: String,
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
        let (name, object) = (node::name(index), node::object(config, index));
        if let Some(old) = existing.get(name.as_str()) {
            // Before the scheduler starts. Later, resources that a user has added stay.
            if !node::is_current(config, old) || node::has_surplus(config, old) {
                let patch = Patch::Merge(node::status_patch(config, old, jiff::Timestamp::now()));
                api.patch_status(&name, &patch, &PatchParams::default()).await?;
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
    let mut kubelets = JoinSet::new();
    for index in 0..config.count {
        let name = node::name(index);
        let kubelet =
            kubelet::Kubelet { client: client_of(&name), name, index, config: config.clone(), nodes: nodes.clone() };
        Task::finite("simulated kubelet", kubelet.run(stop.clone())).spawn_in(&mut kubelets);
        // Lets other requests through while thousands of kubelets list their pods.
        tokio::task::yield_now().await;
    }
    stop.cancelled().await;
}
