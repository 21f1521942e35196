//! The `create` verb. Source: `k8s.io/apiserver/pkg/registry/rest/create.go`, `generic/registry/store.go`.

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};
use coracle_store::{Condition, Entry};
use http::StatusCode;

use super::subresources::{allocate, crd};
use super::{Ctx, admit, node_hold, recreate, transform};
use crate::admission::{Attempt, Operation, namespace_precondition, quota, set_csr_requester};
use crate::request::Reply;
use crate::request::negotiate::content_type;
use crate::request::options::WriteOptions;
use crate::storage::resources::{CRDS, Target, object_key_of};
use crate::storage::{self, Committed, Preconditions, objects};
use crate::time;

/// Limit on the names tried for `generateName`. Source: `maxNameGenerationCreateAttempts`.
const GENERATED_NAMES_MAX: usize = 8;
/// Limit on retries when a quota, the namespace, the CRD or an allocation changes concurrently. Each retry follows
/// another writer's success.
const ATTEMPTS_MAX: usize = 256;
const GENERATE_NAME_BYTES_MAX: usize = 58;
const GENERATED_SUFFIX_BYTES: usize = 5;

pub(crate) async fn create(ctx: &Ctx, target: &Target, body: Bytes) -> Result<Reply, Status> {
    let options = WriteOptions { recreate: recreate::is_requested(ctx, target)?, ..WriteOptions::read(ctx)? };
    let resource = &target.resource;
    let custom = resource.compiled();
    let object = objects::decode(
        ctx,
        ctx.registry.storage.version(),
        content_type(&ctx.headers),
        &body,
        resource.gvk(),
        custom,
        options.validation,
    )?;
    let bytes = create_object(ctx, target, object, &options).await?;
    transform::object_response(ctx, &target.resource, StatusCode::CREATED, bytes)
}

/// Creates a decoded object and returns it as stored.
pub(crate) async fn create_object(
    ctx: &Ctx,
    target: &Target,
    object: Value,
    options: &WriteOptions,
) -> Result<Bytes, Status> {
    create_tracked(ctx, target, object, options, !options.recreate).await
}

/// Like [`create_object`], for server-side apply, which has already set `managedFields`.
pub(crate) async fn create_applied(
    ctx: &Ctx,
    target: &Target,
    object: Value,
    options: &WriteOptions,
) -> Result<Bytes, Status> {
    create_tracked(ctx, target, object, options, false).await
}

async fn create_tracked(
    ctx: &Ctx,
    target: &Target,
    mut object: Value,
    options: &WriteOptions,
    track: bool,
) -> Result<Bytes, Status> {
    let resource = &target.resource;
    check_namespace(target, &mut object)?;
    if resource.custom.as_ref().is_some_and(|custom| custom.crd.terminating) {
        return Err(crate::storage::crd_terminating(resource, object.name()));
    }
    wipe_system_fields(&mut object);
    objects::dedup_owners(ctx, &mut object, false);
    let shares_labels = resource.is("batch", "jobs") && object.labels().is_none_or(|labels| labels.is_empty());
    objects::check_containers(resource, &object)?;
    objects::within_budget(|| objects::default(resource, &mut object))?;
    if track {
        objects::track_managed_fields(&ctx.registry.storage, resource, None, &mut object, "", options).await?;
    }
    let name = object.name().to_owned();
    let base = object.meta_str("generateName").to_owned();
    let attempt = Attempt { generate_name: &base, ..attempt(ctx, target, &name, options) };
    admit::mutate(ctx, &attempt, &mut object).await?;
    // A Job without labels shares those of its template, including ones yet to be generated. They are copied again
    // then.
    if shares_labels && object.at(&["metadata", "labels"]) == object.at(&["spec", "template", "metadata", "labels"]) {
        object.remove_meta("labels");
    }
    objects::dedup_owners(ctx, &mut object, true);
    check_namespace(target, &mut object)?;
    wipe_system_fields(&mut object);
    let base = object.meta_str("generateName");
    if !object.name().is_empty() || base.is_empty() {
        return create_named(ctx, target, object, options).await;
    }
    let mut tries = 0;
    loop {
        tries += 1;
        let mut named = object.clone();
        named.set_meta("name", generated_name(base));
        match create_named(ctx, target, named, options).await {
            Err(status) if tries < GENERATED_NAMES_MAX && status.is("AlreadyExists") => {}
            other => return other,
        }
    }
}

