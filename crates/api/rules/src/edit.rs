//! Helpers that modify object trees, mostly to set defaults.

use coracle_api_meta::{Map, Value};

/// Returns the object in `field`, if there is one.
pub fn object_mut<'v>(value: &'v mut Value, field: &str) -> Option<&'v mut Value> {
    value.get_mut(field).filter(|value| value.is_object())
}

/// Returns the object in `field`, inserting an empty one if it is missing. Returns `None` if `value` or the field is
/// not an object.
pub fn ensure_object<'v>(value: &'v mut Value, field: &str) -> Option<&'v mut Value> {
    let fields = value.as_object_mut()?;
    if !fields.contains_key(field) {
        fields.insert(field.to_owned(), Value::Null);
    }
    let entry = fields.get_mut(field)?;
    if entry.is_null() {
        *entry = Value::Object(Map::new());
    }
    entry.is_object().then_some(entry)
}

/// Iterates over the elements of a list field.
pub fn items_mut<'v>(value: &'v mut Value, field: &str) -> impl Iterator<Item = &'v mut Value> {
    value.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

#[must_use]
pub fn is_missing(value: &Value, field: &str) -> bool {
    value.get(field).is_none_or(Value::is_null)
}

/// Returns true if the field is missing or an empty string, as an unset non-pointer field is in Go.
#[must_use]
pub fn is_blank(value: &Value, field: &str) -> bool {
    value.get(field).is_none_or(|value| value.is_null() || value.as_str() == Some(""))
}

/// Sets a field.
pub fn set_field(value: &mut Value, field: &str, to: impl Into<Value>) {
    let Some(fields) = value.as_object_mut() else { return };
    match fields.get_mut(field) {
        Some(slot) => *slot = to.into(),
        None => drop(fields.insert(field.to_owned(), to.into())),
    }
}

/// Sets a field if it is missing.
pub fn set_default(value: &mut Value, field: &str, to: impl Into<Value>) {
    if value.is_object() && is_missing(value, field) {
        set_field(value, field, to);
    }
}

/// Sets a field if it is missing or empty.
pub fn default_if_empty(value: &mut Value, field: &str, to: &str) {
    if value.is_object() && is_blank(value, field) {
        set_field(value, field, to);
    }
}

/// Sets a field if it is missing or 0.
pub fn default_if_zero(value: &mut Value, field: &str, to: i64) {
    let zero = value.get(field).is_none_or(|value| value.is_null() || value.as_i64() == Some(0));
    if value.is_object() && zero {
        set_field(value, field, to);
    }
}

/// Sets a missing field to `{}`, for structs that upstream always serializes.
pub fn default_struct(value: &mut Value, field: &str) {
    set_default(value, field, Value::Object(Map::new()));
}

pub fn remove_field(value: &mut Value, field: &str) {
    if let Some(fields) = value.as_object_mut() {
        fields.shift_remove(field);
    }
}

/// Copies a field from `from`, or removes it if `from` does not have it.
pub fn copy_field(value: &mut Value, from: &Value, field: &str) {
    match from.get(field) {
        Some(source) if value.get(field) == Some(source) => {}
        Some(source) => set_field(value, field, source.clone()),
        None => remove_field(value, field),
    }
}

/// Like [`copy`], for a field of `metadata`.
pub fn copy_meta_field(value: &mut Value, from: &Value, field: &str) {
    let Some(meta) = ensure_object(value, "metadata") else { return };
    match from.get("metadata") {
        Some(from) => copy_field(meta, from, field),
        None => remove_field(meta, field),
    }
}
