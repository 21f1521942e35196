//! Go's serialization of empty fields: `omitempty`, `omitzero`, pointers and zero values.

use coracle_api_meta::{Map, Value};

use crate::model::{Field, ListKind, ScalarKind, Schemas, StructType, Type, TypeId};

/// Returns an empty slot for each field of a type.
pub(crate) fn slots(ty: &StructType) -> Vec<Option<Value>> {
    ty.fields.iter().map(|_| None).collect()
}

/// Builds a struct's JSON from `slots`, in field order. Null counts as unset.
pub(crate) fn finish(schemas: &Schemas, ty: &StructType, slots: Vec<Option<Value>>) -> Map {
    let mut out = Map::with_capacity(slots.iter().flatten().count());
    for (field, slot) in ty.fields.iter().zip(slots) {
        if let Some(value) = finish_field(schemas, field, slot) {
            out.insert(field.name.clone(), value);
        }
    }
    out
}

/// Returns the value to write for a field, or `None` to omit it.
fn finish_field(schemas: &Schemas, field: &Field, slot: Option<Value>) -> Option<Value> {
    let Some(value) = slot.filter(|value| !value.is_null()) else { return unset(schemas, field) };
    let empty = match &value {
        Value::String(text) => {
            text.is_empty() && matches!(scalar(schemas, field.ty), Some(ScalarKind::String | ScalarKind::Bytes))
        }
        Value::Bool(set) => !set,
        Value::Number(number) => {
            number.as_f64() == Some(0.0) && scalar(schemas, field.ty) != Some(ScalarKind::IntOrString)
        }
        // Empty differs from absent for two lists. Empty `managedFields` clears the managers, and empty HPA `policies`
        // are rejected instead of defaulted.
        Value::Array(items) => items.is_empty() && !matches!(field.name.as_str(), "managedFields" | "policies"),
        Value::Object(map) => map.is_empty() && matches!(schemas.get(field.ty), Type::Map(_)),
        Value::Null => true,
    };
    let is_raw = || matches!(schemas.get(field.ty), Type::Any) && schemas.special.contains_key(&field.ty);
    if field.omit_empty && !field.pointer && empty && !is_raw() { None } else { Some(value) }
}

fn unset(schemas: &Schemas, field: &Field) -> Option<Value> {
    if field.pointer {
        return (!field.omit_empty).then_some(Value::Null);
    }
    // `omitempty` never omits structs, including scalars that Go represents as structs.
    let is_struct = match schemas.get(field.ty) {
        Type::Struct(_) => true,
        Type::Any => schemas.special.contains_key(&field.ty),
        Type::Scalar(kind) => matches!(
            kind,
            ScalarKind::Time
                | ScalarKind::MicroTime
                | ScalarKind::Quantity
                | ScalarKind::IntOrString
                | ScalarKind::Duration
        ),
        Type::List(_) | Type::Map(_) => false,
    };
    if field.omit_zero || (field.omit_empty && !is_struct) {
        return None;
    }
    Some(zero(schemas, field.ty))
}

/// Returns the JSON of Go's zero value.
pub(crate) fn zero(schemas: &Schemas, ty: TypeId) -> Value {
    match schemas.get(ty) {
        Type::Struct(ty) => Value::Object(finish(schemas, ty, slots(ty))),
        Type::List(_) | Type::Map(_) | Type::Any => Value::Null,
        Type::Scalar(kind) => match kind {
            ScalarKind::String => "".into(),
            ScalarKind::Boolean => false.into(),
            ScalarKind::Int32
            | ScalarKind::Int64
            | ScalarKind::Integer
            | ScalarKind::Double
            | ScalarKind::IntOrString => 0.into(),
            ScalarKind::Quantity => "0".into(),
            ScalarKind::Duration => "0s".into(),
            ScalarKind::Bytes | ScalarKind::Time | ScalarKind::MicroTime => Value::Null,
        },
    }
}

