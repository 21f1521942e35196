//! Basic API types shared by all crates: identifiers, metadata, selectors, quantities, names and Status errors.
//!
//! Objects are stored and served as dynamic JSON trees ([`Value`]); this crate covers what they all have in common. It
//! does no HTTP or IO and never reads the clock.

pub mod calendar;
pub mod cron;
pub mod duration;
pub mod field;
pub mod fnv;
mod golang;
pub mod ids;
pub mod names;
pub mod object;
pub mod quantity;
pub mod regexp;
pub mod selector;
pub mod status;
pub mod text;
pub mod user;
pub mod version;
pub mod yaml;

pub use field::{FieldError, FieldErrorKind, FieldPath};
pub use golang::{go_escape, go_is_print, go_json, go_quote};
pub use ids::{GroupVersion, Gvk, Gvr, ObjectKey};
pub use object::ObjectExt;
pub use quantity::Quantity;
pub use selector::{FieldSelector, LabelSelector};
pub use status::{Cause, Status, StatusDetails, reason};
pub use user::UserInfo;
pub use version::{Gate, KubeVersion};

/// An API object or any part of one. Preserves key order.
pub type Value = coracle_json::Value;
/// The fields of an object. `remove` changes their order; prefer `shift_remove`.
pub type Map = coracle_json::Map<String, Value>;
