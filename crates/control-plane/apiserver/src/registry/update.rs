//! PUT, and the way that every change of an existing object takes.
//! Source: `k8s.io/apiserver/pkg/registry/rest/update.go`, `generic/registry/store.go`.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gvk, Status, Value};
use coracle_store::{Condition, Entry, Write};
use http::StatusCode;

use super::admit::{Attempt, Operation};
use super::options::WriteOptions;
use super::resources::item_name;
use super::storage::{Committed, Needs};
use super::versions::Conversions;
use super::{Target, admit, conversion, create, forms, objects, storage};
use crate::admission::quota;
use crate::http::authz;
use crate::http::negotiate::content_type;
use crate::http::{Ctx, Reply};
use crate::subresources::{allocate, crd, scale};

/// Changes that lost the race are tried again this often. Each lost race is another's success, so that all come to an end; the
/// request's own time limit usually comes first.
const ATTEMPTS_MAX: usize = 10_000;

/// A change of one object, made anew for each version that it is tried on.
pub(crate) trait Change: Send {
    /// The object as it should become. A resource version in it must match.
    fn make(&mut self, current: &Value) -> Result<Value, Status>;

    /// Managed fields are already what they should be (server-side apply).
    fn tracks_fields(&self) -> bool {
        false
    }

    /// For what the change has to know of other versions of the object: it is made again as long as there is more to convert.
    /// Asked for before each attempt, as another object is another matter.
    fn conversions(&mut self) -> Option<Arc<Conversions>> {
        None
    }

    /// The uid is a precondition; else another one is a change of what cannot change.
    fn checks_uid(&self) -> bool {
        true
    }
}

impl<F: FnMut(&Value) -> Result<Value, Status> + Send> Change for F {
    fn make(&mut self, current: &Value) -> Result<Value, Status> {
        self(current)
    }
}

pub(crate) async fn update(ctx: &Ctx, target: &Target, subresource: &str, body: Bytes) -> Result<Reply, Status> {
    let options = WriteOptions::read(ctx)?;
    let resource = &target.resource;
    let custom = resource.compiled();
    let mut object =
        objects::decode(ctx, content_type(&ctx.headers), &body, resource.gvk(), custom, options.validation)?;
    check_place(target, &mut object)?;
    objects::default(resource, &mut object);
    objects::dedup_owners(ctx, &mut object, false);
    let item = item_name(&target.namespace, &target.name);
    if subresource.is_empty()
        && objects::allows_create_on_update(resource)
        && !storage::exists(&ctx.server, resource, &item).await?
    {
        let mut missing = object.clone();
        missing.remove_meta("resourceVersion");
        // Who changes an object that is gone does not mean to make it again.
        check_preconditions(target, &missing, &Value::Null, true)?;
        authz::check_create(ctx).await?;
        match Box::pin(create::create_object(ctx, target, missing, &options)).await {
            Err(status) if status.is("AlreadyExists") => {}
            created => return forms::one(ctx, resource, StatusCode::CREATED, created?),
        }
    }
    let mut change = |_: &Value| Ok(object.clone());
    let bytes = apply(ctx, target, subresource, &options, &mut change).await?;
    forms::one(ctx, resource, StatusCode::OK, bytes)
}

fn must_say_version(target: &Target) -> Status {
    let path = FieldPath::new("metadata").child("resourceVersion");
    let error = FieldError::invalid(&path, 0, "must be specified for an update");
    // Upstream names the resource here, and not the kind.
    let named = Gvk { kind: target.resource.plural.clone(), ..target.resource.gvk().clone() };
    Status::invalid(&named, &target.name, &[error])
}

