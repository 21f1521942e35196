//! The `delete` and `deletecollection` verbs: grace periods, finalizers and propagation policies.
//! Source: `k8s.io/apiserver/pkg/registry/rest/delete.go`, `generic/registry/store.go`.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Status, Value};
use coracle_store::{Condition, Entry, Write};
use http::StatusCode;
use jiff::{SignedDuration, Timestamp};

use super::delete_options::{DeleteOptions, Propagation};
use super::subresources::{allocate, crd};
use super::{Ctx, admit, list, node_hold, transform, update};
use crate::admission::{Attempt, Operation};
use crate::request::{Reply, reply};
use crate::storage::resources::{CRDS, Resource, Target, object_key};
use crate::storage::{self, Committed, Preconditions, conversion, objects};
use crate::time;

const ATTEMPTS_MAX: usize = 64;
const SYSTEM_PRIORITIES: [&str; 2] = ["system-cluster-critical", "system-node-critical"];
const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// Resources whose deletion returns the object instead of a Status.
/// Source: `ReturnDeletedObject` of upstream's stores.
const RETURN_DELETED_OBJECT: [(&str, &str); 18] = [
    ("", "namespaces"),
    ("", "persistentvolumes"),
    ("", "persistentvolumeclaims"),
    ("", "pods"),
    ("", "podtemplates"),
    ("", "resourcequotas"),
    ("", "services"),
    ("", "serviceaccounts"),
    ("resource.k8s.io", "deviceclasses"),
    ("resource.k8s.io", "devicetaintrules"),
    ("resource.k8s.io", "resourceclaims"),
    ("resource.k8s.io", "resourceclaimtemplates"),
    ("resource.k8s.io", "resourceslices"),
    ("storage.k8s.io", "csidrivers"),
    ("storage.k8s.io", "csinodes"),
    ("storage.k8s.io", "storageclasses"),
    ("storage.k8s.io", "volumeattachments"),
    ("storage.k8s.io", "volumeattributesclasses"),
];

/// The result of a deletion.
pub(crate) enum Deleted {
    /// The object still exists, with a deletion timestamp.
    Marked(Bytes),
    /// The object was removed. This is its final state.
    Gone(Bytes),
}

const JOB_ORPHAN_WARNING: &str = "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning";

pub(crate) async fn delete(ctx: &Ctx, target: &Target, body: Bytes) -> Result<Reply, Status> {
    let options = DeleteOptions::read(ctx, &body)?;
    if target.resource.is("scheduling.k8s.io", "priorityclasses") && SYSTEM_PRIORITIES.contains(&&*target.name) {
        let message = "this is a system priority class and cannot be deleted";
        return Err(Status::forbidden(target.resource.gvr(), &target.name, message));
    }
    if options.propagation.is_none() && target.resource.is("batch", "jobs") {
        ctx.warn(JOB_ORPHAN_WARNING);
    }
    match delete_object(ctx, target, &options).await? {
        Deleted::Marked(bytes) => {
            // Upstream returns 202 only for the legacy `orphanDependents=false`.
            let waits = options.orphan_dependents == Some(false);
            let code = if waits { StatusCode::ACCEPTED } else { StatusCode::OK };
            transform::object_response(ctx, &target.resource, code, bytes)
        }
        Deleted::Gone(bytes) => {
            let resource = &target.resource;
            if RETURN_DELETED_OBJECT.iter().any(|(group, plural)| resource.is(group, plural)) {
                return transform::object_response(ctx, resource, StatusCode::OK, bytes);
            }
            let object = storage::parse(&bytes)?;
            let status = Status::deleted(resource.gvr(), &target.name, object.uid());
            ctx.audit.status(&status);
            let mut value = coracle_json::to_value(&status).map_err(Status::internal)?;
            if let Some(fields) = value.as_object_mut() {
                fields.shift_remove("code");
            }
            let body = value.to_string();
            ctx.audit.response(body.as_bytes());
            reply::encoded(StatusCode::OK, &ctx.accept_of(resource)?, body.into())
        }
    }
}

pub(crate) async fn collection(ctx: &Ctx, target: &Target, body: Bytes) -> Result<Reply, Status> {
    let options = DeleteOptions::read(ctx, &body)?;
    let accept = ctx.accept_of(&target.resource)?;
    let page = list::selected(ctx, target).await?;
    for entry in &page.entries {
        let (namespace, name) = entry.name().split_once('/').unwrap_or(("", entry.name()));
        let item_target =
            Target { resource: Arc::clone(&target.resource), namespace: namespace.to_owned(), name: name.to_owned() };
        match delete_object(ctx, &item_target, &options).await {
            Err(status) if status.code != 404 => return Err(status),
            _ => {}
        }
    }
    // Return the objects as listed, with the continue token, so that a client can delete page by page.
    list::respond(ctx, target, &accept, page).await
}

