//! The objects that agents depend on. The control plane creates them, because a node may not.

mod dns;
pub(crate) mod rbac;

use anyhow::{Context as _, Result};
use coracle_api_meta::{Gvr, UserInfo, Value};
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_client::{Api, Client, DynamicApi, Informer, ListParams, Patch, PatchParams};

use crate::Names;
use crate::cluster::Config;
use crate::control_plane::ControlPlane;
use crate::scope::Scope;

const FIELD_MANAGER: &str = "coracle-addons";

/// Creates what the local agent needs, and keeps the add-ons current as nodes come and go.
pub(crate) async fn start(config: &Config, names: &Names, plane: &ControlPlane, scope: &Scope) -> Result<()> {
    if !config.node && plane.listen.ip().is_loopback() {
        // No agent can reach this server.
        return Ok(());
    }
    let admin = plane.client(UserInfo::authenticated("kubernetes-admin", &["system:masters"]), "coracle");
    let local = config.node.then(|| (config.settings.node_name.clone(), names.gateway));
    let dns = dns::Endpoints { client: admin.with_user_agent("coracle-dns"), cluster_ip: names.dns, local };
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
    scope.spawn(dns.run(nodes));
    Ok(())
}

async fn ensure_storage_class(admin: &Client) -> Result<()> {
    coracle_provisioner::ensure_class(admin).await.context("create the StorageClass")
}

/// Applies an object of a built-in kind on the server side.
pub(crate) async fn apply(client: &Client, object: Value) -> Result<()> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (api_version, kind) = (text(&object["apiVersion"]), text(&object["kind"]));
    let (name, namespace) = (text(&object["metadata"]["name"]), text(&object["metadata"]["namespace"]));
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let singular = kind.to_ascii_lowercase();
    let plural = singular.strip_suffix('y').map_or_else(|| format!("{singular}s"), |stem| format!("{stem}ies"));
    let api = DynamicApi::namespaced(client, &Gvr::new(group, version, &plural), &namespace);
    let applied = api.patch(&name, "", &Patch::Apply(object), &PatchParams::apply(FIELD_MANAGER)).await;
    applied.map(drop).with_context(|| format!("apply {kind} {name}"))
}
