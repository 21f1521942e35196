//! Semantic equality, like upstream's `Semantic.DeepEqual`: a missing field, `null` and an empty string, list or map
//! are equal. Quantities are compared by value only on request.

use std::collections::HashSet;
use std::sync::LazyLock;

use coracle_api_meta::{Quantity, Value};
use coracle_api_schema::{Type, builtin, drop_empty_lists, normalise};

/// Returns true for Go zero values, which `omitempty` drops from JSON.
#[must_use]
pub fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_zero),
    }
}

/// Compares two values, ignoring omitted fields. Empty strings, lists and maps equal a missing field, unless it is a
/// pointer or a map's entry. `0` and `false` never do.
#[must_use]
pub fn semantic_eq(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) if a.is_same_text(b) => true,
        (Value::Object(a), Value::Object(b)) => {
            a.iter().all(|(key, value)| field_eq(key, value, b.get(key).unwrap_or(&Value::Null)))
                && b.iter().all(|(key, value)| a.contains_key(key) || is_unset(key, value))
        }
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| semantic_eq(a, b)),
        (Value::Null, other) | (other, Value::Null) => is_empty(other),
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        (a, b) => a == b,
    }
}

/// Like [`semantic_eq`], for values of a built-in type such as `core.v1.PodSpec`, which tells all its pointers apart.
pub(crate) fn typed_eq(name: &str, a: &Value, b: &Value) -> bool {
    let stored_form = |value: &Value| {
        let ty = builtin().named(&format!("io.k8s.api.{name}"))?;
        let mut stored = normalise(value, builtin(), ty).ok()?;
        drop_empty_lists(&mut stored, builtin(), ty);
        Some(stored)
    };
    a == b || (semantic_eq(a, b) && stored_form(a) == stored_form(b))
}

/// Like [`semantic_eq`], for the values of the field `name`.
pub(crate) fn field_eq(name: &str, a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Null, other) | (other, Value::Null) => is_unset(name, other),
        _ => semantic_eq(a, b),
    }
}

/// Returns true if a field with this value is the same as none. Values carry no types, so the name decides: `""` and
/// `{}` count as unset if any built-in type has such a field that is no pointer.
fn is_unset(name: &str, value: &Value) -> bool {
    static PLAIN_FIELDS: LazyLock<HashSet<&str>> = LazyLock::new(|| {
        let structs = builtin().types.iter().filter_map(|ty| if let Type::Struct(ty) = ty { Some(ty) } else { None });
        structs.flat_map(|ty| &ty.fields).filter(|field| !field.pointer).map(|field| field.name.as_str()).collect()
    });
    is_empty(value) && (value.is_null() || value.is_array() || PLAIN_FIELDS.contains(name))
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

/// Like [`semantic_eq`], but compares by value where both sides parse as quantities.
#[must_use]
pub fn semantic_eq_quantities(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(left), Value::Object(right)) => {
            left.iter().all(|(key, value)| semantic_eq_quantities(value, right.get(key).unwrap_or(&Value::Null)))
                && right.iter().all(|(key, value)| left.contains_key(key) || is_empty(value))
        }
        _ => match (quantity(a), quantity(b)) {
            (Some(left), Some(right)) => left == right,
            _ => semantic_eq(a, b),
        },
    }
}

/// Parses a string or number as a quantity.
#[must_use]
pub fn quantity(value: &Value) -> Option<Quantity> {
    match value {
        Value::String(text) => Quantity::parse(text).ok(),
        Value::Number(number) => Quantity::parse(&number.to_string()).ok(),
        _ => None,
    }
}
