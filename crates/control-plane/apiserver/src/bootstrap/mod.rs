//! Bootstrap objects, created at startup if they are missing. Administrators' changes are kept, except that missing
//! RBAC rules are restored. Essential objects are also recreated while the server runs.
//! Source: `pkg/controlplane`, `rbac/bootstrappolicy`, KEP-1040 for flow control.

mod flow;
mod identity;
mod ip_addresses;
mod node_join;
pub(crate) mod peers;
mod policy;
mod reclaim;
mod service;
mod service_cidrs;
mod trust;
mod version;

use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{KubeVersion, Status, Value};
use coracle_json::json;
use coracle_store::Revision;
use tokio_util::sync::CancellationToken;

use crate::aggregation;
use crate::config::StartError;
use crate::registry::internal::{ensure, is_missing, target_of};
use crate::registry::{Ctx, Registry};
use crate::storage::{self, service_ranges};

const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];

/// Time between checks for deleted objects.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

/// How long a start repeats writes that a shared store did not confirm, as during an election of etcd.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Creates the bootstrap objects.
pub(crate) async fn run(registry: &Arc<Registry>) -> Result<(), StartError> {
    let ctx = Ctx::internal(Arc::clone(registry));
    // One of each kind is enough to see that it is served.
    let roles = role_kinds();
    let join_objects = node_join::objects(registry);
    let others = static_objects(registry).into_iter().chain(flow::objects());
    check_served(registry, roles.iter().chain(&join_objects).chain(&others.collect::<Vec<_>>()))?;
    let is_new = registry.store.local_count("namespaces") == 0;
    match until_confirmed(registry, || create_all(&ctx, &join_objects)).await {
        // Only a running server can delete objects.
        Err(status) if !is_new && storage::is_etcd_full(&status) => {
            tracing::warn!(
                error = status.message,
                "failed to update the bootstrap objects: restart this server once etcd has space"
            );
            Ok(())
        }
        result => result.map_err(|status| StartError::Bootstrap(status.message)),
    }
}

/// Returns the roles and bindings that are omitted, and the others.
fn default_roles(registry: &Registry) -> (Vec<Value>, Vec<Value>) {
    let is_omitted = |object: &Value| registry.config.options.omitted_roles.contains(&object.name());
    policy::objects(registry.storage.version()).into_iter().partition(is_omitted)
}

async fn ensure_roles(ctx: &Ctx) -> Result<(), Status> {
    let (omitted, roles) = default_roles(&ctx.registry);
    // Concurrently, so that the store commits them as one batch.
    futures::future::try_join_all(roles.into_iter().map(|object| policy::ensure(ctx, object))).await?;
    for object in &omitted {
        policy::remove(ctx, object).await?;
    }
    Ok(())
}

/// Creates the objects of a Kubernetes version to which the cluster has been raised since `served`.
async fn follow_version(ctx: &Ctx, served: &mut KubeVersion) -> Result<(), Status> {
    let version = ctx.registry.storage.version();
    if version != *served {
        ensure_roles(ctx).await?;
        aggregation::register_built_in(ctx).await?;
        tracing::info!("serving Kubernetes {version}");
        *served = version;
    }
    Ok(())
}

async fn create_all(ctx: &Ctx, join_objects: &[Value]) -> Result<(), Status> {
    ensure_namespaces(ctx).await?;
    version::raise(ctx).await?;
    ensure_roles(ctx).await?;
    futures::future::try_join_all(join_objects.iter().cloned().map(|object| ensure(ctx, object))).await?;
    if let Err(error) = node_join::update_cluster_info(ctx).await {
        // Not fatal: the ConfigMap may have been made immutable, and the cluster runs without it.
        tracing::warn!(error = error.message, "failed to update the cluster-info ConfigMap");
    }
    if let Err(error) = reclaim::run(ctx).await {
        tracing::warn!(error = error.message, "failed to take back the Service default/kubernetes");
    }
    ensure_cluster_objects(ctx).await
}

/// Updates the objects that hold the server's address.
#[coracle_tasks::boxed]
pub(crate) async fn publish_addresses(registry: &Arc<Registry>) -> Result<(), StartError> {
    let ctx = Ctx::internal(Arc::clone(registry));
    // First, because it waits for an etcd member that moves to the new address too.
    let renewed = until_confirmed(registry, || peers::renew(registry)).await;
    if let Err(error) = node_join::update_cluster_info(&ctx).await {
        tracing::warn!(error = error.message, "failed to update the cluster-info ConfigMap");
    }
    let ensured = until_confirmed(registry, || service::ensure(&ctx)).await;
    renewed.and(ensured).map_err(|status| StartError::Bootstrap(status.message))
}

