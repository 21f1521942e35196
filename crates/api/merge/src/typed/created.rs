//! What a new object owns, in the wire form of a field set, written in one walk. It is what [`super::compare()`] finds
//! between the object and nothing.

use std::collections::BTreeMap;

use coracle_api_meta::{Map, Value};

use super::compare::{Form, NOTHING, as_go};
use super::shape::{Atom, ListAtom, MapAtom, Shape, Types};
use crate::fields::{FieldSet, PathElement, write_element};
use crate::values;

/// `unowned` are fields that nobody owns, whatever is below them; `without` goes with all that is below. `None`: the object
/// owns nothing.
pub(crate) fn created(
    types: Types<'_>,
    shape: Shape,
    new: &Value,
    without: &FieldSet,
    unowned: &FieldSet,
) -> Option<String> {
    let mut writer = Writer { types, out: Vec::with_capacity(1024) };
    let hidden = Hidden { without: Some(without), unowned: Some(unowned) };
    writer.out.push(b'{');
    writer.below(shape, Some(&NOTHING.0), new, hidden);
    writer.out.push(b'}');
    (writer.out.len() > 2).then(|| String::from_utf8(writer.out).expect("names are text"))
}

struct Writer<'s> {
    types: Types<'s>,
    out: Vec<u8>,
}

/// What is not told of the fields at a place.
#[derive(Clone, Copy)]
struct Hidden<'f> {
    without: Option<&'f FieldSet>,
    unowned: Option<&'f FieldSet>,
}

impl<'f> Hidden<'f> {
    fn child(self, name: &str) -> Self {
        let child = |set: Option<&'f FieldSet>| set.and_then(|set| set.child_field(name));
        Self { without: child(self.without), unowned: child(self.unowned) }
    }
}

const ALL_SHOWN: Hidden<'_> = Hidden { without: None, unowned: None };

impl Writer<'_> {
    /// Writes `"f:name":{...}`, or nothing when neither the field nor anything below it is owned. `before` is what Go's
    /// zero value has at this place.
    fn field(&mut self, name: &str, shape: Shape, before: Option<&Value>, value: &Value, hidden: Hidden<'_>) {
        if hidden.without.is_some_and(|set| set.has_field(name)) {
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
            self.is_new(shape, before, value) && !hidden.unowned.is_some_and(|unowned| unowned.has_field(name));
        self.end(start, is_owned, |writer| writer.below(shape, before, value, hidden.child(name)));
    }

    fn begin(&mut self) -> usize {
        let start = self.out.len();
        if !self.out.ends_with(b"{") {
            self.out.push(b',');
        }
        start
    }

    /// Writes what is in the braces, with a dot for the place itself, and takes all back when that is nothing.
    fn end(&mut self, start: usize, is_owned: bool, below: impl FnOnce(&mut Self)) {
        let inside = self.out.len();
        if is_owned {
            self.out.extend_from_slice(b"\".\":{}");
        }
        let own = self.out.len();
        below(self);
        if self.out.len() > own {
            self.out.push(b'}');
        } else if is_owned {
            self.out.truncate(inside);
            self.out.push(b'}');
        } else {
            self.out.truncate(start);
        }
    }

    /// Whether the place itself is owned: it was not there, or its one value is another.
    fn is_new(&self, shape: Shape, before: Option<&Value>, value: &Value) -> bool {
        let Some(before) = before else { return true };
        let has_parts = match self.types.atom(shape, Some(value)) {
            Atom::List(list) if !list.is_atomic() => value.as_array().is_some_and(|items| !items.is_empty()),
            Atom::Map(map) if !map.atomic => value.as_object().is_some_and(|fields| !fields.is_empty()),
            _ => false,
        };
        !has_parts && !values::equal(before, value)
    }

    fn below(&mut self, shape: Shape, before: Option<&Value>, value: &Value, hidden: Hidden<'_>) {
        match (self.types.atom(shape, Some(value)), value) {
            (Atom::List(list), Value::Array(items)) if !list.is_atomic() => self.items(list, items),
            (Atom::Map(map), Value::Object(fields)) if !map.atomic => self.fields(map, before, fields, hidden),
            _ => {}
        }
    }

    fn fields(&mut self, map: MapAtom<'_>, before: Option<&Value>, fields: &Map, hidden: Hidden<'_>) {
        let mut sorted: Vec<(&String, &Value)> = fields.iter().collect();
        sorted.sort_unstable_by_key(|(name, _)| *name);
        for (name, value) in sorted {
            let (field, shape) = map.lenient_child(name);
            match field.filter(|_| map.ty.is_some_and(|ty| !ty.name.is_empty())) {
                Some(field) => {
                    let before = as_go(self.types, field, None, Form::Stored, before.is_some_and(Value::is_object));
                    if let Some(value) = as_go(self.types, field, Some(value), Form::Stored, true) {
                        self.field(name, shape, before, value, hidden);
                    }
                }
                None => self.field(name, shape, None, value, hidden),
            }
        }
    }

    fn items(&mut self, list: ListAtom<'_>, items: &[Value]) {
        let mut places: BTreeMap<PathElement, Vec<&Value>> = BTreeMap::new();
        for item in items {
            if let Ok(element) = self.types.item_element(list, item) {
                places.entry(element).or_default().push(item);
            }
        }
        for (element, items) in places {
            let start = self.begin();
            write_element(&element, &mut self.out);
            self.out.extend_from_slice(b":{");
            self.end(start, true, |writer| {
                // What is there twice is owned as a whole.
                if let [item] = items[..] {
                    writer.below(list.item, None, item, ALL_SHOWN);
                }
            });
        }
    }
}
