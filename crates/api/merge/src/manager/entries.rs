//! Decoding and encoding of `managedFields` entries.

use std::collections::BTreeMap;

use coracle_api_meta::{Map, Value, go_quote};

use crate::fields::{FieldSet, LazyFieldSet};
use crate::{ManagedFieldsError, golang};

/// Identifies an entry. `api_version` is empty for Apply, so an applier has one entry whichever version it applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ManagerId {
    pub manager: String,
    pub operation: Operation,
    pub api_version: String,
    pub subresource: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Apply,
    Update,
}

impl Operation {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Apply => "Apply",
            Self::Update => "Update",
        }
    }
}

/// The fields that a manager owns.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub set: LazyFieldSet,
    pub api_version: String,
    pub time: Option<String>,
}

pub(crate) type Managed = BTreeMap<ManagerId, Entry>;

/// Validates the `managedFields` of a write request.
///
/// # Errors
/// Returns upstream's message.
pub fn validate_managed_fields(entries: &Value) -> Result<(), ManagedFieldsError> {
    decode(Some(entries)).map(drop)
}

/// Decodes and validates untrusted entries.
pub(crate) fn decode(entries: Option<&Value>) -> Result<Managed, ManagedFieldsError> {
    decode_with(entries, |fields| FieldSet::from_value(fields).map(LazyFieldSet::from).map_err(|error| error.0))
        .map_err(ManagedFieldsError)
}

/// Decodes entries written by [`encode`]. Their field sets are parsed lazily.
pub(crate) fn decode_stored(entries: Option<&Value>) -> Result<Managed, String> {
    decode_with(entries, |fields| Ok(LazyFieldSet::stored(fields)))
}

fn decode_with(entries: Option<&Value>, read: fn(&Value) -> Result<LazyFieldSet, String>) -> Result<Managed, String> {
    let mut managed = Managed::new();
    let entries = entries.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    for (index, entry) in entries.iter().enumerate() {
        let (id, entry) = decode_entry(index, entry, read)?;
        managed.insert(id, entry);
    }
    Ok(managed)
}

fn decode_entry(
    index: usize,
    entry: &Value,
    read: fn(&Value) -> Result<LazyFieldSet, String>,
) -> Result<(ManagerId, Entry), String> {
    let text = |field: &str| entry.get(field).and_then(Value::as_str).unwrap_or_default();
    let operation = match text("operation") {
        "Apply" => Operation::Apply,
        "Update" => Operation::Update,
        _ => return Err("operation must be `Apply` or `Update`".to_owned()),
    };
    let api_version = text("apiVersion").to_owned();
    if api_version.is_empty() {
        return Err("apiVersion must not be empty".to_owned());
    }
    match text("fieldsType") {
        "FieldsV1" => {}
        "" => return Err(format!("missing fieldsType in managed fields entry {index}")),
        other => {
            return Err(format!("invalid fieldsType {} in managed fields entry {index}", go_quote(other)));
        }
    }
    let id = ManagerId {
        manager: text("manager").to_owned(),
        operation,
        api_version: if operation == Operation::Apply { String::new() } else { api_version.clone() },
        subresource: text("subresource").to_owned(),
    };
    let set = entry.get("fieldsV1").map_or_else(|| Ok(FieldSet::new().into()), read).map_err(|error| {
        format!("error decoding versioned set from {}: error decoding set: {error}", golang::plain(entry))
    })?;
    Ok((id, Entry { set, api_version, time: time(text("time")) }))
}

/// Normalizes a timestamp to a form that sorts chronologically. Returns `None` if it is invalid.
fn time(text: &str) -> Option<String> {
    let is_canonical = text.len() == 20 && text.ends_with('Z') && text.is_ascii();
    if is_canonical {
        return Some(text.to_owned());
    }
    let time: jiff::Timestamp = text.parse().ok()?;
    Some(time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

/// Encodes the entries, or returns `None` if there are none.
pub(crate) fn encode(managed: &Managed) -> Option<Value> {
    if managed.is_empty() {
        return None;
    }
    let mut sorted: Vec<(&ManagerId, &Entry)> = managed.iter().collect();
    sorted.sort_by(|(left_id, left), (right_id, right)| {
        let order = left_id.operation.cmp(&right_id.operation).then(left.time.cmp(&right.time));
        let order = order.then_with(|| left_id.manager.cmp(&right_id.manager));
        order
            .then_with(|| left.api_version.cmp(&right.api_version))
            .then(left_id.subresource.cmp(&right_id.subresource))
    });
    Some(sorted.into_iter().map(|(id, entry)| encode_entry(id, entry)).collect())
}

/// Writes the fields in Go's order.
fn encode_entry(id: &ManagerId, entry: &Entry) -> Value {
    let mut map = Map::with_capacity(7);
    let mut put = |field: &str, value: Value| map.insert(field.to_owned(), value);
    if !id.manager.is_empty() {
        put("manager", Value::from(id.manager.as_str()));
    }
    put("operation", Value::from(id.operation.as_str()));
    put("apiVersion", Value::from(entry.api_version.as_str()));
    if let Some(time) = &entry.time {
        put("time", Value::from(time.as_str()));
    }
    put("fieldsType", Value::from("FieldsV1"));
    put("fieldsV1", entry.set.to_value());
    if !id.subresource.is_empty() {
        put("subresource", Value::from(id.subresource.as_str()));
    }
    Value::Object(map)
}

/// Returns whether a client is resetting `managedFields`, with an empty list or a single empty entry.
pub(crate) fn is_reset(entries: Option<&Value>) -> bool {
    match entries.and_then(Value::as_array).map(Vec::as_slice) {
        Some([]) => true,
        Some([Value::Object(entry)]) => entry.values().all(Value::is_null),
        _ => false,
    }
}

/// Restores the entry timestamps of `old` in `new` if nothing else changed, so that the write is a no-op. Returns
/// whether it did.
pub fn revert_times_if_unchanged(old: &Value, new: &mut Value) -> bool {
    let (Some(before), Some(after)) = (managed_of(old), managed_of(new)) else { return false };
    if before.len() != after.len()
        || !before.iter().zip(after).all(|(before, after)| equal_ignoring_time(before, after))
        || before == after
        || !equal_ignoring_managed_fields(old, new)
    {
        return false;
    }
    let before = before.clone();
    if let Some(slot) = new.get_mut("metadata").and_then(|metadata| metadata.get_mut("managedFields")) {
        *slot = Value::Array(before);
    }
    true
}

fn managed_of(object: &Value) -> Option<&Vec<Value>> {
    object.get("metadata")?.get("managedFields")?.as_array()
}

fn equal_ignoring_time(before: &Value, after: &Value) -> bool {
    let (Some(before), Some(after)) = (before.as_object(), after.as_object()) else { return before == after };
    let timed = |entry: &Map| usize::from(entry.contains_key("time"));
    before.len() - timed(before) == after.len() - timed(after)
        && before.iter().filter(|(key, _)| *key != "time").all(|(key, value)| after.get(key) == Some(value))
}

fn equal_ignoring_managed_fields(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return false };
    old.len() == new.len()
        && old.iter().all(|(key, value)| match (value, new.get(key)) {
            (Value::Object(before), Some(Value::Object(after))) if key == "metadata" => {
                before.len() == after.len()
                    && before.iter().all(|(key, value)| key == "managedFields" || after.get(key) == Some(value))
            }
            (value, other) => other == Some(value),
        })
}
