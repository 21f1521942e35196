//! Decodes image documents as leniently as Go's `encoding/json`, which builders and registries rely on.
//!
//! Field names match in any case, `null` means absent, and invalid Unicode becomes U+FFFD.

use coracle_json::{Map, Value};
use serde::de::DeserializeOwned;

/// How the value of a field is normalized.
#[derive(Clone, Copy)]
enum Shape {
    /// A scalar, a struct, or an array of them.
    Plain,
    /// An array of strings. Docker also writes a single string.
    Strings,
    /// An object whose keys are data and whose values are strings.
    StringMap,
    /// An object whose keys are data and whose values are unused.
    KeySet,
}

/// The fields of indexes, manifests and configurations that this crate reads. Others are skipped.
const FIELDS: [(&str, Shape); 45] = [
    ("schemaVersion", Shape::Plain),
    ("mediaType", Shape::Plain),
    ("artifactType", Shape::Plain),
    ("manifests", Shape::Plain),
    ("fsLayers", Shape::Plain),
    ("layers", Shape::Plain),
    ("config", Shape::Plain),
    ("digest", Shape::Plain),
    ("size", Shape::Plain),
    ("data", Shape::Plain),
    ("urls", Shape::Strings),
    ("annotations", Shape::StringMap),
    ("platform", Shape::Plain),
    ("os", Shape::Plain),
    ("architecture", Shape::Plain),
    ("variant", Shape::Plain),
    ("rootfs", Shape::Plain),
    ("type", Shape::Plain),
    ("diff_ids", Shape::Plain),
    ("RepoTags", Shape::Strings),
    ("User", Shape::Plain),
    ("Env", Shape::Strings),
    ("Entrypoint", Shape::Strings),
    ("Cmd", Shape::Strings),
    ("WorkingDir", Shape::Plain),
    ("StopSignal", Shape::Plain),
    ("Labels", Shape::StringMap),
    ("Volumes", Shape::KeySet),
    ("ExposedPorts", Shape::KeySet),
    ("Shell", Shape::Strings),
    ("OnBuild", Shape::Strings),
    ("Test", Shape::Strings),
    ("Healthcheck", Shape::Plain),
    ("Interval", Shape::Plain),
    ("Timeout", Shape::Plain),
    ("StartPeriod", Shape::Plain),
    ("StartInterval", Shape::Plain),
    ("Retries", Shape::Plain),
    ("created", Shape::Plain),
    ("author", Shape::Plain),
    ("history", Shape::Plain),
    ("created_by", Shape::Plain),
    ("comment", Shape::Plain),
    ("empty_layer", Shape::Plain),
    ("coracle.cache.v1", Shape::Strings),
];

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> coracle_json::Result<T> {
    coracle_json::from_value(parse(bytes)?)
}

/// Parses a document into a tree with canonical field names and without nulls.
pub(crate) fn parse(bytes: &[u8]) -> coracle_json::Result<Value> {
    let text = replace_lone_surrogates(&String::from_utf8_lossy(bytes));
    Ok(normalize(&coracle_json::from_str(&text)?, Shape::Plain))
}

fn normalize(value: &Value, shape: Shape) -> Value {
    let string = |value: &Value| if value.is_null() { Value::from("") } else { value.clone() };
    match (shape, value.as_object(), value.as_array()) {
        (Shape::Plain, Some(object), _) => {
            let mut fields = Map::new();
            for (key, value) in object.iter().filter(|(_, value)| !value.is_null()) {
                if let Some((name, shape)) = FIELDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)) {
                    fields.insert((*name).to_owned(), normalize(value, *shape));
                }
            }
            Value::Object(fields)
        }
        (Shape::Plain, _, Some(items)) => Value::Array(items.iter().map(|item| normalize(item, shape)).collect()),
        (Shape::Strings, _, Some(items)) => Value::Array(items.iter().map(string).collect()),
        (Shape::Strings, ..) => Value::Array(vec![value.clone()]),
        (Shape::StringMap, Some(object), _) => {
            Value::Object(object.iter().map(|(key, value)| (key.clone(), string(value))).collect())
        }
        _ => value.clone(),
    }
}

/// Replaces `\uD800` to `\uDFFF` escapes that are not part of a surrogate pair.
fn replace_lone_surrogates(mut text: &str) -> String {
    let code_unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let mut result = String::with_capacity(text.len());
    while let Some(start) = text.find('\\') {
        let (before, escape) = text.split_at(start);
        result.push_str(before);
        let (replacement, length) = match (code_unit(escape), escape.get(6..).and_then(code_unit)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => (None, 12),
            (Some(0xd800..=0xdfff), _) => (Some("\\ufffd"), 6),
            _ => (None, if escape.starts_with("\\\\") { 2 } else { 1 }),
        };
        let (original, rest) = escape.split_at(length);
        result.push_str(replacement.unwrap_or(original));
        text = rest;
    }
    result + text
}
