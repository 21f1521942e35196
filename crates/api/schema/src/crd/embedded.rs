//! Objects inside custom ones (`x-kubernetes-embedded-resource`): where they are, and their metadata as Go leaves it.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/objectmeta`.

use coracle_api_meta::{FieldError, FieldPath, Value};

use super::{
    node::{Additional, Node},
    validate::Place as At,
};
use crate::{
    builtin::builtin,
    decode::{DecodeError, Decoded, decode_part},
};

/// Longest key of a map below which objects are looked for: it stands in the places of all of them.
const KEY_BYTES_MAX: usize = 512;

/// The place of one: its path in errors, and a JSON pointer to it.
pub(super) type Place = (FieldPath, String);

/// True when objects of the schema may hold others.
pub(super) fn may_hold(node: &Node) -> bool {
    let additional = match &node.additional {
        Some(Additional::Schema(schema)) => Some(schema.as_ref()),
        _ => None,
    };
    node.embedded || node.properties.values().chain(node.items.as_deref()).chain(additional).any(may_hold)
}

/// The outer ones first.
pub(super) fn places(node: &Node, object: &Value) -> Vec<Place> {
    let mut found = Vec::new();
    find(node, object, &At::Root(""), &mut found);
    found
}

fn find(node: &Node, value: &Value, place: &At<'_>, found: &mut Vec<Place>) {
    match value {
        Value::Object(fields) => {
            if node.embedded {
                found.push((FieldPath::new(&place.to_string()), place.pointer()));
            }
            for (key, value) in fields.iter().filter(|(key, _)| key.len() <= KEY_BYTES_MAX) {
                let Some(inner) = node.field(key) else { continue };
                let is_property = node.properties.contains_key(key);
                let place = if is_property { At::Property(place, key) } else { At::Key(place, key) };
                find(inner, value, &place, found);
            }
        }
        Value::Array(items) => {
            let Some(inner) = &node.items else { return };
            for (index, value) in items.iter().enumerate() {
                find(inner, value, &At::Item(place, index), found);
            }
        }
        _ => {}
    }
}

/// Drops the unknown fields of the metadata of an object at `path`, and names them.
pub(super) fn coerce(object: &mut Value, path: &FieldPath) -> Result<Vec<String>, DecodeError> {
    let wrong = |path: &FieldPath, value: &Value, why: String| {
        DecodeError::Type(FieldError::invalid(path, value.clone(), why).to_string())
    };
    for field in ["apiVersion", "kind"] {
        if let Some(value) = object.get(field).filter(|value| !value.is_string()) {
            return Err(wrong(&path.child(field), value, "must be a string".to_owned()));
        }
    }
    let Some(metadata) = object.get_mut("metadata") else { return Ok(Vec::new()) };
    let path = path.child("metadata");
    let decoded = read_metadata(metadata, &path).map_err(|error| wrong(&path, metadata, error.to_string()))?;
    *metadata = decoded.value;
    Ok(decoded.strict)
}

/// Metadata in the form that Go leaves.
pub(super) fn read_metadata(metadata: &Value, path: &FieldPath) -> Result<Decoded, DecodeError> {
    const TYPE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
    let ty = builtin().named(TYPE).expect("a type that is built in");
    let mut decoded = decode_part(metadata, builtin(), ty, path.as_str())?;
    if decoded.value.is_null() {
        decoded.value = Value::Object(coracle_api_meta::Map::new());
    }
    Ok(decoded)
}
