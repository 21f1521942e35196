//! Estimates the memory of objects, and charges it to the budget.

use coracle_api_meta::Value;
use coracle_api_types::Object;

/// What a value and its key take apart from their text.
const VALUE_BYTES: usize = 64;

/// Estimates the bytes that a tree takes in memory.
#[must_use]
pub fn bytes_of(value: &Value) -> usize {
    let inner = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(bytes_of).sum(),
        Value::Object(fields) => fields.iter().map(|(key, field)| key.len() + bytes_of(field)).sum(),
        _ => 0,
    };
    VALUE_BYTES + inner
}

/// Converts an object for a plan, whose budget pays for it.
pub(crate) fn charged<K: Object>(object: &K) -> Value {
    let value = object.to_value();
    coracle_budget::produce(bytes_of(&value));
    value
}
