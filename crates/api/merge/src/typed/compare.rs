//! Computes the fields that differ between two objects.

use std::collections::BTreeMap;

use coracle_api_meta::{Map, Value};
use coracle_api_schema::{Field, ScalarKind, Type};

use super::shape::{Atom, ListAtom, MapAtom, Shape, Types};
use crate::fields::{FieldSet, PathElement, sorted_if_large};
use crate::values;

/// The differences between two objects. The three sets are disjoint.
#[derive(Debug, Default)]
pub(crate) struct Delta {
    pub removed: FieldSet,
    pub modified: FieldSet,
    pub added: FieldSet,
}

/// The origin of a built-in object, which determines the meaning of empty fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// Upstream holds it as a Go struct, so empty `omitempty` fields count as absent.
    Stored,
    /// Fields count exactly as written.
    Plain,
}

/// Compares two objects, except for the top-level fields in `ignored`.
pub(crate) fn compare(
    types: Types<'_>,
    shape: Shape,
    (left, left_form): (&Value, Form),
    (right, right_form): (&Value, Form),
    ignored: &[PathElement],
) -> Delta {
    Comparer { types, left_form, right_form, ignored }.visit(shape, Some(left), Some(right)).below
}

#[derive(Clone, Copy)]
struct Comparer<'s> {
    types: Types<'s>,
    left_form: Form,
    right_form: Form,
    ignored: &'s [PathElement],
}

/// The changes to a node itself and to its descendants.
#[derive(Default)]
struct Change {
    removed: bool,
    modified: bool,
    added: bool,
    below: Delta,
}

impl Change {
    /// Records the change of the child at `element`.
    fn attach(&mut self, element: impl Fn() -> PathElement, child: Change) {
        let below = &mut self.below;
        let sides = [
            (&mut below.removed, child.removed, child.below.removed),
            (&mut below.modified, child.modified, child.below.modified),
            (&mut below.added, child.added, child.below.added),
        ];
        for (set, is_member, nested) in sides {
            if is_member {
                set.insert_member(element());
            }
            if !nested.children().is_empty() || !nested.members().is_empty() {
                set.attach(element(), nested);
            }
        }
    }
}

impl Comparer<'_> {
    fn visit(&self, shape: Shape, left: Option<&Value>, right: Option<&Value>) -> Change {
        let mut change = Change::default();
        match (left, right) {
            (None, Some(value)) => {
                change.added = true;
                change.below.added = self.all_fields(shape, value, self.right_form);
                return change;
            }
            (Some(value), None) => {
                change.removed = true;
                change.below.removed = self.all_fields(shape, value, self.left_form);
                return change;
            }
            _ => {}
        }
        if let (Some(one), Some(other)) = (left, right)
            && self.types.atoms_differ(shape, one, other)
        {
            self.atom(self.types.atom(shape, left), left, right, &mut change);
        }
        let is_leaf = self.atom(self.types.atom(shape, right.or(left)), left, right, &mut change);
        if !is_leaf {
            change.added |= left.is_none();
            change.removed |= left.is_some() && right.is_none();
        }
        change
    }

    /// Returns all descendants of a node that exists on only one side.
    fn all_fields(&self, shape: Shape, value: &Value, form: Form) -> FieldSet {
        let mut set = FieldSet::new();
        match (self.types.atom(shape, Some(value)), value) {
            (Atom::List(list), Value::Array(items)) if !list.is_atomic() => {
                let mut by_element: BTreeMap<PathElement, Vec<&Value>> = BTreeMap::new();
                for item in items {
                    if let Ok(element) = self.types.item_element(list, item) {
                        by_element.entry(element).or_default().push(item);
                    }
                }
                for (element, items) in by_element {
                    // Items with duplicate keys are owned as a whole.
                    let below =
                        if let [item] = items[..] { self.all_fields(list.item, item, form) } else { FieldSet::new() };
                    set.insert_with(element, below);
                }
            }
            (Atom::Map(map), Value::Object(fields)) if !map.atomic => {
                let is_struct = map.ty.is_some_and(|ty| !ty.name.is_empty());
                for (key, value) in sorted_if_large(fields.iter()) {
                    let (field, shape) = map.lenient_child(key);
                    let value = match field.filter(|_| is_struct) {
                        Some(field) => go_field_value(self.types, field, Some(value), form, true),
                        None => Some(value),
                    };
                    if let Some(value) = value {
                        set.insert_with(PathElement::field(key), self.all_fields(shape, value, form));
                    }
                }
            }
            _ => {}
        }
        set
    }

    /// Compares both sides as the given atom. Returns whether the node is a leaf.
    fn atom(&self, atom: Atom<'_>, left: Option<&Value>, right: Option<&Value>, change: &mut Change) -> bool {
        match atom {
            Atom::List(list) if !list.is_atomic() => {
                let one = as_list(left);
                let other = as_list(right);
                if !(one.is_empty() && other.is_empty()) {
                    self.items(list, one, other, change);
                    return false;
                }
            }
            Atom::Map(map) if !map.atomic => {
                let one = left.and_then(Value::as_object);
                let other = right.and_then(Value::as_object);
                if one.is_some_and(|one| !one.is_empty()) || other.is_some_and(|other| !other.is_empty()) {
                    self.fields(map, one, other, change);
                    return false;
                }
            }
            _ => {}
        }
        match (left, right) {
            (None, _) => change.added = true,
            (_, None) => change.removed = true,
            (Some(left), Some(right)) => change.modified |= !values::equal(left, right),
        }
        true
    }

    fn items(&self, list: ListAtom<'_>, left: &[Value], right: &[Value], change: &mut Change) {
        let mut sides: BTreeMap<PathElement, (Vec<&Value>, Vec<&Value>)> = BTreeMap::new();
        for value in left {
            if let Ok(element) = self.types.item_element(list, value) {
                sides.entry(element).or_default().0.push(value);
            }
        }
        for value in right {
            if let Ok(element) = self.types.item_element(list, value) {
                sides.entry(element).or_default().1.push(value);
            }
        }
        for (element, (left, right)) in sides {
            let child = match (left.as_slice(), right.as_slice()) {
                ([] | [_], [] | [_]) => self.visit(list.item, left.first().copied(), right.first().copied()),
                ([_, _, ..], [_, _, ..]) => {
                    let same = left.len() == right.len() && left.iter().zip(&right).all(|(l, r)| values::equal(l, r));
                    Change { modified: !same, ..Change::default() }
                }
                // The duplicates were owned as a whole; a remaining item is owned field by field.
                ([_, _, ..], rest) => {
                    let one = rest.first().map(|value| self.visit(list.item, None, Some(value)));
                    Change { removed: true, ..one.unwrap_or_default() }
                }
                (rest, _) => {
                    let one = rest.first().map(|value| self.visit(list.item, Some(value), None));
                    Change { added: true, ..one.unwrap_or_default() }
                }
            };
            change.attach(|| element.clone(), child);
        }
    }

    fn fields(&self, map: MapAtom<'_>, left: Option<&Map>, right: Option<&Map>, change: &mut Change) {
        let only_right =
            right.into_iter().flat_map(Map::keys).filter(|key| left.is_none_or(|left| !left.contains_key(*key)));
        let below = Self { ignored: &[], ..*self };
        let keys = left.into_iter().flat_map(Map::keys).chain(only_right);
        for (key, ()) in sorted_if_large(keys.map(|key| (key, ()))) {
            if self.ignored.iter().any(|element| matches!(element, PathElement::Field(name) if name == key)) {
                continue;
            }
            let (field, shape) = map.lenient_child(key);
            let mut one = left.and_then(|left| left.get(key));
            let mut other = right.and_then(|right| right.get(key));
            // Identical values are equal in either form. For lists, this avoids computing item keys.
            let is_same = match (one, other) {
                (Some(Value::Object(one)), Some(Value::Object(other))) => one.is_same_text(other),
                (Some(one), Some(other)) => one == other,
                _ => false,
            };
            if is_same {
                continue;
            }
            if let Some(field) = field.filter(|_| map.ty.is_some_and(|ty| !ty.name.is_empty())) {
                one = go_field_value(self.types, field, one, self.left_form, left.is_some());
                other = go_field_value(self.types, field, other, self.right_form, right.is_some());
            }
            if one.is_some() || other.is_some() {
                change.attach(|| PathElement::field(key), below.visit(shape, one, other));
            }
        }
    }
}

