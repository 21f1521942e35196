//! Operations on objects that depend on their kind. This is the only place where the registry calls into schemas,
//! strategies and merging.

mod convert;
pub(crate) mod decode;
mod limits;
mod managed_fields;
mod patch;
mod prepare;
mod protobuf;
mod selectable;
pub(crate) mod table;
mod validate;

pub(crate) use convert::{drop_empty_lists, storage_version, to_served, to_stored};
pub(crate) use decode::{check_kind, decode, decode_any, decode_applied, decode_plain};
pub(crate) use limits::{check_containers, check_decoded_size, check_depth, check_values, too_deep, within_budget};
pub(crate) use managed_fields::{ScaleWrite, apply, change_scale, is_unchanged, track_managed_fields, track_update};
pub(crate) use patch::{PatchKind, apply_patch, patch_undecoded};
pub(crate) use prepare::{
    INTERNAL, allows_create_on_update, allows_unconditional_update, count_generation, dedup_owners, default,
    default_changed, default_status, grace_seconds, orphans_dependents, prepare_for_create, prepare_for_update,
};
pub(crate) use protobuf::{
    has_protobuf, protobuf_frame, protobuf_item, protobuf_item_size, protobuf_list, protobuf_message,
};
pub(crate) use selectable::{builtin_values, custom_values, not_selectable, selectable_field};
pub(crate) use table::{TableRows, table, table_of};
pub(crate) use validate::{error_kind, validate_create, validate_update, warnings};

use coracle_api_meta::Value;
use coracle_api_rules::{Strategy, strategy_in};
use coracle_api_schema::crd::CompiledSchema;
use coracle_api_schema::{self as schema, Schemas, TypeId, builtin_of};
use coracle_json::json;

use super::resources::Resource;

fn compiled(resource: &Resource) -> Option<&CompiledSchema> {
    resource.compiled()
}

/// Returns the schemas and root type of a resource.
pub(crate) fn types(resource: &Resource) -> Option<(&Schemas, TypeId)> {
    match compiled(resource) {
        Some(compiled) => Some((&compiled.schemas, compiled.root)),
        None => Some((built_in(resource), type_of(resource)?)),
    }
}

fn rules(resource: &Resource) -> &'static dyn Strategy {
    strategy_in(resource.gvk(), resource.kubernetes)
}

fn stored_rules(resource: &Resource) -> &'static dyn Strategy {
    strategy_in(&resource.storage, resource.kubernetes)
}

/// Returns the built-in schemas of the resource's Kubernetes version.
fn built_in(resource: &Resource) -> &'static Schemas {
    builtin_of(resource.kubernetes)
}

/// Returns the type of a resource in [`built_in`]. A custom resource has none, whatever its name.
fn type_of(resource: &Resource) -> Option<TypeId> {
    built_in(resource).kind(resource.gvk()).filter(|_| resource.custom.is_none())
}

/// Returns the zero value of a resource's kind, for bookmarks.
pub(crate) fn empty_object(resource: &Resource) -> Value {
    let ty = type_of(resource);
    ty.map_or_else(|| json!({}), |ty| schema::blank(built_in(resource), ty))
}

/// Returns whether `status` is an ordinary field, as in custom resources without a status subresource.
fn has_plain_status(resource: &Resource) -> bool {
    resource.custom.as_ref().is_some_and(|custom| !custom.has_status)
}