/// Deletes one object, or marks it for deletion.
pub(crate) async fn delete_object(ctx: &Ctx, target: &Target, options: &DeleteOptions) -> Result<Deleted, Status> {
    let resource = &target.resource;
    let item = object_key(&target.namespace, &target.name);
    let mut entry = storage::load(&ctx.registry.storage, resource, &item).await?;
    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = entry else { return Err(Status::not_found(resource.gvr(), &target.name)) };
        match delete_once(ctx, target, options, &current, &item).await? {
            AttemptOutcome::Done(deleted) => return Ok(deleted),
            AttemptOutcome::Retry(next) => entry = next,
        }
    }
    Err(Status::stale(resource.gvr(), &target.name))
}

enum AttemptOutcome {
    Done(Deleted),
    Retry(Option<Arc<Entry>>),
}

pub(crate) fn check_preconditions(target: &Target, options: &DeleteOptions, object: &Value) -> Result<(), Status> {
    let checks = [
        ("UID", &options.uid, object.uid(), "deleted and then recreated"),
        ("ResourceVersion", &options.resource_version, object.resource_version(), "modified"),
    ];
    for (what, expected, found, cause) in checks {
        if let Some(expected) = expected
            && expected != found
        {
            let message = format!(
                "the {what} in the precondition ({expected}) does not match the {what} in record ({found}). The object might have been {cause}"
            );
            // Upstream names the kind here, and not the resource.
            let named = Gvr { resource: target.resource.kind.clone(), ..target.resource.gvr().clone() };
            return Err(Status::conflict(&named, &target.name, &message));
        }
    }
    Ok(())
}

async fn delete_once(
    ctx: &Ctx,
    target: &Target,
    options: &DeleteOptions,
    entry: &Arc<Entry>,
    item: &str,
) -> Result<AttemptOutcome, Status> {
    let resource = &target.resource;
    let old = storage::object(resource, entry)?;
    check_preconditions(target, options, &old)?;
    if is_pending(&old, options) {
        return Ok(AttemptOutcome::Done(Deleted::Marked(storage::served_bytes(resource, entry)?)));
    }
    let attempt = Attempt {
        ctx,
        chain: &ctx.registry.admission,
        target,
        operation: Operation::Delete,
        subresource: "",
        // A `deletecollection` request has no name.
        name: if ctx.info.verb == "deletecollection" { "" } else { &target.name },
        generate_name: "",
        old: Some(&old),
        dry_run: options.dry_run,
    };
    if !options.is_admitted {
        admit::validate(&attempt, &Value::Null).await?;
    }
    let marked = mark_for_deletion(resource, &old, options);
    let condition = Condition::Modified(entry.modified);
    if let Some(mut object) = marked {
        if objects::is_unchanged(&mut object, &old) {
            return Ok(AttemptOutcome::Done(Deleted::Marked(storage::served_bytes(resource, entry)?)));
        }
        if options.dry_run {
            return Ok(AttemptOutcome::Done(Deleted::Marked(storage::with_revision(object, Some(entry.modified)))));
        }
        let mut writes = vec![storage::put_any(&ctx.registry.storage, resource, item, &object).await?];
        writes.extend(node_hold::on_delete(ctx, resource, &old));
        return match storage::commit(
            &ctx.registry.storage,
            ctx,
            resource,
            item,
            condition,
            writes,
            Preconditions::default(),
        )
        .await?
        {
            Committed::Done(Some(entry), _) => Ok(AttemptOutcome::Done(Deleted::Marked(
                storage::written_bytes(&ctx.registry.storage, resource, &entry).await?,
            ))),
            Committed::Done(None, _) => Err(Status::internal("the store kept no entry")),
            Committed::Refused(next) => {
                conversion::warm(&ctx.registry.storage, resource, next.as_slice()).await?;
                Ok(AttemptOutcome::Retry(next))
            }
            Committed::DependencyChanged => {
                Ok(AttemptOutcome::Retry(storage::load(&ctx.registry.storage, resource, item).await?))
            }
        };
    }
    if options.dry_run {
        return Ok(AttemptOutcome::Done(Deleted::Gone(storage::served_bytes(resource, entry)?)));
    }
    let mut writes = vec![Write::Delete { key: storage::key(resource, item) }];
    writes.extend(allocate::on_delete(&ctx.registry, resource, &old));
    writes.extend(node_hold::on_delete(ctx, resource, &old));
    match storage::commit(&ctx.registry.storage, ctx, resource, item, condition, writes, Preconditions::default())
        .await?
    {
        Committed::Done(_, revision) => {
            let bytes = storage::served_bytes_at(resource, entry, revision)?;
            Ok(AttemptOutcome::Done(Deleted::Gone(bytes)))
        }
        Committed::Refused(next) => {
            conversion::warm(&ctx.registry.storage, resource, next.as_slice()).await?;
            Ok(AttemptOutcome::Retry(next))
        }
        Committed::DependencyChanged => Err(Status::internal("a deletion expects nothing else")),
    }
}

/// Returns the grace period that a deletion asks for, in seconds.
fn requested_grace(options: &DeleteOptions) -> Option<i64> {
    options.grace_period_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds })
}