fn as_list(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

static NULL: Value = Value::Null;
static FALSE: Value = Value::Bool(false);
/// An empty object, zero and an empty string.
pub(super) static EMPTY_VALUES: std::sync::LazyLock<(Value, Value, Value)> =
    std::sync::LazyLock::new(|| (Value::Object(Map::new()), Value::from(0), Value::from("")));

/// Returns a built-in field's value as upstream sees it in a Go struct: an empty field is absent if the type omits it,
/// and an absent field is zero if the type does not. `inside` is whether the struct itself is present.
pub(super) fn go_field_value<'v>(
    types: Types<'_>,
    field: &Field,
    value: Option<&'v Value>,
    form: Form,
    inside: bool,
) -> Option<&'v Value> {
    let is_struct = matches!(types.schemas.get(field.ty), Type::Struct(_));
    let is_time = matches!(types.schemas.get(field.ty), Type::Scalar(ScalarKind::Time | ScalarKind::MicroTime));
    let kept = value.filter(|value| match value {
        _ if form == Form::Plain => true,
        // A time is a struct, which `omitempty` does not omit.
        Value::Null if is_time && !field.pointer => !field.omit_zero,
        Value::Null => !field.omit_empty && (!is_struct || field.pointer),
        _ if field.pointer => true,
        Value::Object(map) if is_struct => !(field.omit_zero && map.is_empty()),
        // Embedded JSON is bytes, so `{}` is not empty.
        Value::Object(_) if matches!(types.schemas.get(field.ty), Type::Any) => true,
        Value::Object(map) => !(field.omit_empty && map.is_empty()),
        Value::Array(list) => !(field.omit_empty && list.is_empty()),
        Value::String(text) => !(field.omit_empty && text.is_empty()),
        Value::Number(number) => !(field.omit_empty && number.as_f64() == Some(0.0)),
        Value::Bool(flag) => !field.omit_empty || *flag,
    });
    kept.or_else(|| zero(types, field).filter(|_| inside))
}

fn zero(types: Types<'_>, field: &Field) -> Option<&'static Value> {
    let (empty, number, text) = &*EMPTY_VALUES;
    match types.schemas.get(field.ty) {
        Type::Struct(_) => (!field.pointer && !field.omit_zero).then_some(empty),
        Type::Scalar(ScalarKind::Time | ScalarKind::MicroTime) => (!field.pointer && !field.omit_zero).then_some(&NULL),
        _ if field.pointer || field.omit_empty || field.omit_zero => None,
        Type::List(_) | Type::Map(_) => Some(&NULL),
        Type::Scalar(ScalarKind::String) => Some(text),
        Type::Scalar(ScalarKind::Boolean) => Some(&FALSE),
        Type::Scalar(ScalarKind::Int32 | ScalarKind::Int64 | ScalarKind::Integer | ScalarKind::IntOrString) => {
            Some(number)
        }
        Type::Scalar(_) => Some(&NULL),
        Type::Any => None,
    }
}
