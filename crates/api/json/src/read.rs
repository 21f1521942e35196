//! Deserializes a [`Value`] from any format, and any type from a [`Value`].

use std::borrow::Borrow;
use std::fmt;

use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};

use crate::{Error, Map, Result, Value};

/// Converts a [`Value`], owned or borrowed, into a `T`.
///
/// The value is written as text and parsed, so that each type's decoder is compiled for one format only. The decoders
/// of the Kubernetes types are the largest cost of a build.
///
/// # Errors
/// If the value does not have the shape of `T`, or `T` nests more than 128 levels deep.
pub fn from_value<T: DeserializeOwned>(value: impl Borrow<Value>) -> Result<T> {
    crate::from_slice(&text_of(value.borrow())).map_err(without_position)
}

/// Parses text with the decoder that [`crate::from_slice`] uses, so that `T` needs no second one.
///
/// # Errors
/// If the text is not JSON, or does not have the shape of `T`.
pub fn from_str<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T> {
    crate::from_slice(text.as_bytes())
}

fn text_of(value: &Value) -> Vec<u8> {
    let mut text = Vec::new();
    value.write(&mut text);
    text
}

/// Removes the line and column, which refer to text that the caller has not seen.
fn without_position(error: Error) -> Error {
    let message = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    message.strip_suffix(&position).map_or(error, Error::custom)
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> std::result::Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> std::result::Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> std::result::Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> std::result::Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> std::result::Result<Value, E> {
        Ok(value.into())
    }

    fn visit_string<E>(self, value: String) -> std::result::Result<Value, E> {
        Ok(Value::String(value))
    }

    fn visit_none<E>(self) -> std::result::Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> std::result::Result<Value, D::Error> {
        Value::deserialize(deserializer)
    }

    fn visit_unit<E>(self) -> std::result::Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> std::result::Result<Value, A::Error> {
        let mut out = Vec::new();
        while let Some(item) = items.next_element()? {
            out.push(item);
        }
        Ok(Value::Array(out))
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> std::result::Result<Value, A::Error> {
        MapVisitor.visit_map(fields).map(Value::Object)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct MapVisitor;

impl<'de> Visitor<'de> for MapVisitor {
    type Value = Map;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_unit<E>(self) -> std::result::Result<Map, E> {
        Ok(Map::new())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> std::result::Result<Map, A::Error> {
        let mut out = Map::new();
        while let Some((name, value)) = fields.next_entry()? {
            out.insert(name, value);
        }
        Ok(out)
    }
}

impl<'de> Deserialize<'de> for Map {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        deserializer.deserialize_map(MapVisitor)
    }
}
