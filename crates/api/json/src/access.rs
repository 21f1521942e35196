//! Accessors and indexing for [`Value`].

use std::ops;

use crate::{Map, Number, Value};

static NULL: Value = Value::Null;

impl Value {
    /// Returns the field or array item at `index`.
    pub fn get(&self, index: impl Index) -> Option<&Self> {
        index.index_into(self)
    }

    /// Returns a field or an item for modification, or `None` if it is missing or the value has another type.
    pub fn get_mut(&mut self, index: impl Index) -> Option<&mut Self> {
        index.index_into_mut(self)
    }

    /// Returns whether objects and arrays are nested at most `levels` deep. A lazy object is parsed only if it might
    /// exceed the limit.
    #[must_use]
    pub fn is_within_depth(&self, levels: usize) -> bool {
        match self {
            Self::Object(fields) => fields.fits(levels),
            Self::Array(items) => levels > 0 && items.iter().all(|item| item.is_within_depth(levels - 1)),
            _ => true,
        }
    }

    /// Returns the fields if this is an object.
    #[must_use]
    pub fn as_object(&self) -> Option<&Map> {
        if let Self::Object(fields) = self { Some(fields) } else { None }
    }

    /// Returns the fields for modification if this is an object.
    pub fn as_object_mut(&mut self) -> Option<&mut Map> {
        if let Self::Object(fields) = self { Some(fields) } else { None }
    }

    /// Returns the items if this is an array.
    #[must_use]
    pub fn as_array(&self) -> Option<&Vec<Self>> {
        if let Self::Array(items) = self { Some(items) } else { None }
    }

    /// Returns the items for modification if this is an array.
    pub fn as_array_mut(&mut self) -> Option<&mut Vec<Self>> {
        if let Self::Array(items) = self { Some(items) } else { None }
    }

    /// Returns the text if this is a string. Other types are not converted.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// Returns the number, in its own representation, if this is one.
    #[must_use]
    pub fn as_number(&self) -> Option<&Number> {
        if let Self::Number(number) = self { Some(number) } else { None }
    }

    /// Returns the value if this is a boolean.
    #[must_use]
    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(value) = self { Some(*value) } else { None }
    }

    /// Returns the value if this is an integer that fits `i64`. `1.0` is not an integer.
    #[must_use]
    pub fn as_i64(&self) -> Option<i64> {
        self.as_number()?.as_i64()
    }

    /// Returns the value if this is a non-negative integer. `1.0` is not an integer.
    #[must_use]
    pub fn as_u64(&self) -> Option<u64> {
        self.as_number()?.as_u64()
    }

    /// Returns any number as a float, which rounds large integers.
    #[must_use]
    pub fn as_f64(&self) -> Option<f64> {
        self.as_number()?.as_f64()
    }

    /// Returns whether this is `null`, which indexing also yields for a missing field.
    #[must_use]
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Returns whether [`Self::as_object`] succeeds.
    #[must_use]
    pub fn is_object(&self) -> bool {
        matches!(self, Self::Object(_))
    }

    /// Returns whether [`Self::as_array`] succeeds.
    #[must_use]
    pub fn is_array(&self) -> bool {
        matches!(self, Self::Array(_))
    }

    /// Returns whether [`Self::as_str`] succeeds.
    #[must_use]
    pub fn is_string(&self) -> bool {
        matches!(self, Self::String(_))
    }

    /// Returns whether this is an integer or a float.
    #[must_use]
    pub fn is_number(&self) -> bool {
        matches!(self, Self::Number(_))
    }

    /// Returns whether this is `true` or `false`.
    #[must_use]
    pub fn is_boolean(&self) -> bool {
        matches!(self, Self::Bool(_))
    }

    /// Returns whether this is an integer that fits `i64`.
    #[must_use]
    pub fn is_i64(&self) -> bool {
        self.as_number().is_some_and(Number::is_i64)
    }

    /// Returns whether this is a non-negative integer.
    #[must_use]
    pub fn is_u64(&self) -> bool {
        self.as_number().is_some_and(Number::is_u64)
    }

    /// Returns whether this is a number that is stored as a float, such as `1.0`.
    #[must_use]
    pub fn is_f64(&self) -> bool {
        self.as_number().is_some_and(Number::is_f64)
    }

    /// Looks up a value by JSON pointer (RFC 6901).
    #[must_use]
    pub fn pointer(&self, pointer: &str) -> Option<&Self> {
        pointer_tokens(pointer)?.try_fold(self, |value, token| match value {
            Self::Object(fields) => fields.get(&token),
            Self::Array(items) => items.get(parse_index(&token)?),
            _ => None,
        })
    }

    /// Looks up a JSON Pointer (RFC 6901) for modification. Returns `None` if it is malformed or leads nowhere.
    pub fn pointer_mut(&mut self, pointer: &str) -> Option<&mut Self> {
        pointer_tokens(pointer)?.try_fold(self, |value, token| match value {
            Self::Object(fields) => fields.get_mut(&token),
            Self::Array(items) => items.get_mut(parse_index(&token)?),
            _ => None,
        })
    }
}

