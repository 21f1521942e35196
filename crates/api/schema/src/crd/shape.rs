//! Pruning, null handling, defaulting and list uniqueness.

use std::collections::BTreeMap;

use coracle_api_meta::{FieldError, FieldPath, Map, Value};

use super::{
    node::{Additional, Node},
    validate,
};
use crate::Capped as _;

/// Size limit for the reported paths of unknown fields, after the first. A long map key is repeated in every path below
/// it.
const UNKNOWN_BYTES_MAX: usize = 4 << 20;
const META: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Prunes unknown fields from an object and appends their paths to `unknown`.
pub(super) fn prune_root(object: &mut Value, node: &Node, unknown: &mut Vec<String>) {
    Pruner { path: String::new(), unknown, bytes_left: UNKNOWN_BYTES_MAX }.prune(object, Some(node), true, false);
}

struct Pruner<'a> {
    path: String,
    unknown: &'a mut Vec<String>,
    /// Remaining size budget for reported paths.
    bytes_left: usize,
}

impl Pruner<'_> {
    /// `is_resource` exempts type and object metadata; `keep` preserves unknown fields.
    fn prune(&mut self, value: &mut Value, node: Option<&Node>, is_resource: bool, keep: bool) {
        let keep = keep || node.is_some_and(|node| node.preserve_unknown);
        match value {
            Value::Object(object) => {
                for key in self.fields(object, node, is_resource, keep) {
                    object.shift_remove(&key);
                    if !(self.path.is_empty() && META.contains(&key.as_str())) {
                        self.report(&key);
                    }
                }
            }
            Value::Array(items) => {
                let inner = node.and_then(|node| node.items.as_deref());
                for (index, item) in items.iter_mut().enumerate() {
                    self.with_segment(&format!("[{index}]"), |pruner| {
                        pruner.prune(item, inner, is_resource_root(inner), keep)
                    });
                }
            }
            _ => {}
        }
    }

    fn report(&mut self, key: &str) {
        let left = self.bytes_left.checked_sub(self.path.len() + key.len());
        if left.is_some() || self.unknown.is_empty() {
            let dot = if self.path.is_empty() { "" } else { "." };
            self.unknown.push(format!("{}{dot}{key}", self.path));
        }
        self.bytes_left = left.unwrap_or(self.bytes_left);
    }

    /// Prunes inside the known fields and returns the names of the unknown ones.
    fn fields(&mut self, object: &mut Map, node: Option<&Node>, is_resource: bool, keep: bool) -> Vec<String> {
        let mut dropped = Vec::new();
        for (key, value) in object {
            if is_resource && META.contains(&key.as_str()) {
                continue;
            }
            let property = node.and_then(|node| node.properties.get(key));
            let inner = match (property, node.and_then(|node| node.additional.as_ref())) {
                (Some(inner), _) => Some(inner),
                (None, Some(Additional::Schema(inner))) => Some(inner.as_ref()),
                // Objects under `additionalProperties: true` have no known fields.
                (None, Some(Additional::Allowed(_))) => None,
                (None, None) if keep => continue,
                (None, None) => {
                    dropped.push(key.clone());
                    continue;
                }
            };
            let segment = if self.path.is_empty() { key.clone() } else { format!(".{key}") };
            self.with_segment(&segment, |pruner| pruner.prune(value, inner, is_resource_root(inner), false));
        }
        dropped
    }

    fn with_segment(&mut self, segment: &str, visit: impl FnOnce(&mut Self)) {
        let length = self.path.len();
        self.path.push_str(segment);
        visit(self);
        self.path.truncate(length);
    }
}

fn is_resource_root(node: Option<&Node>) -> bool {
    node.is_some_and(|node| node.embedded)
}

/// Drops nulls that are neither allowed nor replaced by a default.
pub(super) fn drop_nulls(value: &mut Value, node: Option<&Node>) {
    match value {
        Value::Object(object) => {
            let is_dropped = |value: &Value, node: Option<&Node>| {
                value.is_null() && node.is_some_and(|node| !node.nullable && node.default.is_none())
            };
            object.retain(|key, value| !is_dropped(value, node.and_then(|node| node.field(key))));
            for (key, value) in object {
                drop_nulls(value, node.and_then(|node| node.field(key)));
            }
        }
        Value::Array(items) => {
            let inner = node.and_then(|node| node.items.as_deref());
            items.iter_mut().for_each(|item| drop_nulls(item, inner));
        }
        _ => {}
    }
}

/// Size limit for the defaults of one object, as JSON. It exceeds the object size limit, so a partly defaulted object
/// is never stored.
const DEFAULTS_BYTES_MAX: usize = 4 << 20;

/// Applies defaults, up to a size limit, because defaults inside lists multiply.
pub(super) fn default(value: &mut Value, node: &Node) {
    default_counted(value, node, &mut 0);
}

