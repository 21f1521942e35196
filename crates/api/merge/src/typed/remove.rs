//! Removes fields from objects.

use coracle_api_meta::{Map, Value};

use super::shape::{Atom, ListAtom, MapAtom, Shape, Types};
use crate::fields::FieldSet;

/// Returns the value without the fields in `set`. An object or list that becomes empty is `Null`, which is how an
/// applied `null` takes effect. Source: `removingWalker`.
pub(crate) fn remove_items(types: Types<'_>, shape: Shape, value: &Value, set: &FieldSet) -> Value {
    if set.is_empty() {
        return value.clone();
    }
    visit(types, shape, value, set)
}

/// Returns `Null` if nothing remains.
fn visit(types: Types<'_>, shape: Shape, value: &Value, set: &FieldSet) -> Value {
    match (types.atom(shape, Some(value)), value) {
        (Atom::Scalar(_), value) => value.clone(),
        (Atom::List(list), Value::Array(values)) if !list.is_atomic() => items(types, list, values, set),
        (Atom::Map(map), Value::Object(values)) if !map.atomic => fields(types, map, values, set),
        _ => Value::Null,
    }
}

fn items(types: Types<'_>, list: ListAtom<'_>, values: &[Value], set: &FieldSet) -> Value {
    let mut kept = Vec::with_capacity(values.len());
    for value in values {
        let Ok(element) = types.item_element(list, value) else {
            kept.push(value.clone());
            continue;
        };
        if set.has_member(&element) {
            continue;
        }
        match set.child(&element).filter(|set| !set.is_empty()) {
            Some(set) => kept.push(visit(types, list.item, value, set)),
            None => kept.push(value.clone()),
        }
    }
    if kept.is_empty() { Value::Null } else { Value::Array(kept) }
}

fn fields(types: Types<'_>, map: MapAtom<'_>, values: &Map, set: &FieldSet) -> Value {
    let mut kept = Map::with_capacity(values.len());
    for (key, value) in values {
        if set.has_field(key) {
            continue;
        }
        match set.child_field(key).filter(|set| !set.is_empty()) {
            Some(set) => {
                kept.insert(key.clone(), visit(types, map.lenient_child(key).1, value, set));
            }
            None => {
                kept.insert(key.clone(), value.clone());
            }
        }
    }
    if kept.is_empty() { Value::Null } else { Value::Object(kept) }
}