/// The object must be the one that the path names; what it does not say of its namespace is filled in.
pub(crate) fn check_place(target: &Target, object: &mut Value) -> Result<(), Status> {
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

/// Makes a change, again and again while others are faster, and gives back the object as it then is.
pub(crate) async fn apply(
    ctx: &Ctx,
    target: &Target,
    subresource: &str,
    options: &WriteOptions,
    change: &mut dyn Change,
) -> Result<Bytes, Status> {
    let resource = &target.resource;
    let item = item_name(&target.namespace, &target.name);
    let mut entry = storage::load(&ctx.server, resource, &item).await?;
    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = entry else { return Err(Status::not_found(resource.gvr(), &target.name)) };
        match apply_once(ctx, target, subresource, options, change, &current, &item).await? {
            Tried::Done(bytes) => return Ok(bytes),
            Tried::Again(next) => entry = next,
        }
    }
    Err(Status::stale(resource.gvr(), &target.name))
}

enum Tried {
    Done(Bytes),
    Again(Option<Arc<Entry>>),
}

async fn apply_once(
    ctx: &Ctx,
    target: &Target,
    subresource: &str,
    options: &WriteOptions,
    change: &mut dyn Change,
    entry: &Entry,
    item: &str,
) -> Result<Tried, Status> {
    let resource = &target.resource;
    let old = storage::object(resource, entry)?;
    let conversions = change.conversions();
    let mut made = change.make(&old);
    if let Some(conversions) = conversions {
        while conversions.ask(&ctx.server, resource).await? {
            made = change.make(&old);
        }
    }
    let mut new = made?;
    check_preconditions(target, &new, &old, change.checks_uid())?;
    // A Scale without a version stands for the object as it is.
    let has_version = subresource == "scale" || !matches!(new.resource_version(), "" | "0");
    if !has_version && !objects::allows_unconditional_update(resource) {
        return Err(must_say_version(target));
    }
    objects::default_changed(resource, &mut new, &old);
    if !change.tracks_fields() {
        objects::track(&ctx.server, resource, Some(&old), &mut new, subresource, options).await;
    }
    // Admission sees what was sent: of a scale the Scale, and of the server's own changes nothing more.
    let is_own = subresource == objects::OWN;
    let old_scale = (subresource == "scale").then(|| scale::scale_of(resource, &old));
    let attempt = Attempt {
        ctx,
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
        admit::mutate(&attempt, &mut scaled).await?;
        scale::put_into(resource, &mut new, &scaled);
    } else if !is_own {
        admit::mutate(&attempt, &mut new).await?;
    }
    objects::dedup_owners(ctx, &mut new, true);
    // Before anything is compared: an empty list where there was none is no change.
    objects::drop_empty_lists(resource, &mut new);
    // After admission, so that it has no more say than the request: none in the spec where only the status is written.
    carry_over(&mut new, &old);
    objects::prepare_for_update(resource, subresource, &mut new, &old);
    objects::count_generation(resource, subresource, &mut new, &old);
    let allocated = allocate::on_update(ctx, target, subresource, &mut new, &old)?;
    let errors = objects::validate_update(ctx, resource, subresource, &new, &old);
    if !errors.is_empty() {
        return Err(Status::invalid(&objects::shown_kind(resource), &target.name, &errors));
    }
    if old_scale.is_some() {
        admit::validate(&attempt, &scale::scale_of(resource, &new)).await?;
    } else if !is_own {
        admit::validate(&attempt, &new).await?;
    }
    for warning in objects::warnings(resource, subresource, &new, Some(&old)) {
        ctx.warn(warning);
    }
    super::unimplemented::warn(ctx, resource, &new, Some(&old));
    let names = crd::prepare(ctx, resource, &mut new).await;
    // What is encrypted with an old key or not at all, or stored in another version, is written again.
    let as_it_should_be =
        !ctx.server.store.is_stale(&resource.collection, entry) && conversion::is_stored_well(resource, entry);
    if objects::same(&mut new, &old) && as_it_should_be {
        return Ok(Tried::Done(storage::served_bytes(resource, entry)?));
    }
    objects::check_depth(&new)?;
    let charge = quota::charge(&Attempt { old: Some(&old), ..attempt }, &new).await?;
    if options.dry_run {
        return Ok(Tried::Done(storage::dry(new, Some(entry.modified))));
    }
    let gone = is_finished(resource, &new);
    let mut writes = if gone {
        vec![Write::Delete { key: storage::key(resource, item) }]
    } else {
        vec![storage::put_sent(&ctx.server, resource, item, &new, entry.value.len()).await?]
    };
    writes.extend(allocated.writes(&ctx.server));
    writes.extend(charge.writes);
    if gone {
        writes.extend(allocate::on_delete(&ctx.server, resource, &new));
    }
    let condition = Condition::Modified(entry.modified);
    // A change that names its version finds another one there next time, and fails by that.
    let is_renewal = !gone && super::lease::is_renewal(resource, &new, &old);
    let needs = Needs { expect: charge.expect, held: names.or_else(|| allocated.held()), is_renewal };
    match storage::commit(ctx, resource, item, condition, writes, needs).await? {
        Committed::Done(Some(entry), _) => Ok(Tried::Done(storage::answer(&ctx.server, resource, &entry).await?)),
        Committed::Done(None, revision) => Ok(Tried::Done(storage::dry(new, Some(revision)))),
        Committed::Refused(next) => {
            conversion::warm(&ctx.server, resource, next.as_slice()).await?;
            Ok(Tried::Again(next))
        }
        Committed::Elsewhere => Ok(Tried::Again(storage::load(&ctx.server, resource, item).await?)),
    }
}