fn default_counted(value: &mut Value, node: &Node, bytes: &mut usize) {
    let copy = |default: &Value, bytes: &mut usize| {
        *bytes += default.to_string().len();
        default.clone()
    };
    let is_invalid_null = |value: &Value, node: &Node| value.is_null() && !node.nullable;
    match value {
        Value::Object(object) => {
            for (name, property) in &node.properties {
                let Some(default) = &property.default else { continue };
                if object.get(name).is_none_or(|value| is_invalid_null(value, property)) {
                    *bytes += name.len();
                    object.insert(name.clone(), copy(default, bytes));
                }
            }
            for (key, value) in object {
                let Some(inner) = node.field(key) else { continue };
                if is_invalid_null(value, inner) {
                    *value = inner.default.as_ref().map(|default| copy(default, bytes)).unwrap_or_default();
                }
                default_counted(value, inner, bytes);
                if *bytes > DEFAULTS_BYTES_MAX {
                    return;
                }
            }
        }
        Value::Array(items) => {
            let Some(inner) = &node.items else { return };
            for item in items {
                if is_invalid_null(item, inner) {
                    *item = inner.default.as_ref().map(|default| copy(default, bytes)).unwrap_or_default();
                }
                default_counted(item, inner, bytes);
                if *bytes > DEFAULTS_BYTES_MAX {
                    return;
                }
            }
        }
        _ => {}
    }
}

/// Validates the defaults of a schema against the schema.
pub(super) fn check_defaults(node: &Node, path: &FieldPath, errors: &mut Vec<FieldError>) {
    if let Some(default) = &node.default {
        let path = path.child("default");
        let mut pruned = default.clone();
        let mut pruner = Pruner { path: String::new(), unknown: &mut Vec::new(), bytes_left: UNKNOWN_BYTES_MAX };
        pruner.prune(&mut pruned, Some(node), node.embedded, false);
        if pruned != *default {
            errors.push_capped(FieldError::invalid(&path, default.clone(), "must not have unknown fields"));
        }
        errors.extend_capped(validate::value(node, default, None, &path));
    }
    if let Some(items) = &node.items {
        check_defaults(items, &path.child("items"), errors);
    }
    for (name, property) in &node.properties {
        check_defaults(property, &path.child("properties").key(name), errors);
    }
}

/// Returns errors for duplicate items in lists of type set and map.
pub(super) fn duplicates(node: &Node, object: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    find_duplicates(node, object, &FieldPath::default(), &mut errors);
    errors
}

fn find_duplicates(node: &Node, value: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    match value {
        Value::Object(object) => {
            for (key, value) in object {
                if let Some(property) = node.properties.get(key) {
                    find_duplicates(property, value, &path.child(key), errors);
                } else if let Some(Additional::Schema(inner)) = &node.additional {
                    find_duplicates(inner, value, &path.key(key), errors);
                }
            }
        }
        Value::Array(items) => {
            match node.list_type.as_str() {
                "set" => report_duplicates(items.iter().cloned(), path, errors),
                "map" => map_duplicates(node, items, path, errors),
                _ => {}
            }
            if let Some(inner) = &node.items {
                for (index, item) in items.iter().enumerate() {
                    find_duplicates(inner, item, &path.index(index), errors);
                }
            }
        }
        _ => {}
    }
}

fn map_duplicates(node: &Node, items: &[Value], path: &FieldPath, errors: &mut Vec<FieldError>) {
    let non_object = items.iter().position(|item| !(item.is_object() || item.is_null()));
    if let Some(index) = non_object {
        let detail = "must be an object for an array of list-type map";
        errors.push_capped(FieldError::invalid(&path.index(index), items[index].clone(), detail));
        return;
    }
    let keys = |item: &Value| {
        let present = node.list_map_keys.iter().filter_map(|key| Some((key.clone(), item.get(key)?.clone())));
        // Sorted, as Go prints maps.
        Value::Object(present.collect::<BTreeMap<_, _>>().into_iter().collect())
    };
    report_duplicates(items.iter().map(keys), path, errors);
}

/// Reports the second occurrence of each value.
fn report_duplicates(values: impl Iterator<Item = Value>, path: &FieldPath, errors: &mut Vec<FieldError>) {
    let mut seen: std::collections::HashMap<String, usize> = std::collections::HashMap::new();
    for (index, value) in values.enumerate() {
        let count = seen.entry(canonical(&value)).or_default();
        *count += 1;
        if *count == 2 {
            errors.push_capped(FieldError::duplicate(&path.index(index), value));
        }
    }
}

/// Serializes a value with sorted keys, so that equal values give equal text.
fn canonical(value: &Value) -> String {
    match value {
        Value::Object(object) => {
            let mut fields: Vec<_> =
                object.iter().map(|(key, value)| format!("{key:?}:{}", canonical(value))).collect();
            fields.sort();
            format!("{{{}}}", fields.join(","))
        }
        Value::Array(items) => format!("[{}]", items.iter().map(canonical).collect::<Vec<_>>().join(",")),
        other => other.to_string(),
    }
}
