//! Keys of the items in associative lists.

use std::sync::LazyLock;

use coracle_api_meta::{Value, go_quote};
use coracle_api_schema::{Field, ListKind, ScalarKind, Type};

use super::shape::{ListAtom, Shape, Types};
use crate::fields::PathElement;

impl<'s> Types<'s> {
    /// Returns the path element of an item.
    ///
    /// # Errors
    /// Returns upstream's message if the item has no valid key.
    pub(crate) fn item_element(self, list: ListAtom<'_>, item: &Value) -> Result<PathElement, String> {
        match list.kind {
            ListKind::Atomic => Err("invalid indexing of non-associative list".to_owned()),
            ListKind::Set => set_element(item),
            ListKind::Map { keys } => self.keyed_element(list.item, keys, item),
        }
    }

    fn keyed_element(self, shape: Shape, keys: &[String], item: &Value) -> Result<PathElement, String> {
        let map = match item {
            Value::Object(map) => map,
            Value::Null => return Err("associative list with keys may not have a null element".to_owned()),
            _ => return Err("associative list with keys may not have non-map elements".to_owned()),
        };
        let mut fields = Vec::with_capacity(keys.len());
        for key in keys {
            let value = map.get(key).or_else(|| self.default_of(shape, key));
            fields.extend(value.map(|value| (key.clone(), value.clone())));
        }
        if fields.is_empty() && !keys.is_empty() {
            let keys: Vec<String> = keys.iter().map(|key| go_quote(key)).collect();
            return Err(format!(
                "associative list with keys has an element that omits all key fields [{}] (and doesn't have default values for any key fields)",
                keys.join(" ")
            ));
        }
        fields.sort_by(|left, right| left.0.cmp(&right.0));
        Ok(PathElement::Key(fields))
    }

    fn default_of(self, shape: Shape, key: &str) -> Option<&'s Value> {
        let Shape::Typed(id) = shape else { return None };
        match self.schemas.get(id) {
            Type::Struct(ty) => {
                let field = ty.field(key)?;
                let is_built_in = !ty.name.is_empty();
                field.default.as_ref().or_else(|| self.zero_of(field).filter(|_| is_built_in))
            }
            _ => None,
        }
    }
}

impl<'s> Types<'s> {
    /// Fields that Go always serializes default to their zero value.
    fn zero_of(self, field: &Field) -> Option<&'s Value> {
        static EMPTY: LazyLock<Value> = LazyLock::new(|| Value::from(""));
        static ZERO: LazyLock<Value> = LazyLock::new(|| Value::from(0));
        if field.omit_empty || field.pointer {
            return None;
        }
        match self.schemas.get(field.ty) {
            Type::Scalar(ScalarKind::String) => Some(&EMPTY),
            Type::Scalar(ScalarKind::Int32 | ScalarKind::Int64 | ScalarKind::Integer) => Some(&ZERO),
            _ => None,
        }
    }
}

fn set_element(item: &Value) -> Result<PathElement, String> {
    match item {
        Value::Object(_) => Err("associative list without keys has an element that's a map type".to_owned()),
        Value::Array(_) => Err("not supported: associative list with lists as elements".to_owned()),
        Value::Null => Err("associative list without keys has an element that's an explicit null".to_owned()),
        scalar => Ok(PathElement::Value(scalar.clone())),
    }
}