/// Returns the grace period of an object that is being deleted, in seconds, unless it has none.
fn current_grace(object: &Value) -> Option<i64> {
    if object.meta_str("deletionTimestamp").is_empty() {
        return None;
    }
    object.meta()?.get("deletionGracePeriodSeconds")?.as_i64().filter(|seconds| *seconds > 0)
}

/// A later deletion can only shorten the grace period. One that does not changes nothing, not even the propagation
/// policy, and admission does not see it. Source: `pendingGraceful` in `Store.Delete`.
fn is_pending(object: &Value, options: &DeleteOptions) -> bool {
    current_grace(object).is_some_and(|seconds| requested_grace(options).is_none_or(|requested| requested >= seconds))
}

/// Returns the object marked for deletion, or `None` if it can be removed immediately.
fn mark_for_deletion(resource: &Resource, old: &Value, options: &DeleteOptions) -> Option<Value> {
    let requested = requested_grace(options);
    let deleting = !old.meta_str("deletionTimestamp").is_empty();
    let mut new = old.clone();
    if !deleting && &*resource.collection == CRDS {
        crd::mark_deleted(&mut new);
        return Some(new);
    }
    let mut left = 0;
    if let (Some(seconds), Some(requested)) = (current_grace(old), requested) {
        shorten(&mut new, seconds, requested);
        left = requested;
    }
    let namespace_kept = resource.is("", "namespaces")
        && old.at(&["spec", "finalizers"]).and_then(Value::as_array).is_some_and(|list| !list.is_empty());
    if deleting && namespace_kept {
        return Some(new);
    }
    let finalizers = finalizers(resource, old, options.propagation);
    set_finalizers(&mut new, &finalizers);
    if deleting {
        let ends = left == 0 && finalizers.is_empty();
        return (!ends).then_some(new);
    }
    let grace = objects::grace_seconds(resource, old, requested);
    if grace == 0 && finalizers.is_empty() && !namespace_kept {
        return None;
    }
    set_deletion(&mut new, grace);
    bump_generation(&mut new);
    if resource.is("", "namespaces") {
        // Upstream's namespace storage marks namespaces itself, without a grace period.
        new.remove_meta("deletionGracePeriodSeconds");
        new["status"]["phase"] = "Terminating".into();
    }
    if resource.is("", "pods") || !update::should_delete(resource, &new) { Some(new) } else { None }
}

fn set_deletion(object: &mut Value, grace: i64) {
    let at = time::now().checked_add(SignedDuration::from_secs(grace)).unwrap_or_else(|_| time::now());
    object.set_meta("deletionTimestamp", time::rfc3339(at));
    object.set_meta("deletionGracePeriodSeconds", grace);
}

/// Shortens the grace period from `left` to `requested` seconds, counted from the first deletion.
/// Source: `rest.BeforeDelete`.
fn shorten(object: &mut Value, left: i64, requested: i64) {
    let now = time::now();
    let end = object.meta_str("deletionTimestamp").parse::<Timestamp>().unwrap_or(now);
    let end = end.checked_sub(SignedDuration::from_secs(left - requested)).unwrap_or(now);
    // If the new period has already passed, allow one second for termination.
    let (end, seconds) = if end < now { (now, requested.min(1)) } else { (end, requested) };
    object.set_meta("deletionTimestamp", time::rfc3339(end));
    object.set_meta("deletionGracePeriodSeconds", seconds);
}

fn bump_generation(object: &mut Value) {
    if let Some(generation) = object.meta().and_then(|meta| meta.get("generation")).and_then(Value::as_i64)
        && generation > 0
    {
        object.set_meta("generation", generation + 1);
    }
}

fn set_finalizers(object: &mut Value, finalizers: &[String]) {
    if finalizers.is_empty() {
        object.remove_meta("finalizers");
    } else {
        object.set_meta("finalizers", finalizers.to_vec());
    }
}

/// Returns the object's finalizers with the propagation policy applied. Events get none: they own nothing, and the
/// garbage collector would never remove the finalizer.
fn finalizers(resource: &Resource, object: &Value, requested: Option<Propagation>) -> Vec<String> {
    let list = object.meta().and_then(|meta| meta.get("finalizers")).and_then(Value::as_array);
    let mut finalizers: Vec<String> = list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
    let has = |name: &str| finalizers.iter().any(|finalizer| finalizer == name);
    let propagation = requested.or_else(|| {
        if has(ORPHAN) {
            Some(Propagation::Orphan)
        } else if has(FOREGROUND) {
            Some(Propagation::Foreground)
        } else {
            objects::orphans_dependents(resource).then_some(Propagation::Orphan)
        }
    });
    finalizers.retain(|finalizer| finalizer != ORPHAN && finalizer != FOREGROUND);
    match propagation.filter(|_| !resource.is_event()) {
        Some(Propagation::Orphan) => finalizers.push(ORPHAN.to_owned()),
        Some(Propagation::Foreground) => finalizers.push(FOREGROUND.to_owned()),
        _ => {}
    }
    finalizers
}
