//! Semantic equality, like upstream's `Semantic.DeepEqual`: a missing field, `null` and an empty string, list or map
//! are equal. Quantities are compared by value only on request.

use coracle_api_meta::{Quantity, Value};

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

/// Compares two values, ignoring omitted fields. Empty strings, lists and maps equal a missing field; `0` and `false`
/// do not, because the field may be a pointer.
#[must_use]
pub fn semantic_eq(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) if a.is_same_text(b) => true,
        (Value::Object(a), Value::Object(b)) => {
            a.iter().all(|(key, value)| semantic_eq(value, b.get(key).unwrap_or(&Value::Null)))
                && b.iter().all(|(key, value)| a.contains_key(key) || is_empty(value))
        }
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| semantic_eq(a, b)),
        (Value::Null, other) | (other, Value::Null) => is_empty(other),
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        (a, b) => a == b,
    }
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
