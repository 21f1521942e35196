//! Schema-aware operations on objects: field sets, comparison, merging and pruning.
//!
//! Source: structured-merge-diff v6 `typed`.

mod compare;
mod configuration;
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
pub use configuration::merge_configuration;
pub(crate) use created::created;
pub(crate) use fields_of::fields_of;
pub(crate) use merge::merge;
pub(crate) use named::with_named_fields;
pub(crate) use reconcile::reconcile;
pub(crate) use remove::remove_items;
pub(crate) use shape::{Shape, Types};
pub(crate) use validate::validate;
