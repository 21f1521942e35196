//! Sets of fields: who owns what, and what changed.
//!
//! Source: structured-merge-diff v6 `fieldpath`; the wire form is `FieldsV1` of `metav1.ManagedFieldsEntry`.

mod element;
mod filter;
mod owned;
mod set;
mod wire;

pub use element::PathElement;
pub use filter::{FieldFilter, PathPattern};
pub(crate) use owned::Owned;
pub use set::FieldSet;
pub(crate) use set::in_order;
pub(crate) use wire::write_element;
