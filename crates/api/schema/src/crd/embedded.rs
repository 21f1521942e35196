//! Embedded resources (`x-kubernetes-embedded-resource`): finding them and normalizing their metadata.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/objectmeta`.

use coracle_api_meta::{FieldError, FieldPath, Value};

use super::{
    node::{Additional, Node},
    validate::Location,
};
use crate::{
    builtin::builtin,
    decode::{DecodeError, Decoded, decode_part},
};

/// Embedded resources below longer map keys are ignored, because the key is repeated in the path of each one.
const KEY_BYTES_MAX: usize = 512;

/// The location of an embedded resource: its field path for errors, and its JSON pointer.
pub(super) type EmbeddedLocation = (FieldPath, String);

/// Returns whether the schema declares an embedded resource at any depth.
pub(super) fn has_embedded(node: &Node) -> bool {
    let additional = match &node.additional {
        Some(Additional::Schema(schema)) => Some(schema.as_ref()),
        _ => None,
    };
    node.embedded || node.properties.values().chain(node.items.as_deref()).chain(additional).any(has_embedded)
}

/// Returns the locations of all embedded resources, outermost first.
pub(super) fn locations(node: &Node, object: &Value) -> Vec<EmbeddedLocation> {
    let mut found = Vec::new();
    find(node, object, &Location::Root(""), &mut found);
    found
}

fn find(node: &Node, value: &Value, location: &Location<'_>, found: &mut Vec<EmbeddedLocation>) {
    match value {
        Value::Object(fields) => {
            if node.embedded {
                found.push((FieldPath::new(&location.to_string()), location.pointer()));
            }
            for (key, value) in fields.iter().filter(|(key, _)| key.len() <= KEY_BYTES_MAX) {
                let Some(inner) = node.field(key) else { continue };
                let is_property = node.properties.contains_key(key);
                let location =
                    if is_property { Location::Property(location, key) } else { Location::Key(location, key) };
                find(inner, value, &location, found);
            }
        }
        Value::Array(items) => {
            let Some(inner) = &node.items else { return };
            for (index, value) in items.iter().enumerate() {
                find(inner, value, &Location::Item(location, index), found);
            }
        }
        _ => {}
    }
}

/// Drops unknown metadata fields from the embedded resource at `path`, and returns strict errors for them.
pub(super) fn coerce(object: &mut Value, path: &FieldPath) -> Result<Vec<String>, DecodeError> {
    let invalid = |path: &FieldPath, value: &Value, detail: String| {
        DecodeError::Type(FieldError::invalid(path, value.clone(), detail).to_string())
    };
    for field in ["apiVersion", "kind"] {
        if let Some(value) = object.get(field).filter(|value| !value.is_string()) {
            return Err(invalid(&path.child(field), value, "must be a string".to_owned()));
        }
    }
    let Some(metadata) = object.get_mut("metadata") else { return Ok(Vec::new()) };
    let path = path.child("metadata");
    let decoded = read_metadata(metadata, &path).map_err(|error| invalid(&path, metadata, error.to_string()))?;
    *metadata = decoded.value;
    Ok(decoded.strict_errors)
}

/// Decodes metadata as `ObjectMeta`, normalizing it as Go does.
pub(super) fn read_metadata(metadata: &Value, path: &FieldPath) -> Result<Decoded, DecodeError> {
    const TYPE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
    let ty = builtin().named(TYPE).expect("built-in type");
    let mut decoded = decode_part(metadata, builtin(), ty, path.as_str())?;
    if decoded.value.is_null() {
        decoded.value = Value::Object(coracle_api_meta::Map::new());
    }
    Ok(decoded)
}