/// Returns an empty object with every field that Go would write, because generated clients reject objects that lack
/// required fields. Lists, maps and structs are empty instead of null, which those clients reject too.
#[must_use]
pub fn blank(schemas: &Schemas, ty: TypeId) -> Value {
    match schemas.get(ty) {
        Type::Struct(ty) => {
            let written = ty.fields.iter().filter(|field| unset(schemas, field).is_some());
            Value::Object(written.map(|field| (field.name.clone(), blank(schemas, field.ty))).collect())
        }
        Type::List(_) => Value::Array(Vec::new()),
        Type::Map(_) => Value::Object(Map::new()),
        Type::Any | Type::Scalar(_) => zero(schemas, ty),
    }
}

/// Returns the replacement for a null list item or map value. Bytes become empty rather than null, as after a round
/// trip through upstream's storage.
pub(crate) fn zero_inside(schemas: &Schemas, ty: TypeId) -> Value {
    if scalar(schemas, ty) == Some(ScalarKind::Bytes) { "".into() } else { zero(schemas, ty) }
}

/// Removes empty lists, as a round trip through upstream's protobuf storage does. The field is omitted, or null if it
/// is always serialized.
pub fn drop_empty_lists(value: &mut Value, schemas: &Schemas, ty: TypeId) {
    // Few objects have any. This check needs no types and leaves lazy objects unparsed.
    if !has_empty_list(value) {
        return;
    }
    match (schemas.get(ty), value) {
        (Type::List(list), Value::Array(items)) => {
            items.iter_mut().for_each(|item| drop_item(item, schemas, list.item));
        }
        (Type::Map(map), Value::Object(entries)) => {
            entries.values_mut().for_each(|entry| drop_item(entry, schemas, map.value));
        }
        (Type::Struct(ty), Value::Object(fields)) => fields.retain(|name, value| {
            let Some(field) = ty.field(name).filter(|_| !value.is_null()) else { return true };
            drop_item(value, schemas, field.ty);
            !value.is_null() || !field.omit_empty
        }),
        _ => {}
    }
}

/// Puts those empty lists of `sent` back into its decoded form that upstream tells from absent ones: those that Go
/// always writes, and those inside an atomic list, which it compares as memory.
pub fn restore_empty_lists(value: &mut Value, sent: &Value, schemas: &Schemas, ty: TypeId) {
    restore(value, sent, schemas, ty, false);
}

fn restore(value: &mut Value, sent: &Value, schemas: &Schemas, ty: TypeId, is_in_atomic: bool) {
    if !has_empty_list(sent) {
        return;
    }
    match (schemas.get(ty), value, sent) {
        (Type::List(list), Value::Array(items), Value::Array(sent)) => {
            let is_in_atomic = is_in_atomic || list.kind == ListKind::Atomic;
            items.iter_mut().zip(sent).for_each(|(item, sent)| restore(item, sent, schemas, list.item, is_in_atomic));
        }
        (Type::Struct(ty), Value::Object(fields), Value::Object(sent)) => {
            for (field, sent) in sent.iter().filter_map(|(name, sent)| Some((ty.field(name)?, sent))) {
                match fields.get_mut(field.name.as_str()).filter(|value| !value.is_null()) {
                    Some(value) => restore(value, sent, schemas, field.ty, is_in_atomic),
                    None if (is_in_atomic || !field.omit_empty) && sent.as_array().is_some_and(Vec::is_empty) => {
                        fields.insert(field.name.clone(), sent.clone());
                    }
                    None => {}
                }
            }
        }
        _ => {}
    }
}

/// Handles a nested value, which becomes null if it is an empty list.
fn drop_item(value: &mut Value, schemas: &Schemas, ty: TypeId) {
    if matches!(schemas.get(ty), Type::List(_)) && value.as_array().is_some_and(Vec::is_empty) {
        *value = Value::Null;
    } else {
        drop_empty_lists(value, schemas, ty);
    }
}

/// Returns whether there is an empty list at any depth. Text inside a string may count as one.
#[must_use]
pub fn has_empty_list(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty() || items.iter().any(has_empty_list),
        Value::Object(fields) => match fields.text() {
            Some(text) => text.contains("[]"),
            None => fields.values().any(has_empty_list),
        },
        _ => false,
    }
}

fn scalar(schemas: &Schemas, ty: TypeId) -> Option<ScalarKind> {
    match schemas.get(ty) {
        Type::Scalar(kind) => Some(*kind),
        _ => None,
    }
}
