//! The `update` verb, and the read-modify-write loop that every change to an existing object uses.
//! Source: `k8s.io/apiserver/pkg/registry/rest/update.go`, `generic/registry/store.go`.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gvk, Status, Value};
use coracle_store::{Condition, Entry, Write};
use http::StatusCode;

use super::subresources::{allocate, crd, scale};
use super::{Ctx, admit, create, node_hold, transform};
use crate::admission::{Attempt, Operation, quota};
use crate::request::Reply;
use crate::request::negotiate::content_type;
use crate::request::options::WriteOptions;
use crate::storage::resources::{Target, object_key};
use crate::storage::versions::Conversions;
use crate::storage::{self, Committed, Preconditions, conversion, objects};

/// Limit on retries after a conflict. Each conflict is another writer's success, so the system makes progress. The
/// request's timeout usually comes first.
const ATTEMPTS_MAX: usize = 10_000;

/// A change to one object, recomputed on every attempt.
pub(crate) trait Change: Send {
    /// Returns the new object. If it has a resource version, that must match the current one.
    fn make(&mut self, current: &Value) -> Result<Value, Status>;

    /// Returns whether the change maintains `managedFields` itself, as server-side apply does.
    fn tracks_fields(&self) -> bool {
        false
    }

    /// Returns the webhook conversions that the change uses. `make` is repeated while any are pending. Called before
    /// each attempt, because the current object may differ.
    fn conversions(&mut self) -> Option<Arc<Conversions>> {
        None
    }

    /// Returns the new object as it was before decoding, if that had an empty list.
    fn with_empty_lists(&self, _current: &Value) -> Option<Value> {
        None
    }

    /// Returns whether the UID is a precondition. If not, a different UID is a change to an immutable field.
    fn checks_uid(&self) -> bool {
        true
    }
}

impl<F: FnMut(&Value) -> Result<Value, Status> + Send> Change for F {
    fn make(&mut self, current: &Value) -> Result<Value, Status> {
        self(current)
    }
}

/// The body of a PUT as a [`Change`].
struct Replacement {
    object: Value,
    with_empty_lists: Option<Value>,
}

impl Change for Replacement {
    fn make(&mut self, _: &Value) -> Result<Value, Status> {
        Ok(self.object.clone())
    }

    fn with_empty_lists(&self, _: &Value) -> Option<Value> {
        self.with_empty_lists.clone()
    }
}

pub(crate) async fn update(ctx: &Ctx, target: &Target, subresource: &str, body: Bytes) -> Result<Reply, Status> {
    let options = WriteOptions::read(ctx)?;
    let resource = &target.resource;
    let custom = resource.compiled();
    let mut object = objects::decode(
        ctx,
        ctx.registry.storage.version(),
        content_type(&ctx.headers),
        &body,
        resource.gvk(),
        custom,
        options.validation,
    )?;
    check_name_and_namespace(target, &mut object)?;
    objects::check_containers(resource, &object)?;
    objects::within_budget(|| objects::default(resource, &mut object))?;
    objects::dedup_owners(ctx, &mut object, false);
    let item = object_key(&target.namespace, &target.name);
    if subresource.is_empty()
        && objects::allows_create_on_update(resource)
        && !storage::exists(&ctx.registry.storage, resource, &item)
    {
        let mut missing = object.clone();
        missing.remove_meta("resourceVersion");
        // An update that carries a UID must not recreate a deleted object.
        check_preconditions(target, &missing, &Value::Null, true)?;
        ctx.registry.authorizer.authorize_create(&*ctx.registry.store, ctx).await?;
        match Box::pin(create::create_object(ctx, target, missing, &options)).await {
            Err(status) if status.is("AlreadyExists") => {}
            created => return transform::object_response(ctx, resource, StatusCode::CREATED, created?),
        }
    }
    // Clients in Go omit empty lists, so few bodies are read twice.
    let has_empty_list = custom.is_none() && str::from_utf8(&body).is_ok_and(|text| text.contains("[]"));
    let with_empty_lists = has_empty_list.then(|| objects::decode_any(&body).ok()).flatten().map(|(sent, _)| sent);
    let mut change = Replacement { object, with_empty_lists };
    let bytes = apply(ctx, target, subresource, &options, &mut change).await?;
    transform::object_response(ctx, resource, StatusCode::OK, bytes)
}