fn check_preconditions(target: &Target, new: &Value, old: &Value, checks_uid: bool) -> Result<(), Status> {
    let gvr = target.resource.gvr();
    if checks_uid && !new.uid().is_empty() && new.uid() != old.uid() {
        let why = format!(
            "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: \
             UID in precondition: {}, UID in object meta: {}",
            upstream_key(target),
            new.uid(),
            old.uid()
        );
        return Err(Status::conflict(gvr, &target.name, &why));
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

/// Where upstream stores an object. Source: `k8s.io/kubernetes/pkg/kubeapiserver/default_storage_factory_builder.go`.
fn upstream_key(target: &Target) -> String {
    let resource = &target.resource;
    let folder = match (resource.group.as_str(), resource.plural.as_str()) {
        ("", "endpoints") => "services/endpoints".to_owned(),
        ("", "nodes") => "minions".to_owned(),
        ("", "replicationcontrollers") => "controllers".to_owned(),
        ("", "services") => "services/specs".to_owned(),
        ("networking.k8s.io", "ingresses") => "ingress".to_owned(),
        (group, plural) if resource.custom.is_some() => format!("{group}/{plural}"),
        (group @ ("apiextensions.k8s.io" | "apiregistration.k8s.io"), plural) => format!("{group}/{plural}"),
        (_, plural) => plural.to_owned(),
    };
    format!("/{folder}/{}", item_name(&target.namespace, &target.name))
}

/// Metadata that neither clients nor admission change. Source: `rest.BeforeUpdate`, `ValidateObjectMetaUpdate`.
fn carry_over(new: &mut Value, old: &Value) {
    for field in ["generation", "resourceVersion"] {
        match old.meta().and_then(|meta| meta.get(field)) {
            Some(value) => new.set_meta(field, value.clone()),
            None => new.remove_meta(field),
        }
    }
    // What is left out stays; another value is for validation to refuse.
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

/// A deletion waits for nothing any more. Source: `deletionFinalizersForGarbageCollection`, `ShouldDeleteDuringUpdate`.
pub(crate) fn is_finished(resource: &super::resources::Resource, object: &Value) -> bool {
    let meta = object.meta();
    let deleting = !object.meta_str("deletionTimestamp").is_empty();
    let grace = meta.and_then(|meta| meta.get("deletionGracePeriodSeconds")).and_then(Value::as_i64).unwrap_or(0);
    let empty = |list: Option<&Value>| list.and_then(Value::as_array).is_none_or(Vec::is_empty);
    let finalized = empty(meta.and_then(|meta| meta.get("finalizers")));
    let namespace_done = !resource.is("", "namespaces") || empty(object.at(&["spec", "finalizers"]));
    deleting && grace == 0 && finalized && namespace_done
}
