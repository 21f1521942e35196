//! The CRD finalizer: deletes the objects of a terminating CRD, waits for their finalizers, then releases the CRD. Also
//! gives freed names to the CRDs that are waiting for them.
//! Source: `k8s.io/apiextensions-apiserver/pkg/controller/finalizer`, `status/naming_controller.go`.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_tasks::{Task, warn_limited};
use tokio_util::sync::CancellationToken;

use crate::registry::delete_options::DeleteOptions;
use crate::registry::internal::{options, target_of};
use crate::registry::subresources::crd::set_condition;
use crate::registry::{Ctx, Registry, delete, update};
use crate::storage::crd_resources::{CLEANUP_FINALIZER, has_condition};
use crate::storage::entry_cache::EntryCache;
use crate::storage::resources::{CRDS, Target, collection, is_built_in};

/// Delay before retrying a cleanup that failed or is waiting for finalizers.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The CRDs that have a cleanup task.
type InProgress = Arc<Mutex<HashSet<String>>>;

/// Reconciles CRDs whenever they change, until the server stops.
pub(crate) async fn run(registry: Weak<Registry>, stopping: CancellationToken) {
    let Some(mut changes) = registry.upgrade().map(|registry| registry.store.changes(CRDS)) else { return };
    let in_progress = InProgress::default();
    loop {
        let Some(registry) = registry.upgrade() else { return };
        reconcile(&registry, &in_progress, &stopping).await;
        drop(registry);
        let alive = tokio::select! {
            changed = changes.changed() => changed.is_ok(),
            () = stopping.cancelled() => false,
        };
        if !alive {
            return;
        }
    }
}

async fn reconcile(registry: &Arc<Registry>, in_progress: &InProgress, stopping: &CancellationToken) {
    let Some(resource) = registry.storage.resources().any_version("apiextensions.k8s.io", "customresourcedefinitions")
    else {
        return;
    };
    let mut waiting = Vec::new();
    for entry in registry.store.local_range(CRDS, "") {
        let info = EntryCache::crd_info(&entry);
        let names = &info.names;
        if names.terminating {
            let new = in_progress.lock().unwrap_or_else(PoisonError::into_inner).insert(names.crd.clone());
            if new {
                Task::finite(
                    "CRD deletion",
                    finalize(Arc::downgrade(registry), names.crd.clone(), Arc::clone(in_progress), stopping.clone()),
                )
                .spawn();
            }
        } else if !names.accepted {
            waiting.push(names.crd.clone());
        }
    }
    let ctx = Ctx::internal(Arc::clone(registry));
    for name in waiting {
        // A no-op update suffices, because every write claims names.
        let target = Target { resource: Arc::clone(&resource), namespace: String::new(), name };
        let mut change = |current: &Value| Ok(current.clone());
        if let Err(error) = update::apply(&ctx, &target, "status", &options("coracle"), &mut change).await {
            tracing::debug!(%error, name = target.name, "failed to update the accepted names of a CRD");
        }
    }
}

async fn finalize(registry: Weak<Registry>, name: String, in_progress: InProgress, stopping: CancellationToken) {
    loop {
        let Some(strong) = registry.upgrade() else { return };
        {
            // Check under the lock: `reconcile` starts no task for a name in progress, and the CRD may have been
            // recreated and deleted again.
            let mut in_progress = in_progress.lock().unwrap_or_else(PoisonError::into_inner);
            if !is_terminating(&strong, &name) {
                in_progress.remove(&name);
                return;
            }
        }
        let done = tokio::select! {
            done = try_finalize(&strong, &name) => done,
            () = stopping.cancelled() => return,
        };
        drop(strong);
        let Err(error) = done else { continue };
        warn_limited!(%error, object = name, "failed to finalize a CRD");
        tokio::select! {
            () = tokio::time::sleep(RETRY_INTERVAL) => {}
            () = stopping.cancelled() => return,
        }
    }
}

/// Returns whether the CRD exists and is waiting for its objects to be deleted.
fn is_terminating(registry: &Registry, name: &str) -> bool {
    let entry = registry.store.local_get(&coracle_store::Key::new(CRDS, name));
    entry.is_some_and(|entry| EntryCache::crd_info(&entry).names.terminating)
}

fn load(registry: &Registry, name: &str) -> Option<Value> {
    let entry = registry.store.local_get(&coracle_store::Key::new(CRDS, name))?;
    coracle_json::from_slice(&entry.value).ok()
}