fn resource_version_required(target: &Target) -> Status {
    let path = FieldPath::new("metadata").child("resourceVersion");
    let error = FieldError::invalid(&path, 0, "must be specified for an update");
    // Upstream names the resource here, and not the kind.
    let named = Gvk { kind: target.resource.plural.clone(), ..target.resource.gvk().clone() };
    Status::invalid(&named, &target.name, &[error])
}

/// Checks that the object's name and namespace match the path, and fills in a missing namespace.
pub(crate) fn check_name_and_namespace(target: &Target, object: &mut Value) -> Result<(), Status> {
    create::check_namespace(target, object)?;
    let name = object.name();
    if name.is_empty() {
        return Err(Status::bad_request(format!(
            "the name of the object ({} based on URL) was undeterminable: name must be provided",
            target.name
        )));
    }
    if name != target.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }
    Ok(())
}

/// Applies a change, retrying on conflict, and returns the resulting object.
pub(crate) async fn apply(
    ctx: &Ctx,
    target: &Target,
    subresource: &str,
    options: &WriteOptions,
    change: &mut dyn Change,
) -> Result<Bytes, Status> {
    let resource = &target.resource;
    let item = object_key(&target.namespace, &target.name);
    let mut entry = storage::load(&ctx.registry.storage, resource, &item).await?;
    let mut turn = None;
    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = entry else { return Err(Status::not_found(resource.gvr(), &target.name)) };
        match apply_once(ctx, target, subresource, options, change, &current, &item).await? {
            AttemptOutcome::Done(bytes) => return Ok(bytes),
            AttemptOutcome::Retry(next) if turn.is_some() => entry = next,
            AttemptOutcome::Retry(_) => {
                turn = Some(ctx.registry.retries.turn(storage::key(resource, &item)).await);
                entry = storage::load(&ctx.registry.storage, resource, &item).await?;
            }
        }
    }
    Err(Status::stale(resource.gvr(), &target.name))
}

enum AttemptOutcome {
    Done(Bytes),
    Retry(Option<Arc<Entry>>),
}

