//! The objects that agents depend on. The control plane creates them, because a node may not.

pub mod agreement;
mod departures;
mod dns;
mod monitoring;
mod rbac;
mod server_names;
mod serving_certificates;
mod workers;

use anyhow::{Context as _, Result};
use coracle_api_meta::{Gvr, Value};

use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::{Addon, ClusterSettings, DataDir};
use coracle_client::{Api, Client, DynamicApi, Informer, ListParams, Patch, PatchParams, WriteParams};
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::{Names, Scope};

const FIELD_MANAGER: &str = "coracle-addons";
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(10);

/// The group of an agent that runs in the API server's process.
pub const LOCAL_AGENT_GROUP: &str = "system:coracle:local-agent";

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
    /// The settings to compare, if other control planes may share its store.
    pub shared_settings: Option<Vec<agreement::Shared>>,
}

/// Creates what the local agent needs, removes the objects of the parts that are turned off, and keeps the endpoints of
/// cluster DNS current. Returns the informer of the Nodes.
#[coracle_tasks::boxed]
pub async fn start(config: &Config, admin: &Client, scope: &Scope) -> Result<Informer<Node>> {
    let names = &config.names;
    let dns = config.settings.runs(Addon::Dns).then(|| dns::Endpoints {
        client: admin.with_user_agent("coracle-dns"),
        cluster_ip: names.dns,
        local: config.node.then(|| (config.settings.node_name.clone(), names.gateway)),
        shared_address: names.cni_cidrs.as_ref().map(|_| names.gateway),
    });
    if config.node {
        let service = async { if let Some(dns) = &dns { dns.ensure_local().await.map(drop) } else { Ok(()) } };
        tokio::try_join!(service, ensure_storage_class(config, admin), apply_all(admin, rbac::local_agent()))?;
    }
    // An admission webhook may reject this until pods are running.
    if remove_disabled(&config.settings, admin).await.is_err() {
        let settings = config.settings.clone();
        let admin = admin.clone();
        scope.spawn_once("removal of disabled add-ons", async move {
            while let Err(error) = remove_disabled(&settings, &admin).await {
                tracing::warn!("failed to remove the objects of a disabled add-on: {error:#}");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }
    let nodes = Informer::<Node>::start(Api::all(admin), ListParams::default(), scope.stop.clone());
    if let Some(dns) = dns {
        scope.spawn("DNS Service", dns.run(nodes.clone()));
    }
    scope.spawn_once("revocation of former rights", rbac::revoke_former_rights(admin.clone()));
    scope.spawn_once("monitoring Services", monitoring::create_services(admin.clone()));
    Ok(nodes)
}

/// Publishes the address of the API server on `port`, and adds what workers need as soon as there may be one.
#[coracle_tasks::boxed]
pub async fn start_for_workers(
    config: Config,
    admin: Client,
    nodes: Informer<Node>,
    port: u16,
    ca_pem: &str,
    scope: &Scope,
) -> Result<()> {
    let network = ClusterNetwork::of(&config.settings)?;
    let workers = workers::Workers { admin, config, network, nodes };
    workers.publish_endpoint(port, ca_pem).await?;
    scope.spawn("worker add-ons", workers.run(scope.stop.clone()));
    Ok(())
}

async fn ensure_storage_class(config: &Config, admin: &Client) -> Result<()> {
    if config.settings.runs(Addon::LocalPath) {
        coracle_provisioner::ensure_class(admin).await.context("create the StorageClass")?;
    }
    Ok(())
}

async fn remove_disabled(settings: &ClusterSettings, admin: &Client) -> Result<()> {
    if !settings.runs(Addon::Dns) {
        coracle_dns::remove_service(admin).await?;
    }
    if !settings.runs(Addon::LocalPath) {
        coracle_provisioner::remove_class(admin).await.context("delete the StorageClass")?;
    }
    Ok(())
}

/// Applies an object of a built-in kind on the server side.
pub async fn apply(client: &Client, object: Value) -> Result<()> {
    let (api, name) = locate(client, &object);
    let applied = api.patch(&name, "", &Patch::Apply(object), &PatchParams::apply(FIELD_MANAGER)).await;
    applied.map(drop).with_context(|| format!("apply {} {name}", api.gvr().resource))
}

async fn apply_all(client: &Client, objects: Vec<Value>) -> Result<()> {
    for object in objects {
        apply(client, object).await?;
    }
    Ok(())
}

async fn create_if_missing(client: &Client, object: Value) -> Result<()> {
    let (api, name) = locate(client, &object);
    match api.create(object.to_string().into_bytes(), &WriteParams::default()).await {
        Err(error) if error.is_already_exists() => Ok(()),
        created => created.map(drop).with_context(|| format!("create {} {name}", api.gvr().resource)),
    }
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