fn generated_name(base: &str) -> String {
    let mut end = base.len().min(GENERATE_NAME_BYTES_MAX);
    while !base.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}{}", &base[..end], time::random_suffix(GENERATED_SUFFIX_BYTES))
}

/// Checks that the object's namespace matches the path, and fills it in if it is empty.
pub(crate) fn check_namespace(target: &Target, object: &mut Value) -> Result<(), Status> {
    if object.meta_mut().is_none() {
        return Err(Status::bad_request("metadata of the object is no object"));
    }
    let sent = object.namespace();
    if !target.resource.namespaced {
        // Source: rest.EnsureObjectNamespaceMatchesRequestNamespace.
        object.remove_meta("namespace");
        return Ok(());
    }
    if sent.is_empty() {
        object.set_meta("namespace", target.namespace.as_str());
    } else if sent != target.namespace {
        return Err(wrong_namespace());
    }
    Ok(())
}

pub(crate) fn wrong_namespace() -> Status {
    Status::bad_request("the namespace of the provided object does not match the namespace sent on the request")
}

/// Removes the metadata that clients may not set on create. Source: `rest.WipeObjectMetaSystemFields`.
fn wipe_system_fields(object: &mut Value) {
    const FIELDS: [&str; 5] =
        ["selfLink", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"];
    if let Some(meta) = object.meta_mut() {
        meta.retain(|field, _| !FIELDS.contains(&field.as_str()));
    }
}

/// Sets the server-generated metadata of a new object.
pub(super) fn fill_system_fields(object: &mut Value) {
    object.set_meta("uid", time::uid());
    object.set_meta("creationTimestamp", time::now_text());
}

fn attempt<'a>(ctx: &'a Ctx, target: &'a Target, name: &'a str, options: &WriteOptions) -> Attempt<'a> {
    Attempt {
        ctx,
        chain: &ctx.registry.admission,
        target,
        operation: Operation::Create,
        subresource: "",
        name,
        generate_name: "",
        old: None,
        dry_run: options.dry_run,
    }
}

/// Creates an object that has a name and has passed mutating admission.
async fn create_named(ctx: &Ctx, target: &Target, mut object: Value, options: &WriteOptions) -> Result<Bytes, Status> {
    let resource = &target.resource;
    let has_claims = resource.is("", "services") || resource.is("", "nodes") || &*resource.collection == CRDS;
    for _ in 0..ATTEMPTS_MAX {
        let original = has_claims.then(|| object.clone());
        if let Some(created) = create_once(ctx, target, object, options).await? {
            return Ok(created);
        }
        let Some(original) = original else { break };
        object = original;
    }
    Err(Status::too_many_requests("other requests keep taking the chosen addresses, ports or names", 1))
}

/// Returns `None` if another server took the addresses, ports or CRD names that were chosen for the object, or
/// if the record that holds a Node has changed.
async fn create_once(
    ctx: &Ctx,
    target: &Target,
    mut object: Value,
    options: &WriteOptions,
) -> Result<Option<Bytes>, Status> {
    let resource = &target.resource;
    let name = object.name().to_owned();
    let attempt = attempt(ctx, target, &name, options);
    fill_system_fields(&mut object);
    if resource.is("", "pods") {
        objects::within_budget(|| coracle_api_rules::warnings_of_new_pod(&object))?
            .into_iter()
            .for_each(|warning| ctx.warn(warning));
    }
    let sent = options.recreate.then(|| object.clone());
    objects::within_budget(|| objects::prepare_for_create(resource, &mut object))?;
    set_csr_requester(ctx, resource, &mut object);
    let allocated = allocate::on_create(ctx, target, &mut object)?;
    let mut errors = match &sent {
        Some(sent) => objects::within_budget(|| recreate::keep(ctx, resource, &mut object, sent))?,
        None => Vec::new(),
    };
    errors.extend(objects::within_budget(|| objects::validate_create(resource, &object))?);
    if object.name().is_empty() && errors.is_empty() {
        let path = FieldPath::new("metadata").child("name");
        errors.push(FieldError::required(&path, "name or generateName is required"));
    }
    if !errors.is_empty() {
        return Err(Box::pin(crate::admission::invalid(&attempt, &object, errors)).await);
    }
    admit::validate(&attempt, &object).await?;
    for warning in objects::within_budget(|| objects::warnings(resource, "", &object, None))? {
        ctx.warn(warning);
    }
    super::unimplemented::warn(ctx, resource, &object, None);
    store(ctx, &attempt, object, allocated, options).await
}

