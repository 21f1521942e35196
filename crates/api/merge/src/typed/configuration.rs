//! Merges the apply configuration of a MutatingAdmissionPolicy into an object, as server-side apply does.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/policy/mutating/patch/smd.go`.

use coracle_api_meta::Value;
use coracle_api_schema::{Schemas, TypeId};

use super::merge::merge;
use super::shape::{Atom, Shape, Types};
use super::validate::{validate, validate_live};
use crate::TypeError;

/// Returns `live` with the fields of `configuration`, which also decides the order of lists. No manager owns them.
///
/// # Errors
/// With upstream's message, if either does not match the type, or if `configuration` has an atomic list, map or struct.
/// That would replace the whole value, and silently remove what it leaves out.
pub fn merge_configuration(
    schemas: &Schemas,
    ty: TypeId,
    live: &Value,
    configuration: &Value,
) -> Result<Value, TypeError> {
    let types = Types { schemas };
    let shape = Shape::Typed(ty);
    validate(types, shape, configuration)
        .map_err(|error| TypeError(format!("failed to convert patch object to typed object: {error}")))?;

    let mut atomics = Vec::new();
    find_atomics(types, shape, configuration, "", &mut atomics);
    if !atomics.is_empty() {
        let paths = atomics.join(", ");
        return Err(TypeError(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {paths}"
        )));
    }

    // The object has not been validated yet, and the merge would drop an item that lacks its key.
    validate_live(types, shape, live)
        .map_err(|error| TypeError(format!("failed to convert original object to typed object: {error}")))?;
    Ok(merge(types, shape, live, configuration))
}

/// Like upstream, this follows only declared fields and the items of lists.
fn find_atomics(types: Types<'_>, shape: Shape, value: &Value, path: &str, found: &mut Vec<String>) {
    match (types.atom(shape, Some(value)), value) {
        (Atom::Map(map), Value::Object(fields)) => {
            if map.atomic {
                found.push(path.to_owned());
            }
            for (name, value) in fields {
                if let (Some(_), Some(shape)) = map.child(name) {
                    find_atomics(types, shape, value, &format!("{path}.{name}"), found);
                }
            }
        }
        (Atom::List(list), Value::Array(items)) => {
            if list.is_atomic() {
                found.push(path.to_owned());
            }
            for (index, item) in items.iter().enumerate() {
                find_atomics(types, list.item, item, &format!("{path}[{index}]"), found);
            }
        }
        _ => {}
    }
}
