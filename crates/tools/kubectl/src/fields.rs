//! Reads and builds the fields of objects, and parses the values of flags.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use coracle_api_meta::selector::Requirement;
use coracle_api_meta::{LabelSelector, ObjectExt as _, Quantity, Value};
use coracle_json::json;

/// What a negative timeout means. Source: `kubectl wait --timeout`.
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

pub fn items_mut<'a>(object: &'a mut Value, field: &str) -> &'a mut [Value] {
    object.get_mut(field).and_then(Value::as_array_mut).map(Vec::as_mut_slice).unwrap_or_default()
}

pub fn strings(list: &Value) -> Vec<&str> {
    list.items().iter().filter_map(Value::as_str).collect()
}

/// Source: `omitempty` of Go.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => value.is_null() || *value == "" || *value == false,
    }
}

/// Sets a field unless its value is empty.
pub fn set_some(object: &mut Value, field: &str, value: Value) {
    if !is_empty(&value) {
        object[field] = value;
    }
}

/// Sets a field, or removes it if the value is empty.
pub fn set_or_remove(object: &mut Value, field: &str, value: Value) {
    remove(object, field);
    set_some(object, field, value);
}

pub fn remove(object: &mut Value, field: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.shift_remove(field);
    }
}

pub fn without_empty(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !is_empty(value));
    }
    object
}

/// Sets each of `fields` in `object`, and removes those that are null.
pub fn merge(object: &mut Value, fields: &Value) {
    for (field, value) in fields.as_object().into_iter().flatten() {
        if value.is_null() { remove(object, field) } else { object[field] = value.clone() }
    }
}

/// Returns a built-in object as Go's types would write it. Fails if a field has the wrong type.
pub fn typed(object: &Value) -> Result<Value> {
    let schemas = coracle_api_schema::builtin();
    let kind = object.gvk().and_then(|gvk| schemas.kind(&gvk));
    let kind = kind
        .with_context(|| format!("no kind {:?} is registered for version {:?}", object.kind(), object.api_version()))?;
    Ok(coracle_api_schema::decode::normalise(object, schemas, kind)?)
}

pub fn named(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}})
}

/// Splits arguments into those that name objects and the changes after them: `key=value` and `key-`.
pub fn split_changes(arguments: &[String]) -> (&[String], &[String]) {
    let first_change = arguments.iter().position(|argument| argument.contains('=') || argument.ends_with('-'));
    arguments.split_at(first_change.unwrap_or(arguments.len()))
}

/// Parses `key=value` pairs into an object.
pub fn pairs(flag: &str, pairs: &[String]) -> Result<Value> {
    let mut object = json!({});
    for pair in pairs.iter().filter(|pair| !pair.is_empty()) {
        let split = pair.split_once('=').filter(|(key, _)| !key.is_empty());
        let (key, value) = split.with_context(|| format!("{flag}: expected key=value, not {pair:?}"))?;
        object[key] = value.into();
    }
    Ok(object)
}

/// Parses `cpu=1` and the like into an object of canonical quantities.
pub fn quantities(flag: &str, list: &[String]) -> Result<Value> {
    let mut object = pairs(flag, list)?;
    for value in object.as_object_mut().into_iter().flat_map(|fields| fields.values_mut()) {
        *value = Quantity::parse(value.as_str().unwrap_or_default())?.to_string().into();
    }
    Ok(object)
}

/// Parses `NAME=VALUE` pairs into a container's `env`.
pub fn variables(pairs: &[String]) -> Result<Vec<Value>> {
    let variable = |pair: &String| match pair.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok(without_empty(json!({"name": name, "value": value}))),
        _ => Err(anyhow!("invalid env: {pair}")),
    };
    pairs.iter().map(variable).collect()
}

pub fn int_or_string(text: &str) -> Value {
    text.parse::<i32>().map_or_else(|_| text.into(), Value::from)
}

/// Converts a selector from its query syntax to that of objects.
pub fn label_selector(text: &str) -> Result<Value> {
    let mut labels = json!({});
    let mut expressions = Vec::new();
    for requirement in LabelSelector::parse(text)?.requirements {
        match requirement {
            Requirement::Equals(key, value) => labels[&key] = value.into(),
            Requirement::In(key, values) => expressions.push(json!({"key": key, "operator": "In", "values": values})),
            Requirement::NotIn(key, values) => {
                expressions.push(json!({"key": key, "operator": "NotIn", "values": values}))
            }
            Requirement::Exists(key) => expressions.push(json!({"key": key, "operator": "Exists"})),
            Requirement::NotExists(key) => expressions.push(json!({"key": key, "operator": "DoesNotExist"})),
            _ => bail!("{text:?} has an operator that is not a valid label selector operator"),
        }
    }
    Ok(without_empty(json!({"matchLabels": labels, "matchExpressions": expressions})))
}

/// Parses a timeout in Go's syntax.
pub fn duration(text: &str) -> Result<Duration> {
    let nanos = coracle_api_meta::duration::parse_nanos(text).ok().context("expected a duration such as 30s or 5m")?;
    Ok(u64::try_from(nanos).map_or(WEEK, Duration::from_nanos))
}

/// Parses `90`, `90s` or `1h30m`.
pub fn seconds_or_duration(text: &str) -> Result<Duration> {
    let parsed = text.parse().map(Duration::from_secs).ok().or_else(|| coracle_api_meta::duration::parse_setting(text));
    parsed.context("Invalid timeout value: expected a number of seconds, or a duration such as 5m")
}

/// Returns the time limit of a flag for which 0 means none.
pub fn unless_zero(timeout: Duration) -> Duration {
    if timeout.is_zero() { WEEK } else { timeout }
}
