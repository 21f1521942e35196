//! Field ownership: server-side apply and `managedFields` tracking.

use coracle_api_merge as merge;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{GroupVersion, Gvk, Status, Value};
use coracle_api_rules::convert;
use coracle_api_schema as schema;

use super::limits::{LIMITS, within_budget};
use super::patch::{PatchKind, go_json, invalid_patch};
use super::prepare::INTERNAL;
use super::{built_in, compiled, has_plain_status, rules, type_of};
use crate::request::options::WriteOptions;
use crate::storage::Storage;
use crate::storage::resources::Resource;
use crate::storage::versions::{Conversions, CrdVersions};
use crate::time;

/// Returns whether `new` equals `old` apart from `managedFields` timestamps, which it then copies from `old`.
pub(crate) fn is_unchanged(new: &mut Value, old: &Value) -> bool {
    if new.get("metadata") != old.get("metadata") {
        merge::revert_times_if_unchanged(old, new);
    }
    new == old
}

/// Returns the fields that a write to `subresource` may own.
fn field_filter(resource: &Resource, subresource: &str) -> merge::FieldFilter {
    let only = rules(resource).writable_fields(subresource);
    if !only.is_empty() {
        let element = |part: &str| (part != "*").then(|| merge::PathElement::field(part));
        return merge::FieldFilter::Only(only.iter().map(|path| path.split('.').map(element).collect()).collect());
    }
    let reset: &[&str] = if has_plain_status(resource) { &[] } else { rules(resource).reset_fields(subresource) };
    if reset.is_empty() {
        return merge::FieldFilter::All;
    }
    let paths: Vec<Vec<&str>> = reset.iter().map(|path| path.split('.').collect()).collect();
    let paths: Vec<&[&str]> = paths.iter().map(Vec::as_slice).collect();
    merge::FieldFilter::Except(merge::FieldSet::from_field_paths(&paths))
}

/// Calls `with` with the field manager for one request. Fails if that is over budget.
fn with_manager<T>(
    resource: &Resource,
    subresource: &str,
    conversions: &Conversions,
    with: impl FnOnce(&merge::FieldManager<'_>) -> T,
) -> Result<T, Status> {
    let gvk = resource.gvk();
    let (schemas, ty) = match compiled(resource) {
        Some(compiled) => (compiled.schemas.as_ref(), Some(compiled.root)),
        None => (built_in(resource), type_of(resource)),
    };
    let filter = field_filter(resource, subresource);
    let crd_versions = resource.custom.as_deref().map(|custom| CrdVersions { custom, conversions });
    let built_in_versions = BuiltIn(resource);
    let versions: &dyn merge::VersionConverter = match &crd_versions {
        Some(crd_versions) => crd_versions,
        None => &built_in_versions,
    };
    let time = time::now_text();
    within_budget(|| {
        with(&merge::FieldManager { schemas, ty, gvk, subresource, filter: &filter, versions, time: &time })
    })
}

/// Converts a built-in kind between its versions, whose fields may differ.
struct BuiltIn<'r>(&'r Resource);

impl merge::VersionConverter for BuiltIn<'_> {
    fn convert(&self, object: &Value, api_version: &str) -> Option<merge::Converted<'_>> {
        let GroupVersion { group, version } = GroupVersion::parse(api_version)?;
        let gvk = Gvk { group, version, kind: self.0.kind.clone() };
        // Removed beta versions have the same fields as the current one.
        let same_group_type = || type_of(self.0).filter(|_| gvk.group == self.0.group);
        let ty = built_in(self.0).kind(&gvk).or_else(same_group_type)?;
        let mut object = object.clone();
        convert::convert(&mut object, &gvk);
        Some(merge::Converted { object, schemas: built_in(self.0), ty: Some(ty) })
    }
}

/// Server-side apply: merges `applied` into `live`, which is null if the object does not exist. The result is final
/// only once `conversions` has nothing pending.
pub(crate) fn apply(
    resource: &Resource,
    live: &Value,
    applied: &Value,
    subresource: &str,
    options: &WriteOptions,
    conversions: &Conversions,
) -> Result<Value, Status> {
    let live = (!live.is_null()).then_some(live);
    let apply = |manager: &merge::FieldManager<'_>| manager.apply(live, applied, &options.field_manager, options.force);
    let merged = || with_manager(resource, subresource, conversions, apply)?.map_err(|error| error.status());
    let mut object = merged()?;
    if let Some(compiled) = compiled(resource) {
        compiled.default(&mut object);
        object.meta_mut().into_iter().for_each(normalize_metadata);
    }
    let Some(ty) = type_of(resource) else { return Ok(object) };
    // Normalize nulls and empty fields as the typed object would.
    if let Some(live) = live {
        // `managedFields` was just generated and needs no normalization.
        let entries = object.meta_mut().and_then(|meta| meta.shift_remove("managedFields"));
        if schema::normalize_changed(&mut object, live, LIMITS, built_in(resource), ty) {
            entries.into_iter().for_each(|entries| object.set_meta("managedFields", entries));
            return Ok(object);
        }
        object = merged()?;
    }
    schema::normalise(&object, built_in(resource), ty).map_err(|error| undecodable(applied, &error.to_string()))
}

