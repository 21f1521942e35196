//! Reconciles the built-in objects, and runs the controllers that workers need.
//!
//! `coracle-plan-addons` decides which objects should exist. Their writes pass admission, whose webhooks may be pods that
//! are not running yet. So no start depends on a write: a refused one is retried, and appears in the [`report`].

pub mod agreement;
mod departures;
mod identity;
mod inputs;
mod observe;
mod reconciler;
pub mod report;
mod server_names;
mod serving_certificates;
mod workers;

use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_meta::{Gvr, Value};
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_client::{Api, Client, DynamicApi, Informer, ListParams, Patch, PatchParams};
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::{Names, Scope};
use coracle_plan_addons::FIELD_MANAGER;
pub use coracle_plan_addons::{LOCAL_AGENT_GROUP, MIRRORS_KEY};

pub use self::identity::Identity;
use self::inputs::Inputs;
use self::reconciler::Reconciler;
use self::report::Reporter;

/// How long the first start waits for the objects, which scripts expect once the cluster is Ready.
const FIRST_START_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a later start waits for its changes. A webhook may hang until that start has run its pod.
const START_WAIT_MAX: Duration = Duration::from_secs(1);

/// The cluster that gets the add-ons.
#[derive(Debug, Clone)]
pub struct Config {
    /// The control plane's data directory.
    pub data_dir: DataDir,
    /// The cluster's settings.
    pub settings: ClusterSettings,
    /// The cluster's well-known addresses.
    pub names: Names,
    /// Whether an agent runs in this process.
    pub node: bool,
    /// Whether any agent can reach the control plane.
    pub has_agents: bool,
    /// The settings to compare, if other control planes may share its store.
    pub shared_settings: Option<Vec<agreement::Shared>>,
    /// The user of the client.
    pub identity: Identity,
    /// The API server's port.
    pub api_port: u16,
    /// Whether the built-in Ingress controller is enabled.
    pub ingress: bool,
    /// The profiles of `--scheduler-config`, in JSON.
    pub scheduler_profiles: Option<String>,
    /// This machine's registry mirrors, as other machines get them.
    pub mirrors: String,
    /// The value of `--registry-port`.
    pub registry_port: Option<u16>,
}

/// Starts the reconciler and the controllers, and returns the informer of the Nodes. Fails only on invalid settings.
#[coracle_tasks::boxed]
pub async fn start(config: Config, admin: &Client, reporter: Reporter, scope: &Scope) -> Result<Informer<Node>> {
    let network = ClusterNetwork::of(&config.settings)?;
    let nodes = Informer::<Node>::start(Api::all(admin), ListParams::default(), scope.stop.clone());
    let has_workers = tokio::sync::watch::Sender::new(config.settings.init.is_some());

    let client = admin.with_user_agent(FIELD_MANAGER);
    let inputs = Inputs::new(config.clone(), client.clone(), nodes.clone(), has_workers.subscribe()).await?;
    let mut reconciler = Reconciler::new(client, inputs, reporter);
    reconciler.begin(if config.identity == Identity::New { FIRST_START_WAIT_MAX } else { START_WAIT_MAX }).await;
    scope.spawn("built-in objects", reconciler.run());
    if !config.has_agents {
        return Ok(nodes);
    }

    let workers = workers::Workers { admin: admin.clone(), config, network, nodes: nodes.clone() };
    scope.spawn("worker add-ons", workers.run(has_workers, scope.stop.clone()));
    Ok(nodes)
}

/// Applies an object of a built-in kind on the server side.
pub async fn apply(client: &Client, object: Value) -> Result<()> {
    let (api, name) = locate(client, &object);
    let applied = api.patch(&name, "", &Patch::Apply(object), &PatchParams::apply(FIELD_MANAGER)).await;
    applied.map(drop).with_context(|| format!("apply {} {name}", api.gvr().resource))
}

/// Returns the collection and the name of an object.
fn locate(client: &Client, object: &Value) -> (DynamicApi, String) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let api_version = text(&object["apiVersion"]);
    let kind = text(&object["kind"]).to_ascii_lowercase();
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let plural = match kind.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if kind.ends_with('s') => format!("{kind}es"),
        None => format!("{kind}s"),
    };
    let api =
        DynamicApi::namespaced(client, &Gvr::new(group, version, &plural), &text(&object["metadata"]["namespace"]));
    (api, text(&object["metadata"]["name"]))
}