async fn apply_once(
    ctx: &Ctx,
    target: &Target,
    subresource: &str,
    options: &WriteOptions,
    change: &mut dyn Change,
    entry: &Entry,
    item: &str,
) -> Result<AttemptOutcome, Status> {
    let resource = &target.resource;
    let old = storage::object(resource, entry)?;
    let conversions = change.conversions();
    let mut result = change.make(&old);
    if let Some(conversions) = conversions {
        while conversions.resolve_pending(&ctx.registry.storage, resource).await? {
            result = change.make(&old);
        }
    }
    let mut new = result?;
    check_preconditions(target, &new, &old, change.checks_uid())?;
    // A Scale without a resource version updates unconditionally.
    let has_version = subresource == "scale" || !matches!(new.resource_version(), "" | "0");
    if !has_version && !objects::allows_unconditional_update(resource) {
        return Err(resource_version_required(target));
    }
    objects::check_containers(resource, &new)?;
    objects::within_budget(|| objects::default_changed(resource, &mut new, &old))?;
    if !change.tracks_fields() {
        let sent = change.with_empty_lists(&old);
        objects::track_update(&ctx.registry.storage, resource, &old, (&mut new, sent), subresource, options).await?;
    }
    // Admission sees what the client sent: the Scale for `scale`, and nothing for the server's internal changes.
    let is_internal = subresource == objects::INTERNAL;
    let old_scale = (subresource == "scale").then(|| scale::scale_of(resource, &old));
    let attempt = Attempt {
        ctx,
        chain: &ctx.registry.admission,
        target,
        operation: Operation::Update,
        subresource,
        name: &target.name,
        generate_name: "",
        old: Some(old_scale.as_ref().unwrap_or(&old)),
        dry_run: options.dry_run,
    };
    if old_scale.is_some() {
        let mut scaled = scale::scale_of(resource, &new);
        admit::mutate(ctx, &attempt, &mut scaled).await?;
        scale::put_into(resource, &mut new, &scaled);
    } else if !is_internal {
        admit::mutate(ctx, &attempt, &mut new).await?;
    }
    objects::dedup_owners(ctx, &mut new, true);
    // Do this before any comparison: an empty list equals an absent one.
    objects::drop_empty_lists(resource, &mut new);
    // Do this after admission, so that it cannot change more than the request could, such as the spec in a status
    // update.
    preserve_metadata(&mut new, &old);
    objects::within_budget(|| objects::prepare_for_update(resource, subresource, &mut new, &old))?;
    objects::count_generation(resource, subresource, &mut new, &old);
    crate::admission::version::guard(&attempt, &mut new, &old)?;
    let allocated = allocate::on_update(ctx, target, subresource, &mut new, &old)?;
    let errors = objects::within_budget(|| objects::validate_update(ctx, resource, subresource, &new, &old))?;
    if !errors.is_empty() {
        return Err(Box::pin(crate::admission::invalid(&attempt, &new, errors)).await);
    }
    if old_scale.is_some() {
        admit::validate(&attempt, &scale::scale_of(resource, &new)).await?;
    } else if !is_internal {
        admit::validate(&attempt, &new).await?;
    }
    for warning in objects::within_budget(|| objects::warnings(resource, subresource, &new, Some(&old)))? {
        ctx.warn(warning);
    }
    super::unimplemented::warn(ctx, resource, &new, Some(&old));
    let (names, name_effects) = crd::prepare(ctx, resource, &mut new).await.unzip();
    let name_effects = name_effects.or_else(|| node_hold::on_write(ctx, resource, &mut new, Some(&old)));
    // Rewrite an unchanged object if it is unencrypted, encrypted with an old key or stored in another version.
    let is_stored_current =
        !ctx.registry.store.is_stale(&resource.collection, entry) && conversion::is_stored_current(resource, entry);
    if objects::is_unchanged(&mut new, &old) && is_stored_current {
        return Ok(AttemptOutcome::Done(storage::served_bytes(resource, entry)?));
    }
    objects::check_depth(&new)?;
    let charge = quota::charge(&Attempt { old: Some(&old), ..attempt }, &new).await?;
    if options.dry_run {
        return Ok(AttemptOutcome::Done(storage::with_revision(new, Some(entry.modified))));
    }
    let deletes = should_delete(resource, &new);
    let mut writes = if deletes {
        vec![Write::Delete { key: storage::key(resource, item) }]
    } else {
        vec![storage::put_limited(&ctx.registry.storage, resource, item, &new, &entry.value).await?]
    };
    let Some(mut effects) = name_effects.or_else(|| allocated.side_effects(&ctx.registry)) else {
        return Ok(AttemptOutcome::Retry(storage::load(&ctx.registry.storage, resource, item).await?));
    };
    writes.extend(effects.writes.into_iter().chain(charge.writes));
    effects.expect.extend(charge.expect);
    if deletes {
        writes.extend(allocate::on_delete(&ctx.registry, resource, &new));
    }
    let condition = Condition::Modified(entry.modified);
    let is_renewal = !deletes && super::lease::is_renewal(resource, &new, &old);
    // On a conflict, a change that names a resource version fails its precondition in the next attempt.
    let needs = Preconditions { expect: effects.expect, held: names.or_else(|| allocated.held()), is_renewal };
    match storage::commit(&ctx.registry.storage, ctx, resource, item, condition, writes, needs).await? {
        Committed::Done(Some(entry), _) => {
            if resource.is("certificates.k8s.io", "certificatesigningrequests") {
                ctx.registry.metrics.csr_durations.record(&new, &old);
            }
            Ok(AttemptOutcome::Done(storage::written_bytes(&ctx.registry.storage, resource, &entry).await?))
        }
        Committed::Done(None, revision) => Ok(AttemptOutcome::Done(storage::with_revision(new, Some(revision)))),
        Committed::Refused(next) => {
            conversion::warm(&ctx.registry.storage, resource, next.as_slice()).await?;
            Ok(AttemptOutcome::Retry(next))
        }
        Committed::DependencyChanged => {
            Ok(AttemptOutcome::Retry(storage::load(&ctx.registry.storage, resource, item).await?))
        }
    }
}