/// Returns the AlreadyExists error, noting whether the name was generated or the existing object is being deleted.
/// Source: `rest.CheckGeneratedNameError`.
fn already_exists(attempt: &Attempt<'_>, new: &Value, entry: Option<&Entry>) -> Status {
    let mut status = Status::already_exists(attempt.target.resource.gvr(), attempt.name);
    if !new.meta_str("generateName").is_empty() {
        status.message.push_str(", the server was not able to generate a unique name for the object");
        if let Some(details) = &mut status.details {
            details.retry_after_seconds = 1;
        }
    }
    let object = entry.and_then(|entry| storage::parse(&entry.value).ok()).unwrap_or_default();
    if !object.meta_str("deletionTimestamp").is_empty() {
        status.message.insert_str(0, "object is being deleted: ");
    }
    status
}

/// Commits the object together with its quota usage.
async fn store(
    ctx: &Ctx,
    attempt: &Attempt<'_>,
    mut object: Value,
    allocated: allocate::Allocated,
    options: &WriteOptions,
) -> Result<Option<Bytes>, Status> {
    let registry = &ctx.registry;
    let resource = &attempt.target.resource;
    if !options.dry_run {
        // A version that is not a number counts as unset. Source: `etcd3.Create`.
        if object.resource_version().parse::<u64>().is_ok_and(|version| version != 0) {
            return Err(Status::failure(500, "", "resourceVersion should not be set on objects to be created"));
        }
        object.remove_meta("resourceVersion");
    }
    objects::default_status(resource, &mut object);
    objects::drop_empty_lists(resource, &mut object);
    let item = object_key_of(&object);
    objects::check_depth(&object)?;
    let (names, name_effects) = crd::prepare(ctx, resource, &mut object).await.unzip();
    let mut name_effects = name_effects.or_else(|| node_hold::on_write(ctx, resource, &mut object, None));
    let has_name_effects = name_effects.is_some();
    let held = names.or_else(|| allocated.held());
    // Encode before taking the quota lock, because a conversion webhook may be slow.
    let write = if options.dry_run {
        None
    } else {
        Some(storage::put_limited(&registry.storage, resource, &item, &object, &[]).await?)
    };
    for _ in 0..ATTEMPTS_MAX {
        let mut charge = quota::charge(attempt, &object).await?;
        let Some(write) = &write else {
            drop(charge);
            if let Some(entry) = storage::load(&registry.storage, resource, &item).await? {
                return Err(already_exists(attempt, &object, Some(&entry)));
            }
            return Ok(Some(storage::with_revision(object, None)));
        };
        let Some(mut effects) = name_effects.take().or_else(|| allocated.side_effects(registry)) else {
            return Ok(None);
        };
        let mut writes = vec![write.clone()];
        writes.append(&mut effects.writes);
        writes.append(&mut charge.writes);
        let mut needs = Preconditions { expect: effects.expect, held: held.clone(), is_renewal: false };
        needs.expect.append(&mut charge.expect);
        needs.expect.extend(namespace_precondition(attempt)?);
        let committed =
            storage::commit(&ctx.registry.storage, ctx, resource, &item, Condition::Absent, writes, needs).await?;
        drop(charge);
        match committed {
            Committed::Done(Some(entry), _) => {
                return storage::written_bytes(&registry.storage, resource, &entry).await.map(Some);
            }
            Committed::Done(None, _) => return Err(Status::internal("the store kept no entry")),
            Committed::Refused(current) => return Err(already_exists(attempt, &object, current.as_deref())),
            Committed::DependencyChanged if has_name_effects => return Ok(None),
            Committed::DependencyChanged => {}
        }
    }
    Err(Status::conflict(resource.gvr(), attempt.name, "the namespace and its quotas change too fast"))
}
