//! Field sets, which describe ownership and changes.
//!
//! Source: structured-merge-diff v6 `fieldpath`; the wire form is `FieldsV1` of `metav1.ManagedFieldsEntry`.

mod element;
mod filter;
mod lazy;
mod set;
mod wire;

pub use element::PathElement;
pub use filter::{FieldFilter, PathPattern};
pub(crate) use lazy::LazyFieldSet;
pub use set::FieldSet;
pub(crate) use set::sorted_if_large;
pub(crate) use wire::write_element;