/// Splits a pointer into unescaped reference tokens. Returns `None` if it is malformed.
fn pointer_tokens(pointer: &str) -> Option<impl Iterator<Item = String>> {
    if !pointer.is_empty() && !pointer.starts_with('/') {
        return None;
    }
    Some(pointer.split('/').skip(1).map(|token| token.replace("~1", "/").replace("~0", "~")))
}

fn parse_index(token: &str) -> Option<usize> {
    let is_canonical = !token.starts_with('+') && (token.len() == 1 || !token.starts_with('0'));
    is_canonical.then(|| token.parse().ok()).flatten()
}

/// An index into a [`Value`]: a field name or an array position.
pub trait Index {
    /// Returns the field or item, or `None` if it is missing or `value` has another type.
    fn index_into<'v>(&self, value: &'v Value) -> Option<&'v Value>;
    /// Like [`Self::index_into`], for modification.
    fn index_into_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value>;
    /// Inserts the field if it is missing. Panics if the value has the wrong type or the position is out of bounds.
    fn index_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value;
}

impl Index for str {
    fn index_into<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        value.as_object()?.get(self)
    }

    fn index_into_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value> {
        value.as_object_mut()?.get_mut(self)
    }

    fn index_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value {
        if value.is_null() {
            *value = Value::Object(Map::new());
        }
        match value {
            Value::Object(fields) => fields.entry(self).or_insert(Value::Null),
            other => panic!("no field {self:?} in {other}"),
        }
    }
}

impl Index for String {
    fn index_into<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        self.as_str().index_into(value)
    }

    fn index_into_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value> {
        self.as_str().index_into_mut(value)
    }

    fn index_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value {
        self.as_str().index_or_insert(value)
    }
}

impl Index for usize {
    fn index_into<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        value.as_array()?.get(*self)
    }

    fn index_into_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value> {
        value.as_array_mut()?.get_mut(*self)
    }

    fn index_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value {
        match value {
            Value::Array(items) => &mut items[*self],
            other => panic!("no item {self} in {other}"),
        }
    }
}

impl<T: Index + ?Sized> Index for &T {
    fn index_into<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        (**self).index_into(value)
    }

    fn index_into_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value> {
        (**self).index_into_mut(value)
    }

    fn index_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value {
        (**self).index_or_insert(value)
    }
}

/// Returns null for a missing field or item.
impl<I: Index> ops::Index<I> for Value {
    type Output = Self;

    fn index(&self, index: I) -> &Self {
        index.index_into(self).unwrap_or(&NULL)
    }
}

/// Inserts missing fields.
impl<I: Index> ops::IndexMut<I> for Value {
    fn index_mut(&mut self, index: I) -> &mut Self {
        index.index_or_insert(self)
    }
}

/// Panics if the field is missing.
impl<Q: AsRef<str> + ?Sized> ops::Index<&Q> for Map {
    type Output = Value;

    fn index(&self, name: &Q) -> &Value {
        self.get(name).unwrap_or_else(|| panic!("no field {:?}", name.as_ref()))
    }
}

/// Panics if the field is missing.
impl<Q: AsRef<str> + ?Sized> ops::IndexMut<&Q> for Map {
    fn index_mut(&mut self, name: &Q) -> &mut Value {
        self.get_mut(name).unwrap_or_else(|| panic!("no field {:?}", name.as_ref()))
    }
}
