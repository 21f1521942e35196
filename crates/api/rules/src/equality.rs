//! Semantic equality, like upstream's `Semantic.DeepEqual`: a missing field, `null` and an empty string, list or map
//! are equal. Quantities are compared by value only on request.

use std::collections::HashMap;
use std::sync::LazyLock;

use coracle_api_meta::{Quantity, Value};
use coracle_api_schema::{Field, Type, builtin, drop_empty_lists, normalise};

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
            let has_sibling = |name: &str| a.contains_key(name);
            a.iter().all(|(key, value)| field_eq(key, value, b.get(key).unwrap_or(&Value::Null), &has_sibling))
                && b.iter().all(|(key, value)| a.contains_key(key) || field_eq(key, &Value::Null, value, &has_sibling))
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

/// Like [`semantic_eq`], for the values of the field `name`. `has_sibling` tells which other fields their struct has.
pub(crate) fn field_eq(name: &str, a: &Value, b: &Value, has_sibling: &dyn Fn(&str) -> bool) -> bool {
    match (a, b) {
        (Value::Null, other) | (other, Value::Null) => {
            is_empty(other) && (other.is_null() || other.is_array() || is_plain_field(name, has_sibling))
        }
        _ => semantic_eq(a, b),
    }
}

/// Returns true if a field is neither a pointer nor a map's entry, so that `""` and `{}` are the same as no value.
///
/// Values carry no types, so the built-in struct that has the field and most of its siblings decides. In a tie, the
/// field counts as plain.
fn is_plain_field(name: &str, has_sibling: &dyn Fn(&str) -> bool) -> bool {
    /// For each name, the fields of the structs that have it, and whether it is plain there.
    type Owners = HashMap<&'static str, Vec<(&'static [Field], bool)>>;
    static OWNERS: LazyLock<Owners> = LazyLock::new(|| {
        let mut owners = Owners::new();
        for ty in &builtin().types {
            let Type::Struct(ty) = ty else { continue };
            for field in &ty.fields {
                owners.entry(field.name.as_str()).or_default().push((&ty.fields[..], !field.pointer));
            }
        }
        owners
    });

    let count_siblings = |fields: &[Field]| fields.iter().filter(|field| has_sibling(field.name.as_str())).count();
    let owners = OWNERS.get(name).into_iter().flatten();
    owners.map(|(fields, is_plain)| (count_siblings(fields), *is_plain)).max().is_some_and(|(_, is_plain)| is_plain)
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
