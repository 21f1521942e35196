//! Decides in what form a deleted object is created again, so that it behaves like the original.
//!
//! [`prepare`] removes what tied the object to its first life, and keeps its field managers and the part of its status
//! that no controller can compute again. [`owners::link`] then points it at its owners' present UIDs. The crate
//! `coracle-recreate` sends the result.
//!
//! A collection is a resource as the store names it, such as `pods` or `apps/deployments`.

mod form;
pub mod owners;
pub mod service;

use coracle_api_types::catalogue::CATALOGUE;
use coracle_json::Value;

pub use self::form::{DELETION_FIELDS, content, has_ended, has_status, last_version, prepare};

/// Returns whether a CRD defines the collection.
#[must_use]
pub fn is_custom(collection: &str) -> bool {
    let Some((group, plural)) = collection.split_once('/') else { return false };
    !CATALOGUE.iter().any(|resource| resource.group == group && resource.plural == plural)
}

/// Removes fields, in a way that keeps the order of the others, from the object at a JSON pointer.
pub fn remove(value: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(object) = value.pointer_mut(pointer).and_then(Value::as_object_mut) {
        object.retain(|field, _| !fields.contains(&field.as_str()));
    }
}
