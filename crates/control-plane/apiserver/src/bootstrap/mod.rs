//! The objects that every cluster has. Made when the server starts, where they are missing; what an administrator changed stays,
//! except that missing rules come back. What the cluster cannot do without also comes back while the server runs.
//! Source: `pkg/controlplane`, `rbac/bootstrappolicy`, KEP-1040 for flow control.

mod flow;
mod identity;
mod joining;
mod policy;
mod ranges;
mod service;
mod trust;

pub(crate) use ranges::usable as usable_ranges;
pub(crate) use service::first_address;

use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_json::json;
use tokio_util::sync::CancellationToken;

use crate::aggregation;
use crate::config::StartError;
use crate::http::Ctx;
use crate::registry::options::{FieldValidation, WriteOptions};
use crate::registry::resources::item_name_of;
use crate::registry::{Target, create, storage};
use crate::server::Server;

const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];

/// How often it is looked whether something was deleted.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn run(server: &Arc<Server>) -> Result<(), StartError> {
    let ctx = Ctx::internal(Arc::clone(server));
    let failed = |status: Status| StartError::Bootstrap(status.message);
    let (roles, for_joining) = (policy::objects(), joining::objects(server));
    let others = fixed(server).into_iter().chain(flow::objects());
    check_served(server, roles.iter().chain(&for_joining).chain(&others.collect::<Vec<_>>()))?;
    make_namespaces(&ctx).await.map_err(failed)?;
    // All at once: the store commits them together.
    let roles = roles.into_iter().map(|object| policy::ensure(&ctx, object));
    futures::future::try_join_all(roles).await.map_err(failed)?;
    let for_joining = for_joining.into_iter().map(|object| ensure(&ctx, object));
    futures::future::try_join_all(for_joining).await.map_err(failed)?;
    if let Err(error) = joining::follow(&ctx).await {
        // An administrator may have made the map immutable, and the cluster runs without it.
        tracing::warn!(error = error.message, "tell joining nodes of this server");
    }
    make_others(&ctx).await.map_err(failed)
}

/// Updates the objects that hold the server's address.
pub(crate) async fn publish_addresses(server: &Arc<Server>) -> Result<(), StartError> {
    let ctx = Ctx::internal(Arc::clone(server));
    if let Err(error) = joining::follow(&ctx).await {
        tracing::warn!(error = error.message, "failed to update the cluster-info ConfigMap");
    }
    service::ensure(&ctx).await.map_err(|status| StartError::Bootstrap(status.message))
}

/// `--runtime-config` may have turned off what the cluster is made of: that is said before anything is made.
fn check_served<'a>(server: &Server, mut objects: impl Iterator<Item = &'a Value>) -> Result<(), StartError> {
    let Some(object) = objects.find(|object| target_of(server, object).is_err()) else { return Ok(()) };
    let (kind, version) = (object.str_at(&["kind"]), object.str_at(&["apiVersion"]));
    Err(StartError::Bootstrap(format!("the cluster needs {kind} of {version}, which --runtime-config turns off")))
}

/// Brings back what was deleted, looks after the ranges of Services and says that the server is there, until it stops.
/// Source: `kubernetesservice`, `systemnamespaces`, `defaultservicecidr`, `servicecidrs`, `clusterauthenticationtrust`,
/// `flowcontrol/ensurer`.
pub(crate) async fn keep_up(server: Weak<Server>, stopping: CancellationToken) {
    let mut identity = identity::Identity::new();
    while let Some(server) = server.upgrade() {
        let mut ranges = server.store.changes(ranges::RANGES);
        let ctx = Ctx::internal(server);
        let kept = [repair(&ctx).await, trust::keep(&ctx).await, ranges::keep(&ctx).await, identity.keep(&ctx).await];
        for done in kept {
            if let Err(error) = done {
                tracing::warn!(error = error.message, "bring back objects of the cluster");
            }
        }
        drop(ctx);
        tokio::select! {
            () = tokio::time::sleep(REPAIR_INTERVAL) => {}
            Ok(()) = ranges.changed() => {}
            () = stopping.cancelled() => return,
        }
    }
}

async fn repair(ctx: &Ctx) -> Result<(), Status> {
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": "kubernetes"}});
    let mut wanted = NAMESPACES.map(namespace).into_iter().chain([service]).chain(fixed(&ctx.server));
    let mut more = flow::objects().into_iter().chain(aggregation::built_in(&ctx.server));
    if !wanted.any(|object| is_missing(ctx, &object)) && !more.any(|object| is_missing(ctx, &object)) {
        return Ok(());
    }
    make_namespaces(ctx).await?;
    make_others(ctx).await
}

fn is_missing(ctx: &Ctx, object: &Value) -> bool {
    let Ok(target) = target_of(&ctx.server, object) else { return false };
    ctx.server.store.local_get(&storage::key(&target.resource, &item_name_of(object))).is_none()
}

fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

async fn make_namespaces(ctx: &Ctx) -> Result<(), Status> {
    for name in NAMESPACES {
        ensure(ctx, namespace(name)).await?;
    }
    Ok(())
}

async fn make_others(ctx: &Ctx) -> Result<(), Status> {
    let others = fixed(&ctx.server).into_iter().chain(flow::objects()).map(|object| ensure(ctx, object));
    futures::future::try_join_all(others).await?;
    trust::keep(ctx).await?;
    aggregation::at_start(ctx).await?;
    ranges::keep(ctx).await?;
    service::ensure(ctx).await
}

fn fixed(server: &Server) -> Vec<Value> {
    let class = |name: &str, value: i64, what: &str| {
        json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": value,
            "description": format!("Used for system critical pods that must {what}.")})
    };
    vec![
        class(
            "system-cluster-critical",
            2_000_000_000,
            "run in the cluster, but can be moved to another node if necessary",
        ),
        class("system-node-critical", 2_000_001_000, "not be moved from their current node"),
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "kubernetes"},
            "spec": {"cidrs": [server.config.service_cidr.trunc().to_string()]}}),
        // The day from which unused tokens of secrets are known to be unused. Source: KEP-2799.
        json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"since": crate::time::now().strftime("%Y-%m-%d").to_string()},
            "metadata": {"name": "kube-apiserver-legacy-service-account-token-tracking", "namespace": "kube-system"}}),
    ]
}

pub(crate) fn options(manager: &str) -> WriteOptions {
    WriteOptions { dry_run: false, validation: FieldValidation::Ignore, field_manager: manager.to_owned(), force: true }
}

pub(crate) fn target_of(server: &Server, object: &Value) -> Result<Target, Status> {
    let gvk = object.gvk().ok_or_else(|| Status::internal("a built-in object has no kind"))?;
    let resource = server.resources().find_kind(&gvk).ok_or_else(Status::no_such_path)?;
    Ok(Target { resource, namespace: object.namespace().to_owned(), name: object.name().to_owned() })
}

/// Creates the object unless there is one of its name.
pub(crate) async fn ensure(ctx: &Ctx, object: Value) -> Result<(), Status> {
    // A kind that is not served is an error here.
    let target = target_of(&ctx.server, &object)?;
    if !is_missing(ctx, &object) {
        return Ok(());
    }
    match create::create_object(ctx, &target, object, &options("coracle")).await {
        Ok(_) => Ok(()),
        Err(status) if status.is("AlreadyExists") => Ok(()),
        Err(status) => Err(status),
    }
}
