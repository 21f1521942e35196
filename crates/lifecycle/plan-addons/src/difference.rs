//! Compares objects, and tells who has written a field.

use coracle_api_meta::ObjectExt as _;
use coracle_json::{Map, Value};

/// Returns the smallest JSON merge patch that gives `current` the fields of `desired`, or `None` if it has them.
pub(crate) fn merge_patch(current: &Value, desired: &Value) -> Option<Value> {
    let Some(fields) = desired.as_object() else { return (!contains(current, desired)).then(|| desired.clone()) };

    let differences =
        fields.iter().filter_map(|(name, value)| Some((name.clone(), merge_patch(&current[name.as_str()], value)?)));
    let patch: Map = differences.collect();
    (!patch.is_empty()).then(|| patch.into())
}

pub(crate) fn without_nulls(object: &Value) -> Value {
    merge_patch(&Value::Null, object).unwrap_or_default()
}

/// Returns the managers of the field at `path`, which is in the form of `fieldsV1`.
pub(crate) fn managers<'a>(object: &'a Value, path: &[&str]) -> Vec<&'a str> {
    let entries = object["metadata"]["managedFields"].items().iter();
    entries.filter(|entry| entry["fieldsV1"].at(path).is_some()).map(|entry| entry.str_at(&["manager"])).collect()
}

/// The items of a list may have further fields, such as defaults.
fn contains(current: &Value, desired: &Value) -> bool {
    match desired {
        Value::Object(fields) => fields.iter().all(|(name, value)| contains(&current[name.as_str()], value)),
        Value::Array(desired) => {
            let current = current.items();
            current.len() == desired.len() && current.iter().zip(desired).all(|(has, wanted)| contains(has, wanted))
        }
        _ => current == desired,
    }
}
