//! Reads the fields that several kinds have, and words them.

use coracle_api_meta::{LabelSelector, ObjectExt as _, Value};
use jiff::Timestamp;

const NAMES_SHOWN_MAX: usize = 6;

pub fn condition<'a>(object: &'a Value, kind: &str, status: &str) -> Option<&'a Value> {
    object["status"]["conditions"].items().iter().find(|it| it["type"] == kind && it["status"] == status)
}

pub fn message(condition: &Value) -> String {
    condition.str_at(&["message"]).to_owned()
}

/// Returns the `name` of a container, port, volume or reference.
pub fn name(part: &Value) -> &str {
    part.str_at(&["name"])
}

pub fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.items().iter().filter_map(Value::as_str)
}

pub fn keys(map: &Value) -> impl Iterator<Item = &str> {
    map.as_object().into_iter().flat_map(|map| map.keys()).map(String::as_str)
}

/// Returns a number or a string as it is written in YAML.
pub fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

pub fn controller(object: &Value) -> Option<&Value> {
    object["metadata"]["ownerReferences"].items().iter().find(|owner| owner["controller"] == true)
}

/// Returns the init containers and the containers of a pod's `spec`.
pub fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    spec["initContainers"].items().iter().chain(spec["containers"].items())
}

/// Returns the items of a container's `command` and `args`.
pub fn command_line(spec: &Value) -> impl Iterator<Item = &str> {
    texts(&spec["command"]).chain(texts(&spec["args"]))
}

pub fn declared_ports(pod: &Value) -> impl Iterator<Item = &Value> {
    containers(&pod["spec"]).flat_map(|container| container["ports"].items())
}

/// Resolves the number or name of a pod's port.
pub fn port_number(pod: &Value, port: &Value) -> Option<u16> {
    let named = || declared_ports(pod).find(|declared| declared["name"] == *port)?["containerPort"].as_u64();
    u16::try_from(port.as_u64().or_else(named)?).ok()
}

pub fn protocol(port: &Value) -> &str {
    port["protocol"].as_str().unwrap_or("TCP")
}

pub fn has_ended(pod: &Value) -> bool {
    matches!(pod.str_at(&["status", "phase"]), "Succeeded" | "Failed")
}

pub fn is_ready(object: &Value) -> bool {
    condition(object, "Ready", "True").is_some()
}

/// Compiles a `LabelSelector` field.
pub fn selector(field: &Value) -> LabelSelector {
    LabelSelector::from_value(field).unwrap_or_else(|_| LabelSelector::nothing())
}

/// Compiles a map of labels, such as a Service's selector. An empty one matches nothing.
pub fn label_map(field: &Value) -> LabelSelector {
    match keys(field).next() {
        Some(_) => LabelSelector::from_pairs(keys(field).map(|key| (key, field.str_at(&[key])))),
        None => LabelSelector::nothing(),
    }
}

/// Returns the arguments that name an object for kubectl.
pub fn arguments(object: &Value) -> String {
    let namespace = if object.namespace().is_empty() { String::new() } else { format!(" -n {}", object.namespace()) };
    format!("{}/{}{namespace}", object.kind().to_lowercase(), object.name())
}

/// Joins the first few of some names, or says `none`.
pub fn listed(names: impl IntoIterator<Item = impl ToString>) -> String {
    let mut names: Vec<String> = names.into_iter().take(NAMES_SHOWN_MAX + 1).map(|name| name.to_string()).collect();
    if let Some(last) = names.get_mut(NAMES_SHOWN_MAX) {
        "...".clone_into(last);
    }
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

/// Words a number of seconds: `40s`, `5m`, `3h`, `2d`.
pub fn span(seconds: i64) -> String {
    match seconds.max(0) {
        seconds @ 0..120 => format!("{seconds}s"),
        seconds @ 120..7200 => format!("{}m", seconds / 60),
        seconds @ 7200..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Returns whether `text` has one of the phrases, which are lower case and separated by `|`.
pub fn mentions_any(text: &str, phrases: &str) -> bool {
    let text = text.to_lowercase();
    phrases.split('|').any(|phrase| text.contains(phrase))
}

/// Returns the remedy of the first row that has a phrase of `text`.
pub fn remedy_for(text: &str, table: &[(&str, &'static str)]) -> Option<&'static str> {
    table.iter().find(|(phrases, _)| mentions_any(text, phrases)).map(|(_, remedy)| *remedy)
}
