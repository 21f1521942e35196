//! Writes the field set of a new object directly in wire form, in one pass. The result equals what [`super::compare()`]
//! finds between an empty object and the new one.

use std::collections::BTreeMap;

use coracle_api_meta::{Map, Value};

use super::compare::{EMPTY_VALUES, Form, go_field_value};
use super::shape::{Atom, ListAtom, MapAtom, Shape, Types};
use crate::fields::{FieldSet, PathElement, write_element};
use crate::values;

/// Returns the fields of `new`, or `None` if there are none. Fields in `excluded` are omitted with their descendants;
/// fields in `unowned` are omitted, but their descendants are not.
pub(crate) fn created(
    types: Types<'_>,
    shape: Shape,
    new: &Value,
    excluded: &FieldSet,
    unowned: &FieldSet,
) -> Option<String> {
    let mut writer = Writer { types, out: Vec::with_capacity(1024) };
    let exclusions = Exclusions { excluded: Some(excluded), unowned: Some(unowned) };
    writer.out.push(b'{');
    writer.below(shape, Some(&EMPTY_VALUES.0), new, exclusions);
    writer.out.push(b'}');
    (writer.out.len() > 2).then(|| String::from_utf8(writer.out).expect("field names are UTF-8"))
}

struct Writer<'s> {
    types: Types<'s>,
    out: Vec<u8>,
}

/// The fields to omit at the current node.
#[derive(Clone, Copy)]
struct Exclusions<'f> {
    excluded: Option<&'f FieldSet>,
    unowned: Option<&'f FieldSet>,
}

impl<'f> Exclusions<'f> {
    fn child(self, name: &str) -> Self {
        let child = |set: Option<&'f FieldSet>| set.and_then(|set| set.child_field(name));
        Self { excluded: child(self.excluded), unowned: child(self.unowned) }
    }
}

const NO_EXCLUSIONS: Exclusions<'_> = Exclusions { excluded: None, unowned: None };

impl Writer<'_> {
    /// Writes `"f:name":{...}`, or nothing if neither the field nor any descendant is owned. `before` is the field's
    /// value in Go's zero value.
    fn field(&mut self, name: &str, shape: Shape, before: Option<&Value>, value: &Value, exclusions: Exclusions<'_>) {
        if exclusions.excluded.is_some_and(|set| set.has_field(name)) {
            return;
        }
        let start = self.begin();
        if coracle_json::plain_len(name.as_bytes()) == name.len() {
            self.out.extend_from_slice(b"\"f:");
            self.out.extend_from_slice(name.as_bytes());
            self.out.extend_from_slice(b"\":{");
        } else {
            write_element(&PathElement::field(name), &mut self.out);
            self.out.extend_from_slice(b":{");
        }
        let is_owned =
            self.is_new(shape, before, value) && !exclusions.unowned.is_some_and(|unowned| unowned.has_field(name));
        self.end(start, is_owned, |writer| writer.below(shape, before, value, exclusions.child(name)));
    }

    fn begin(&mut self) -> usize {
        let start = self.out.len();
        if !self.out.ends_with(b"{") {
            self.out.push(b',');
        }
        start
    }

    /// Writes the contents of the braces, with `.` for the node itself, and rolls back to `start` if nothing is owned.
    fn end(&mut self, start: usize, is_owned: bool, below: impl FnOnce(&mut Self)) {
        let inside = self.out.len();
        if is_owned {
            self.out.extend_from_slice(b"\".\":{}");
        }
        let children_start = self.out.len();
        below(self);
        if self.out.len() > children_start {
            self.out.push(b'}');
        } else if is_owned {
            self.out.truncate(inside);
            self.out.push(b'}');
        } else {
            self.out.truncate(start);
        }
    }

    /// Returns whether the node itself is owned: it was absent, or it is a leaf with another value.
    fn is_new(&self, shape: Shape, before: Option<&Value>, value: &Value) -> bool {
        let Some(before) = before else { return true };
        let has_parts = match self.types.atom(shape, Some(value)) {
            Atom::List(list) if !list.is_atomic() => value.as_array().is_some_and(|items| !items.is_empty()),
            Atom::Map(map) if !map.atomic => value.as_object().is_some_and(|fields| !fields.is_empty()),
            _ => false,
        };
        !has_parts && !values::equal(before, value)
    }

    fn below(&mut self, shape: Shape, before: Option<&Value>, value: &Value, exclusions: Exclusions<'_>) {
        match (self.types.atom(shape, Some(value)), value) {
            (Atom::List(list), Value::Array(items)) if !list.is_atomic() => self.items(list, items),
            (Atom::Map(map), Value::Object(fields)) if !map.atomic => self.fields(map, before, fields, exclusions),
            _ => {}
        }
    }

    fn fields(&mut self, map: MapAtom<'_>, before: Option<&Value>, fields: &Map, exclusions: Exclusions<'_>) {
        let mut sorted: Vec<(&String, &Value)> = fields.iter().collect();
        sorted.sort_unstable_by_key(|(name, _)| *name);
        for (name, value) in sorted {
            let (field, shape) = map.lenient_child(name);
            match field.filter(|_| map.ty.is_some_and(|ty| !ty.name.is_empty())) {
                Some(field) => {
                    let before =
                        go_field_value(self.types, field, None, Form::Stored, before.is_some_and(Value::is_object));
                    if let Some(value) = go_field_value(self.types, field, Some(value), Form::Stored, true) {
                        self.field(name, shape, before, value, exclusions);
                    }
                }
                None => self.field(name, shape, None, value, exclusions),
            }
        }
    }

    fn items(&mut self, list: ListAtom<'_>, items: &[Value]) {
        let mut by_element: BTreeMap<PathElement, Vec<&Value>> = BTreeMap::new();
        for item in items {
            if let Ok(element) = self.types.item_element(list, item) {
                by_element.entry(element).or_default().push(item);
            }
        }
        for (element, items) in by_element {
            let start = self.begin();
            write_element(&element, &mut self.out);
            self.out.extend_from_slice(b":{");
            self.end(start, true, |writer| {
                // Items with duplicate keys are owned as a whole.
                if let [item] = items[..] {
                    writer.below(list.item, None, item, NO_EXCLUSIONS);
                }
            });
        }
    }
}
