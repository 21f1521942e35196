//! Computes the field set of an object.

use std::collections::BTreeMap;

use coracle_api_meta::{Map, Value};

use super::shape::{Atom, ListAtom, MapAtom, Shape, Types};
use crate::fields::{FieldSet, PathElement, sorted_if_large};

/// Returns every leaf and every item of an associative list.
pub(crate) fn fields_of(types: Types<'_>, shape: Shape, value: &Value) -> FieldSet {
    visit(types, shape, value).1
}

/// Returns whether the node itself is a member, and its descendants.
fn visit(types: Types<'_>, shape: Shape, value: &Value) -> (bool, FieldSet) {
    match (types.atom(shape, Some(value)), value) {
        (Atom::Scalar(_), _) => (true, FieldSet::new()),
        (Atom::List(list), _) if list.is_atomic() => (true, FieldSet::new()),
        (Atom::List(list), Value::Array(values)) => (false, items(types, list, values)),
        (Atom::Map(map), _) if map.atomic => (true, FieldSet::new()),
        (Atom::Map(map), Value::Object(values)) => (false, fields(types, map, values)),
        _ => (false, FieldSet::new()),
    }
}

fn items(types: Types<'_>, list: ListAtom<'_>, values: &[Value]) -> FieldSet {
    let mut counts: BTreeMap<PathElement, (usize, &Value)> = BTreeMap::new();
    for value in values {
        if let Ok(element) = types.item_element(list, value) {
            counts.entry(element).and_modify(|(count, _)| *count += 1).or_insert((1, value));
        }
    }
    let mut set = FieldSet::new();
    for (element, (count, value)) in counts {
        // Items with duplicate keys are owned as a whole.
        if count == 1 {
            let below = visit(types, list.item, value).1;
            set.insert_member(element.clone());
            set.attach(element, below);
        } else {
            set.insert_member(element);
        }
    }
    set
}

fn fields(types: Types<'_>, map: MapAtom<'_>, values: &Map) -> FieldSet {
    let mut set = FieldSet::new();
    for (key, value) in sorted_if_large(values.iter()) {
        let (field, shape) = map.lenient_child(key);
        let (is_leaf, below) = visit(types, shape, value);
        let is_empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
        if is_leaf || is_empty || field.is_none() {
            set.insert_member(PathElement::field(key));
        }
        set.attach(PathElement::field(key), below);
    }
    set
}
