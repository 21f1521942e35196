//! JSON patch, merge patch, strategic merge patch, and server-side apply with field management.
//!
//! Everything operates on JSON trees and the type tables of `api-schema`, so built-in kinds and custom resources share
//! one implementation. Use [`json_patch()`], [`merge_patch()`] and [`strategic_merge_patch`] to apply patches, and
//! [`create_three_way_merge_patch`] to create one in a client. [`FieldManager`] maintains `metadata.managedFields`:
//! call `apply` for server-side apply and `update` for every other write.
//!
//! Error messages are upstream's, because clients and conformance tests compare them. As in upstream, field sets are
//! compared on every write, in time that grows with the object's size and its number of managers.
//!
//! This crate uses no storage, HTTP or clock. The caller supplies the time, the manager name, the fields that the
//! kind's strategy resets, and version conversion.

mod error;
mod fields;
mod golang;
mod json_patch;
mod manager;
mod merge_patch;
mod strategic;
mod typed;
mod values;

pub use error::{ManagedFieldsError, PatchError, TypeError};
pub use fields::{FieldFilter, FieldSet, PathElement, PathPattern};
pub use json_patch::{COPIED_BYTES_MAX, OPERATIONS_MAX, json_patch, json_patch_unknown_fields};
pub use manager::{
    ApplyError, Conflict, Converted, FieldManager, SameSchemaVersions, ScaleMapping, VersionConverter, manager_name,
    revert_times_if_unchanged, scale_to_parent, scale_to_subresource, validate_managed_fields,
};
pub use merge_patch::{create_merge_patch, create_three_way_json_merge_patch, merge_patch};
pub use strategic::{
    ThreeWay, check_preconditions, create_three_way_merge_patch, create_two_way_merge_patch, strategic_merge_patch,
};
pub use typed::merge_configuration;