/// Upstream responds with 500 if it cannot decode an applied object. But it wraps an integer that is too large around,
/// and its validation then responds with 422. The decoder has only Go's wording to tell the two apart.
fn undecodable(applied: &Value, message: &str) -> Status {
    let number = message.strip_prefix("json: cannot unmarshal number ").and_then(|rest| rest.split(' ').next());
    if number.is_some_and(|number| number.parse::<i64>().is_ok()) {
        return invalid_patch(&go_json(applied), message);
    }
    Status::failure(500, "", message)
}

/// Gives a custom resource's metadata the form that decoding it as `ObjectMeta` would.
fn normalize_metadata(metadata: &mut coracle_api_meta::Map) {
    metadata.retain(|_, value| !is_blank(value));
    for field in ["labels", "annotations"] {
        let Some(entries) = metadata.get_mut(field).and_then(Value::as_object_mut) else { continue };
        entries.values_mut().filter(|value| value.is_null()).for_each(|value| *value = "".into());
    }
}

fn is_blank(value: &Value) -> bool {
    value.is_null()
        || value.as_array().is_some_and(Vec::is_empty)
        || value.as_object().is_some_and(|map| map.is_empty())
}

/// Like [`track_managed_fields`], where `new` may come with its form before decoding. An empty list inside an atomic
/// list differs from an absent one, so its sender takes the outer list over, though nothing new is stored.
pub(crate) async fn track_update(
    storage: &Storage,
    resource: &Resource,
    old: &Value,
    (new, sent): (&mut Value, Option<Value>),
    subresource: &str,
    options: &WriteOptions,
) -> Result<(), Status> {
    let mut as_sent = sent.zip(type_of(resource)).map(|(sent, ty)| {
        let mut restored = new.clone();
        schema::restore_empty_lists(&mut restored, &sent, built_in(resource), ty);
        restored
    });
    track_managed_fields(storage, resource, Some(old), as_sent.as_mut().unwrap_or(new), subresource, options).await?;

    match as_sent.as_ref().map(|tracked| tracked.at(&["metadata", "managedFields"])) {
        Some(Some(entries)) => new.set_meta("managedFields", entries.clone()),
        Some(None) => new.remove_meta("managedFields"),
        None => {}
    }
    Ok(())
}

/// Updates `managedFields` for a write other than an apply.
pub(crate) async fn track_managed_fields(
    storage: &Storage,
    resource: &Resource,
    old: Option<&Value>,
    new: &mut Value,
    subresource: &str,
    options: &WriteOptions,
) -> Result<(), Status> {
    let subresource = if subresource == INTERNAL { "" } else { subresource };
    let conversions = Conversions::default();
    let track = |new: &mut Value| {
        with_manager(resource, subresource, &conversions, |manager| manager.update(old, new, &options.field_manager))
    };
    if resource.custom.as_ref().is_none_or(|custom| custom.crd.webhook.is_none()) {
        return track(new);
    }
    loop {
        let mut tracked = new.clone();
        track(&mut tracked)?;
        match conversions.resolve_pending(storage, resource).await {
            Ok(true) => {}
            Ok(false) => {
                *new = tracked;
                return Ok(());
            }
            // A conversion failure does not fail the write. Source: `FieldManager.UpdateNoErrors`.
            Err(_) => {
                new.remove_meta("managedFields");
                return Ok(());
            }
        }
    }
}

/// Applies a write to the `scale` subresource to a Scale, including its `managedFields`.
pub(crate) fn change_scale(current: &Value, sent: &ScaleWrite, options: &WriteOptions) -> Result<Value, Status> {
    let gvk = Gvk::new("autoscaling", "v1", "Scale");
    let schemas = schema::builtin();
    let ty = schema::builtin().kind(&gvk);
    let versions = merge::SameSchemaVersions { schemas, ty };
    let time = time::now_text();
    let filter = &merge::FieldFilter::All;
    let manager =
        merge::FieldManager { schemas, ty, gvk: &gvk, subresource: "scale", filter, versions: &versions, time: &time };
    let patched = match sent {
        ScaleWrite::Whole(scale) => Ok(scale.clone()),
        ScaleWrite::Patch(PatchKind::Apply, patch) => {
            let applied = manager.apply(Some(current), patch, &options.field_manager, options.force);
            return applied.map_err(|error| error.status());
        }
        ScaleWrite::Patch(PatchKind::Json, patch) => merge::json_patch(current.clone(), patch),
        ScaleWrite::Patch(_, patch) => merge::merge_patch(current.clone(), patch),
    };
    let patched = patched.map_err(|error| error.status())?;
    let decoded = schema::decode_value(&patched, LIMITS, schemas, ty);
    let mut scale = decoded.map_err(|error| invalid_patch(&go_json(&patched), &error.to_string()))?.value;
    manager.update(Some(current), &mut scale, &options.field_manager);
    Ok(scale)
}

/// A whole Scale, or a patch of one.
pub(crate) enum ScaleWrite {
    Whole(Value),
    Patch(PatchKind, Value),
}