/// Repeats idempotent writes while a shared store is unavailable, or another server writes the same objects.
async fn until_confirmed<F: Future<Output = Result<(), Status>>>(
    registry: &Registry,
    write: impl Fn() -> F,
) -> Result<(), Status> {
    let started = tokio::time::Instant::now();
    loop {
        let Err(status) = write().await else { return Ok(()) };
        let is_transient = registry.store.is_shared() && matches!(status.code, 409 | 429 | 503 | 504);
        if !is_transient || started.elapsed() >= RETRY_TIME_MAX {
            return Err(status);
        }
        coracle_tasks::warn_limited!(error = status.message, "failed to write the bootstrap objects; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Updates the objects that hold the cluster's CAs.
#[coracle_tasks::boxed]
pub(crate) async fn publish_authorities(registry: &Arc<Registry>) -> Result<(), StartError> {
    let ctx = Ctx::internal(Arc::clone(registry));
    if let Err(error) = node_join::update_cluster_info(&ctx).await.and(node_join::update_foreign_ca(&ctx).await) {
        tracing::warn!(error = error.message, "failed to update the cluster-info ConfigMap");
    }
    trust::reconcile(&ctx).await.map_err(|status| StartError::Bootstrap(status.message))
}

/// Fails before anything is created if `--runtime-config` disables a required resource.
fn check_served<'a>(registry: &Registry, mut objects: impl Iterator<Item = &'a Value>) -> Result<(), StartError> {
    let Some(object) = objects.find(|object| target_of(registry, object).is_err()) else { return Ok(()) };
    let kind = object.str_at(&["kind"]);
    let version = object.str_at(&["apiVersion"]);
    Err(StartError::Bootstrap(format!("the cluster needs {kind} of {version}, which --runtime-config turns off")))
}

/// Recreates deleted objects, reconciles ServiceCIDRs and renews the identity Lease, until the server stops.
/// Source: `kubernetesservice`, `systemnamespaces`, `defaultservicecidr`, `servicecidrs`, `clusterauthenticationtrust`,
/// `flowcontrol/ensurer`.
pub(crate) async fn run_reconciler(registry: Weak<Registry>, mut version: KubeVersion, stopping: CancellationToken) {
    let mut identity = identity::Identity::new();
    let mut checked_addresses = 0;
    let mut checked_roles = None;
    while let Some(registry) = registry.upgrade() {
        let mut ranges = registry.store.changes(service_ranges::RANGES);
        let mut namespaces = registry.store.changes(crate::storage::version::COLLECTION);
        let weak = Arc::downgrade(&registry);
        let ctx = Ctx::internal(registry);
        let seen = ctx.registry.storage.version();
        let results = [
            follow_version(&ctx, &mut version).await,
            repair(&ctx).await,
            repair_roles(&ctx, &mut checked_roles).await,
            ip_addresses::remove_orphans(&ctx, &mut checked_addresses).await,
            trust::reconcile(&ctx).await,
            service_cidrs::reconcile(&ctx).await,
            identity.renew(&ctx).await,
        ];
        for result in results {
            if let Err(error) = result {
                tracing::warn!(error = error.message, "failed to reconcile bootstrap objects");
            }
        }
        drop(ctx);
        let raised = async {
            while weak.upgrade().is_some_and(|registry| registry.storage.version() == seen) {
                namespaces.changed().await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            Some(()) = raised => {}
            () = tokio::time::sleep(REPAIR_INTERVAL) => {}
            Ok(()) = ranges.changed() => {}
            () = stopping.cancelled() => return,
        }
    }
}

async fn repair(ctx: &Ctx) -> Result<(), Status> {
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": "kubernetes"}});
    let mut desired = NAMESPACES.map(namespace).into_iter().chain([service]).chain(static_objects(&ctx.registry));
    let mut more = flow::objects().into_iter().chain(aggregation::built_in_services(&ctx.registry));
    if !desired.any(|object| is_missing(ctx, &object)) && !more.any(|object| is_missing(ctx, &object)) {
        return Ok(());
    }
    ensure_namespaces(ctx).await?;
    ensure_cluster_objects(ctx).await
}

/// Recreates the default roles and bindings, and the objects that let nodes join. Building the roles takes a while, so
/// that is skipped while their collections are at the revision `checked`.
async fn repair_roles(ctx: &Ctx, checked: &mut Option<Revision>) -> Result<(), Status> {
    let registry = &ctx.registry;
    let collections = role_kinds().into_iter().filter_map(|kind| target_of(registry, &kind).ok());
    let revision =
        collections.map(|target| registry.store.local_collection_revision(&target.resource.collection)).max();
    if revision != *checked {
        let (_, roles) = default_roles(registry);
        let missing = roles.into_iter().filter(|object| is_missing(ctx, object));
        futures::future::try_join_all(missing.map(|object| policy::ensure(ctx, object))).await?;
        *checked = revision;
    }

    for object in node_join::objects(registry) {
        ensure(ctx, object).await?;
    }
    Ok(())
}

/// Returns an empty object of each kind of RBAC.
fn role_kinds() -> [Value; 4] {
    ["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"]
        .map(|kind| json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind}))
}

fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

async fn ensure_namespaces(ctx: &Ctx) -> Result<(), Status> {
    for name in NAMESPACES {
        let mut namespace = namespace(name);
        crate::storage::version::record_initial(&mut namespace, ctx.registry.config.options.version);
        ensure(ctx, namespace).await?;
    }
    Ok(())
}

async fn ensure_cluster_objects(ctx: &Ctx) -> Result<(), Status> {
    let others = static_objects(&ctx.registry).into_iter().chain(flow::objects()).map(|object| ensure(ctx, object));
    futures::future::try_join_all(others).await?;
    trust::reconcile(ctx).await?;
    aggregation::register_built_in(ctx).await?;
    service_cidrs::reconcile(ctx).await?;
    service::ensure_service(ctx).await?;
    match service::ensure(ctx).await {
        // `peers` retries and logs. With a full etcd, the server must still start so that objects can be deleted.
        Err(_) if ctx.registry.store.is_shared() => Ok(()),
        result => result,
    }
}

fn static_objects(registry: &Registry) -> Vec<Value> {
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
            "spec": {"cidrs": service_cidrs::configured(registry)}}),
        // The date since which the use of legacy tokens has been tracked. Source: KEP-2799.
        json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"since": crate::time::now().strftime("%Y-%m-%d").to_string()},
            "metadata": {"name": "kube-apiserver-legacy-service-account-token-tracking", "namespace": "kube-system"}}),
    ]
}