fn check_preconditions(target: &Target, new: &Value, old: &Value, checks_uid: bool) -> Result<(), Status> {
    let gvr = target.resource.gvr();
    if checks_uid && !new.uid().is_empty() && new.uid() != old.uid() {
        let message = format!(
            "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: \
             UID in precondition: {}, UID in object meta: {}",
            upstream_key(target),
            new.uid(),
            old.uid()
        );
        return Err(Status::conflict(gvr, &target.name, &message));
    }
    let sent = new.resource_version();
    if !sent.is_empty() && sent.parse::<u64>().is_err() {
        return Err(Status::failure(500, "", format!("strconv.ParseUint: parsing {sent:?}: invalid syntax")));
    }
    if !sent.is_empty() && sent != "0" && sent != old.resource_version() {
        return Err(Status::stale(gvr, &target.name));
    }
    Ok(())
}

/// Returns the object's etcd key in upstream, for error messages.
/// Source: `k8s.io/kubernetes/pkg/kubeapiserver/default_storage_factory_builder.go`.
fn upstream_key(target: &Target) -> String {
    let resource = &target.resource;
    let prefix = match (resource.group.as_str(), resource.plural.as_str()) {
        ("", "endpoints") => "services/endpoints".to_owned(),
        ("", "nodes") => "minions".to_owned(),
        ("", "replicationcontrollers") => "controllers".to_owned(),
        ("", "services") => "services/specs".to_owned(),
        ("networking.k8s.io", "ingresses") => "ingress".to_owned(),
        (group, plural) if resource.custom.is_some() => format!("{group}/{plural}"),
        (group @ ("apiextensions.k8s.io" | "apiregistration.k8s.io"), plural) => format!("{group}/{plural}"),
        (_, plural) => plural.to_owned(),
    };
    format!("/{prefix}/{}", object_key(&target.namespace, &target.name))
}

/// Restores the metadata that neither clients nor admission may change.
/// Source: `rest.BeforeUpdate`, `ValidateObjectMetaUpdate`.
fn preserve_metadata(new: &mut Value, old: &Value) {
    for field in ["generation", "resourceVersion"] {
        match old.meta().and_then(|meta| meta.get(field)) {
            Some(value) => new.set_meta(field, value.clone()),
            None => new.remove_meta(field),
        }
    }
    // Keep the old value if the field is omitted. Validation rejects a different one.
    for field in ["uid", "deletionGracePeriodSeconds"] {
        let sent = new.meta().and_then(|meta| meta.get(field)).is_some_and(|value| !value.is_null() && value != "");
        if let Some(value) = old.meta().and_then(|meta| meta.get(field)).filter(|_| !sent) {
            new.set_meta(field, value.clone());
        }
    }
    for field in ["creationTimestamp", "deletionTimestamp"] {
        if let Some(value) = old.meta().and_then(|meta| meta.get(field)) {
            new.set_meta(field, value.clone());
        }
    }
    new.remove_meta("selfLink");
    if new.meta_str("generateName").is_empty() && !old.meta_str("generateName").is_empty() {
        new.set_meta("generateName", old.meta_str("generateName"));
    }
}

/// Returns whether the object is terminating and has no finalizers or grace period left.
/// Source: `deletionFinalizersForGarbageCollection`, `ShouldDeleteDuringUpdate`.
pub(crate) fn should_delete(resource: &crate::storage::resources::Resource, object: &Value) -> bool {
    let meta = object.meta();
    let deleting = !object.meta_str("deletionTimestamp").is_empty();
    let grace = meta.and_then(|meta| meta.get("deletionGracePeriodSeconds")).and_then(Value::as_i64).unwrap_or(0);
    let empty = |list: Option<&Value>| list.and_then(Value::as_array).is_none_or(Vec::is_empty);
    let finalized = empty(meta.and_then(|meta| meta.get("finalizers")));
    let namespace_done = !resource.is("", "namespaces") || empty(object.at(&["spec", "finalizers"]));
    deleting && grace == 0 && finalized && namespace_done
}
