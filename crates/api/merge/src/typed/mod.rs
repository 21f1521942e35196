//! Schema-aware operations on objects: field sets, comparison, merging and pruning.
//!
//! Source: structured-merge-diff v6 `typed`.

mod compare;
mod created;
mod fields_of;
mod items;
mod merge;
mod named;
mod reconcile;
mod remove;
mod shape;
mod validate;

pub(crate) use compare::{Delta, Form, compare};
pub(crate) use created::created;
pub(crate) use fields_of::fields_of;
pub(crate) use merge::merge;
pub(crate) use named::with_named_fields;
pub(crate) use reconcile::reconcile;
pub(crate) use remove::remove_items;
pub(crate) use shape::{Shape, Types};
pub(crate) use validate::validate;

/// Checks that an object or a partial apply configuration matches a type.
///
/// # Errors
/// Returns upstream's message: `.spec.replicas: expected numeric (int or float), got string`.
pub fn check_type(
    schemas: &coracle_api_schema::Schemas,
    ty: coracle_api_schema::TypeId,
    value: &coracle_api_meta::Value,
) -> Result<(), crate::TypeError> {
    validate(Types { schemas }, Shape::Typed(ty), value).map_err(crate::TypeError)
}
