//! The objects that agents depend on. The control plane creates them, because a node may not.

mod dns;
pub(crate) mod rbac;
mod serving_certificates;
mod workers;

use anyhow::{Context as _, Result};
use coracle_api_meta::{Gvr, UserInfo, Value};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_client::{Api, Client, DynamicApi, Informer, ListParams, Patch, PatchParams, WriteParams};

use crate::Names;
use crate::agent::AGENT_ANNOTATION;
use crate::cluster::Config;
use crate::cluster_network::ClusterNetwork;
use crate::control_plane::ControlPlane;
use crate::scope::Scope;

const FIELD_MANAGER: &str = "coracle-addons";

/// Creates what the local agent needs, and keeps the add-ons current as nodes come and go.
pub(crate) async fn start(
    config: &Config,
    names: &Names,
    ca_pem: &str,
    plane: &ControlPlane,
    scope: &Scope,
) -> Result<()> {
    if !config.has_agents() {
        return Ok(());
    }
    let admin = plane.client(UserInfo::authenticated("kubernetes-admin", &["system:masters"]), "coracle");
    let local = config.node.then(|| (config.settings.node_name.clone(), names.gateway));
    let dns = dns::Endpoints {
        client: admin.with_user_agent("coracle-dns"),
        cluster_ip: names.dns,
        local,
        shared_address: names.cni_cidrs.as_ref().map(|_| names.gateway),
    };
    if config.node {
        let [role, binding] = rbac::local_agent();
        tokio::try_join!(
            dns.ensure_local(),
            ensure_storage_class(&admin),
            apply(&admin, role),
            apply(&admin, binding)
        )?;
    }
    let nodes = Informer::<Node>::start(Api::all(&admin), ListParams::default(), scope.stop.clone());
    scope.spawn(dns.run(nodes.clone()));
    crate::ingress::start_controller(config.parts.ingress, &admin, &nodes, scope);
    let election = crate::control_plane::election(config, &*plane.store, crate::load_balancer::NAME);
    crate::load_balancer::start_controller(&config.parts.load_balancer, election, &admin, &nodes, scope);
    // Other kubelets often sign their own certificates, unless `kubeadm join` has configured them.
    let (known, verify_all) = (nodes.clone(), config.settings.init.is_some());
    plane.kubelets.verify_with_cluster_ca(move |name| {
        verify_all || known.get("", name).is_none_or(|node| node.annotation(AGENT_ANNOTATION).is_some())
    });
    let network = ClusterNetwork::of(&config.settings)?;
    let workers = workers::Workers { admin, config: config.clone(), names: names.clone(), network, nodes };
    workers.publish_endpoint(plane.listen.port(), ca_pem).await?;
    scope.spawn(workers.run(scope.stop.clone()));
    Ok(())
}

async fn ensure_storage_class(admin: &Client) -> Result<()> {
    coracle_provisioner::ensure_class(admin).await.context("create the StorageClass")
}

/// Applies an object of a built-in kind on the server side.
pub(crate) async fn apply(client: &Client, object: Value) -> Result<()> {
    let (api, name) = locate(client, &object);
    let applied = api.patch(&name, "", &Patch::Apply(object), &PatchParams::apply(FIELD_MANAGER)).await;
    applied.map(drop).with_context(|| format!("apply {} {name}", api.gvr().resource))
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
    let (api_version, kind) = (text(&object["apiVersion"]), text(&object["kind"]).to_ascii_lowercase());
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
