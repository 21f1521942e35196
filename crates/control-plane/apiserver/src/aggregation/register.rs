//! Registers APIServices: for built-in groups at startup, and for CRDs as they come and go.
//! Source: `kube-aggregator/pkg/controllers/autoregister`, `pkg/controlplane/controller/crdregistration`,
//! `status/local`.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_json::json;
use tokio_util::sync::CancellationToken;

use super::{GROUP, availability, priorities};
use crate::registry::delete_options::DeleteOptions;
use crate::registry::internal::{ensure, options, target_of};
use crate::registry::{Ctx, Registry, delete, update};
use crate::storage::api_services::{API_SERVICES, ApiService, MANAGED};
use crate::storage::metrics_resources;
use crate::storage::resources::CRDS;

/// Priorities of `metrics.k8s.io`. It is built in, so it ranks above CRDs.
const METRICS: (i64, i64) = (15000, 100);

fn api_service(group: &str, version: &str, (group_priority, version_priority): (i64, i64), managed: &str) -> Value {
    let mut service = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": format!("{version}.{group}"), "labels": {MANAGED: managed}},
        "spec": {"version": version, "groupPriorityMinimum": group_priority, "versionPriority": version_priority},
    });
    if !group.is_empty() {
        service["spec"]["group"] = group.into();
    }
    service
}

/// Returns the APIServices of the built-in groups.
pub(crate) fn built_in_services(registry: &Registry) -> Vec<Value> {
    let resources = registry.storage.resources();
    let built_in = resources.all().iter().filter(|resource| resource.custom.is_none());
    let versions: BTreeSet<(&str, &str)> =
        built_in.map(|resource| (resource.group.as_str(), resource.version.as_str())).collect();
    let desired = versions.into_iter();
    desired
        .filter_map(|(group, version)| Some(api_service(group, version, priorities::of(group, version)?, "onstart")))
        .collect()
}

/// Creates the APIServices of the built-in groups and repairs those that are automanaged.
pub(crate) async fn register_built_in(ctx: &Ctx) -> Result<(), Status> {
    let each = built_in_services(&ctx.registry).into_iter().map(|desired| ensure_api_service(ctx, desired));
    futures::future::try_join_all(each).await?;
    register_metrics(ctx, "v1beta1", METRICS).await?;
    if ctx.registry.storage.version().has(coracle_api_meta::Gate::MetricsV1) {
        register_metrics(ctx, "v1", (METRICS.0, METRICS.1 + 1)).await?;
    }
    reconcile(&ctx.registry).await
}

/// Creates the APIService of the built-in `metrics.k8s.io`, or deletes it if that is not served. One that leads to another
/// server stays as it is.
async fn register_metrics(ctx: &Ctx, version: &str, priorities: (i64, i64)) -> Result<(), Status> {
    let mut service = api_service(metrics_resources::GROUP, version, priorities, "");
    // Not automanaged, so that installing metrics-server can replace it.
    service["metadata"]["labels"] = json!({"k8s-app": "metrics-server"});
    if ctx.registry.config.metrics.is_some() {
        return ensure(ctx, service).await;
    }
    let present = ctx.registry.storage.api_services();
    match present.all().iter().find(|found| found.name == service.name() && found.destination.is_none()) {
        Some(local) => remove(ctx, local).await,
        None => Ok(()),
    }
}

async fn remove(ctx: &Ctx, service: &ApiService) -> Result<(), Status> {
    let delete_options = DeleteOptions { uid: Some(service.uid.clone()), ..DeleteOptions::default() };
    let target = target_of(&ctx.registry, &api_service(&service.group, &service.version, priorities::CUSTOM, "true"))?;
    match delete::delete_object(ctx, &target, &delete_options).await {
        Err(status) if !matches!(status.code, 404 | 409) => Err(status),
        _ => Ok(()),
    }
}

/// Creates an APIService, or restores the spec of an automanaged one.
async fn ensure_api_service(ctx: &Ctx, desired: Value) -> Result<(), Status> {
    ensure(ctx, desired.clone()).await?;
    let target = target_of(&ctx.registry, &desired)?;
    let mut change = |current: &Value| {
        let mut next = current.clone();
        if current.labels().is_some_and(|labels| labels.contains_key(MANAGED)) {
            next["spec"] = desired["spec"].clone();
        }
        Ok(next)
    };
    update::apply(ctx, &target, "", &options("coracle"), &mut change).await.map(|_| ())
}

/// Returns the group versions that CRDs serve.
fn crd_group_versions(registry: &Registry) -> BTreeSet<(String, String)> {
    let resources = registry.storage.resources();
    let served = resources.all().iter().filter(|resource| resource.custom.is_some());
    let mut desired: BTreeSet<(String, String)> =
        served.map(|resource| (resource.group.clone(), resource.version.clone())).collect();
    desired.retain(|(group, version)| {
        priorities::of(group, version).is_none() && group != GROUP && group != metrics_resources::GROUP
    });
    desired
}

/// Reconciles the APIServices of CRDs and the conditions of local APIServices.
async fn reconcile(registry: &Arc<Registry>) -> Result<(), Status> {
    let ctx = Ctx::internal(Arc::clone(registry));
    let desired = crd_group_versions(registry);
    let present = registry.storage.api_services();
    let group_version = |service: &ApiService| (service.group.clone(), service.version.clone());
    let existing: BTreeSet<(String, String)> = present.all().iter().map(|service| group_version(service)).collect();
    for (group, version) in desired.difference(&existing) {
        ensure(&ctx, api_service(group, version, priorities::CUSTOM, "true")).await?;
    }
    for service in
        present.all().iter().filter(|service| service.is_for_crd && !desired.contains(&group_version(service)))
    {
        remove(&ctx, service).await?;
    }
    let services = registry.storage.api_services();
    for service in services.all().iter().filter(|service| service.destination.is_none() && !service.available) {
        availability::set(&ctx, &service.name, &availability::local()).await?;
    }
    Ok(())
}

/// Reconciles whenever CRDs or APIServices change.
pub(super) async fn run(registry: Weak<Registry>, stopping: CancellationToken) {
    let Some(mut changes) =
        registry.upgrade().map(|registry| [CRDS, API_SERVICES].map(|service| registry.store.changes(service)))
    else {
        return;
    };
    loop {
        let Some(registry) = registry.upgrade() else { return };
        if let Err(error) = reconcile(&registry).await {
            tracing::warn!(%error, "failed to reconcile APIServices");
        }
        drop(registry);
        let [crds, services] = &mut changes;
        let alive = tokio::select! {
            changed = crds.changed() => changed.is_ok(),
            changed = services.changed() => changed.is_ok(),
            () = stopping.cancelled() => false,
        };
        if !alive {
            return;
        }
    }
}