async fn try_finalize(registry: &Arc<Registry>, name: &str) -> Result<(), Status> {
    let Some(crd) = load(registry, name) else { return Ok(()) };
    let ctx = Ctx::internal(Arc::clone(registry));
    let target = target_of(registry, &crd)?;
    set_terminating(&ctx, &target, "True", "InstanceDeletionInProgress", "CustomResource deletion is in progress")
        .await?;
    let (group, plural) = group_and_plural(&crd);
    if is_built_in(group, plural) {
        let message = "instances overlap with built-in resources in storage";
        set_terminating(&ctx, &target, "False", "OverlappingBuiltInResource", message).await?;
    } else if has_condition(&crd, "Established") {
        if !delete_objects(&ctx, name, group, plural).await? {
            return Ok(());
        }
        set_terminating(&ctx, &target, "False", "InstanceDeletionCompleted", "removed all instances").await?;
    } else {
        set_terminating(&ctx, &target, "False", "NeverEstablished", "resource was never established").await?;
    }
    let mut change = |current: &Value| {
        let mut next = current.clone();
        if let Some(list) = next["metadata"]["finalizers"].as_array_mut() {
            list.retain(|finalizer| finalizer != CLEANUP_FINALIZER);
        }
        Ok(next)
    };
    // Write through `status`, so that an invalid spec cannot block the deletion.
    ignore_not_found(update::apply(&ctx, &target, "status", &options("coracle"), &mut change).await.map(|_| ()))
}

fn ignore_not_found(result: Result<(), Status>) -> Result<(), Status> {
    match result {
        Err(status) if status.code == 404 => Ok(()),
        other => other,
    }
}

async fn set_terminating(
    ctx: &Ctx,
    target: &Target,
    status: &'static str,
    reason: &'static str,
    message: &str,
) -> Result<(), Status> {
    let mut change = |current: &Value| {
        let mut next = current.clone();
        set_condition(&mut next, "Terminating", (status, reason, message.to_owned()));
        Ok(next)
    };
    ignore_not_found(update::apply(ctx, target, "status", &options("coracle"), &mut change).await.map(|_| ()))
}

/// Returns the group and resource under which a CRD's objects are stored.
fn group_and_plural(crd: &Value) -> (&str, &str) {
    (crd.str_at(&["spec", "group"]), crd.str_at(&["status", "acceptedNames", "plural"]))
}

/// Deletes all objects of a CRD and waits until they are gone. Returns false if the CRD stops terminating: its
/// finalizer may have been removed and the CRD recreated, and the new objects must be kept.
async fn delete_objects(ctx: &Ctx, crd: &str, group: &str, plural: &str) -> Result<bool, Status> {
    let store = &ctx.registry.store;
    let objects = collection(group, plural);
    let mut changes = store.changes(&objects);
    let mut crds = store.changes(CRDS);
    loop {
        changes.borrow_and_update();
        let entries = store.local_range(&objects, "");
        if entries.is_empty() {
            return Ok(is_terminating(&ctx.registry, crd));
        }
        // Prefer the storage version, because the conversion webhook is often deleted along with the CRD.
        let resources = ctx.registry.storage.resources();
        let stored = resources.stored().find(|resource| resource.is(group, plural)).cloned();
        let resource = stored.or_else(|| resources.any_version(group, plural));
        for entry in &entries {
            if !is_terminating(&ctx.registry, crd) {
                return Ok(false);
            }
            match &resource {
                Some(resource) => {
                    let (namespace, name) = entry.name().split_once('/').unwrap_or(("", entry.name()));
                    let target = Target {
                        resource: Arc::clone(resource),
                        namespace: namespace.to_owned(),
                        name: name.to_owned(),
                    };
                    let deleted = delete::delete_object(ctx, &target, &DeleteOptions::default()).await;
                    ignore_not_found(deleted.map(|_| ()))?;
                }
                // No version is served, so no controller could remove finalizers.
                None => remove(ctx, &objects, entry.name()).await?,
            }
        }
        if store.local_count(&objects) == 0 {
            continue;
        }
        loop {
            tokio::select! {
                changed = changes.changed() => if changed.is_ok() { break } else { return Ok(false) },
                changed = crds.changed() => if changed.is_err() || !is_terminating(&ctx.registry, crd) {
                    return Ok(false);
                },
            }
        }
        // Rate-limit the loop, because an object with a finalizer may be updated constantly.
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn remove(ctx: &Ctx, objects: &str, name: &str) -> Result<(), Status> {
    let write = coracle_store::Write::Delete { key: coracle_store::Key::new(objects, name) };
    let transaction = coracle_store::Transaction { writes: vec![write], ..Default::default() };
    let committed = ctx.registry.store.commit(transaction).await;
    committed.map(|_| ()).map_err(|error| crate::storage::error_status(&error))
}
