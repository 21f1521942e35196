//! Decodes a configuration file into a struct, with positions in errors.
//!
//! The field decides the type of a scalar, so `name: no` and `name: 007` are the text that was typed.

use std::collections::HashSet;
use std::fmt::{self, Display};

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Error as _, IntoDeserializer, Visitor};

use super::{Content, Decoder, Error, INVALID_MERGE, Position, Reader, Scalar, TOO_DEEP, VALUES_MAX, repair};

const DEPTH_MAX: usize = 128;

/// Decodes the only document that is not empty. Fails if there are several, or if a key is repeated.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, DecodeError> {
    T::deserialize(&parse(text)?)
}

/// Why a text could not be decoded. Its message may quote the text.
#[derive(Debug)]
pub struct DecodeError {
    position: Option<Position>,
    message: String,
    /// The message without any part of the text.
    redacted: String,
}

impl DecodeError {
    /// Returns a message for a file that holds secrets. After a typing mistake, even the name of a field can be one.
    #[must_use]
    pub fn redacted(&self) -> String {
        self.located(&self.redacted)
    }

    fn new(message: impl Display, redacted: impl Display) -> Self {
        Self { position: None, message: message.to_string(), redacted: redacted.to_string() }
    }

    /// The innermost position counts.
    fn at(self, position: Position) -> Self {
        Self { position: self.position.or(Some(position)), ..self }
    }

    fn located(&self, message: &str) -> String {
        match self.position {
            Some(Position { line, column }) => format!("line {line} column {column}: {message}"),
            None => message.to_owned(),
        }
    }
}

impl Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.located(&self.message))
    }
}

impl std::error::Error for DecodeError {}

impl From<Error> for DecodeError {
    fn from(Error(message): Error) -> Self {
        // Go's parser gives some errors no line, and others the line before.
        let message = message.trim_start_matches("yaml: ");
        let numbered = message.strip_prefix("line ").and_then(|rest| rest.split_once(": "));
        Self::new(numbered.map_or(message, |(_, message)| message), "not valid YAML")
    }
}

impl de::Error for DecodeError {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message, "a value has the wrong type")
    }

    fn invalid_type(_: de::Unexpected, expected: &dyn de::Expected) -> Self {
        Self::custom(format!("wrong type, expected {expected}"))
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        let expected = format!("expected one of {}", expected.join(", "));
        Self::new(format!("unknown field `{field}`, {expected}"), format!("unknown field, {expected}"))
    }

    fn missing_field(field: &'static str) -> Self {
        let message = format!("missing field `{field}`");
        Self::new(&message, &message)
    }
}

/// A node with its aliases and merges expanded.
struct Item {
    shape: Shape,
    position: Position,
}

enum Shape {
    /// The text, and its value for a field that takes any type.
    Scalar(String, Scalar),
    List(Vec<Item>),
    Map(Vec<(Item, Item)>),
}

fn parse(text: &str) -> Result<Item, DecodeError> {
    let text = super::without_empty_documents(text);
    let retry = |error| repair::repaired(&text, repair::WORK_MAX).map_or(Err(error), |text| only_document(&text));
    only_document(&text).or_else(retry)
}

fn only_document(text: &str) -> Result<Item, DecodeError> {
    let mut reader = Reader::lenient(text, VALUES_MAX);
    let mut only = Item { shape: Shape::Scalar(String::new(), Scalar::Null), position: reader.position };
    loop {
        let nodes = match reader.nodes() {
            Ok(nodes) if nodes.is_empty() => return Ok(only),
            Ok(nodes) => nodes,
            // What follows an end marker need not be YAML.
            Err(_) if !only.is_null() && text.rfind("\n...") > text.rfind("\n---") => return Ok(only),
            Err(error) => return Err(DecodeError::from(error).at(reader.position)),
        };

        let item = reader.decoder(&nodes).item(0)?;
        if only.is_null() {
            only = item;
        } else if !item.is_null() {
            let message = "the file has more than one document";
            return Err(DecodeError::new(message, message).at(item.position));
        }
    }
}

impl Decoder<'_> {
    fn item(&mut self, index: usize) -> Result<Item, DecodeError> {
        let position = self.nodes[index].position;
        self.depth += 1;
        let shape = self.follow(index, Self::shape).map_err(|error| error.at(position))?;
        self.depth -= 1;
        Ok(Item { shape, position })
    }

    fn shape(&mut self, index: usize) -> Result<Shape, DecodeError> {
        if self.depth > DEPTH_MAX {
            return Err(Error::syntax(TOO_DEEP).into());
        }
        let nodes = self.nodes;
        Ok(match &nodes[index].content {
            Content::List(items) => Shape::List(items.iter().map(|item| self.item(*item)).collect::<Result<_, _>>()?),
            Content::Map(pairs) => Shape::Map(self.entries(pairs)?),
            Content::Scalar { text, tag, plain } => match self.scalar(index)? {
                _ if *plain && !tag.starts_with("!!") => Shape::Scalar(text.clone(), infer(text)),
                Scalar::Text(decoded) => Shape::Scalar(decoded.clone(), Scalar::Text(decoded)),
                tagged => Shape::Scalar(text.clone(), tagged),
            },
            Content::Alias { .. } => self.item(index)?.shape,
        })
    }

    /// A mapping's own keys take precedence over merged ones, and earlier merges over later ones.
    fn entries(&mut self, pairs: &[usize]) -> Result<Vec<(Item, Item)>, DecodeError> {
        let mut entries = Vec::new();
        let mut merged = Vec::new();
        let mut seen = HashSet::new();
        for &[key, value] in pairs.as_chunks().0 {
            if self.nodes[key].is_merge_key() {
                self.item(value)?.merge_into(&mut merged)?;
                continue;
            }

            let key = self.item(key)?.into_key();
            if !seen.insert(key.text().to_owned()) {
                let message = format!("duplicate mapping key: {}", key.text());
                return Err(DecodeError::new(message, "a field is repeated").at(key.position));
            }
            entries.push((key, self.item(value)?));
        }
        entries.extend(merged.into_iter().filter(|(key, _)| seen.insert(key.text().to_owned())));
        Ok(entries)
    }
}

impl Item {
    fn is_null(&self) -> bool {
        matches!(self.shape, Shape::Scalar(_, Scalar::Null))
    }

    fn text(&self) -> &str {
        if let Shape::Scalar(text, _) = &self.shape { text } else { "" }
    }

    /// Keys are text, whatever they look like.
    fn into_key(mut self) -> Self {
        if let Shape::Scalar(text, value) = &mut self.shape {
            *value = Scalar::Text(text.clone());
        }
        self
    }

    fn merge_into(self, merged: &mut Vec<(Item, Item)>) -> Result<(), Error> {
        match self.shape {
            Shape::Map(entries) => merged.extend(entries),
            Shape::List(maps) => maps.into_iter().try_for_each(|map| map.merge_into(merged))?,
            Shape::Scalar(_, Scalar::Null) => {}
            Shape::Scalar(..) => return Err(Error::syntax(INVALID_MERGE)),
        }
        Ok(())
    }

    fn locate<T>(&self, result: Result<T, DecodeError>) -> Result<T, DecodeError> {
        result.map_err(|error| error.at(self.position))
    }

    fn mismatch(&self, expected: &str) -> DecodeError {
        DecodeError::invalid_type(de::Unexpected::Unit, &expected).at(self.position)
    }
}

/// Unlike in an API object, keywords may be in any case and a leading zero does not make a number octal.
pub(super) fn infer(text: &str) -> Scalar {
    let digits = text.trim_start_matches(['+', '-']).as_bytes();
    let is_integer = !matches!(digits, [b'_', ..] | [.., b'_'] | [b'0', b'0'..=b'9' | b'_', ..] | [b'0', _, b'_', ..])
        && !text.contains("__");
    match Scalar::plain(&text.to_ascii_lowercase()) {
        keyword @ (Scalar::Null | Scalar::Bool(_)) => keyword,
        integer @ (Scalar::Int(_) | Scalar::Uint(_)) if is_integer => integer,
        _ => {
            let float = text.parse().ok().filter(|number: &f64| number.is_finite());
            float.map_or_else(|| Scalar::Text(text.to_owned()), Scalar::Float)
        }
    }
}

fn visit<'de, V: Visitor<'de>>(scalar: &Scalar, visitor: V) -> Result<V::Value, DecodeError> {
    match scalar {
        Scalar::Null => visitor.visit_unit(),
        Scalar::Bool(set) => visitor.visit_bool(*set),
        Scalar::Int(number) => visitor.visit_i64(*number),
        Scalar::Uint(number) => visitor.visit_u64(*number),
        Scalar::Float(number) => visitor.visit_f64(*number),
        Scalar::Text(text) => visitor.visit_str(text),
    }
}

impl IntoDeserializer<'_, DecodeError> for &Item {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! forward {
    ($($method:ident)* => $target:ident) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
            self.$target(visitor)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &Item {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match &self.shape {
            Shape::Scalar(_, scalar) => self.locate(visit(scalar, visitor)),
            Shape::List(_) => self.deserialize_seq(visitor),
            Shape::Map(_) => self.deserialize_map(visitor),
        }
    }

    /// Booleans and numbers may be quoted.
    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.locate(visit(&infer(self.text().trim_ascii()), visitor))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match &self.shape {
            Shape::Scalar(text, _) if !self.is_null() => self.locate(visitor.visit_str(text)),
            _ => Err(self.mismatch("a string")),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let items = match &self.shape {
            Shape::List(items) => items.as_slice(),
            _ if self.is_null() => &[],
            _ => return Err(self.mismatch("a sequence")),
        };
        self.locate(visitor.visit_seq(SeqDeserializer::new(items.iter())))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let entries = match &self.shape {
            Shape::Map(entries) => entries.as_slice(),
            _ if self.is_null() => &[],
            _ => return Err(self.mismatch("a mapping")),
        };
        self.locate(visitor.visit_map(MapDeserializer::new(pairs(entries))))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_map(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, DecodeError> {
        self.locate(match &self.shape {
            Shape::Map(entries) if entries.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(MapDeserializer::new(pairs(entries))))
            }
            _ => visitor.visit_enum(self.text().into_deserializer()),
        })
    }

    forward!(deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_f32 => deserialize_bool);
    forward!(deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_f64 => deserialize_bool);
    forward!(deserialize_char deserialize_string deserialize_identifier => deserialize_str);
    serde::forward_to_deserialize_any!(bytes byte_buf unit unit_struct tuple tuple_struct ignored_any);
}

fn pairs(entries: &[(Item, Item)]) -> impl Iterator<Item = (&Item, &Item)> {
    entries.iter().map(|(key, value)| (key, value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Value;

    #[derive(Debug, Default, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Config {
        names: Vec<String>,
        size: u32,
        any: Value,
    }

    #[test]
    fn the_field_decides_the_type() {
        for (text, expected) in [
            ("\u{feff}names: [y, no, 007, 1.10]\r\nsize: '3'\r\n", r#"[["y","no","007","1.10"],3,null]"#),
            ("---\n---\nnames:\nany: [no, '1', 0x10, 1_, {on: ~}]\n---\n", r#"[[],0,[false,"1",16,"1_",{"on":null}]]"#),
            ("any: &a.b {size: 1, names: [x]}\nsize: 2\n<<: *a.b\n", r#"[["x"],2,{"size":1,"names":["x"]}]"#),
        ] {
            let Config { names, size, any } = from_str(text).expect(text);
            assert_eq!(coracle_json::json!([names, size, any]).to_string(), expected);
        }
    }

    #[test]
    fn errors_have_a_position_and_can_omit_the_text() {
        for (text, expected) in [
            ("size: 1\nsecret: 2", "line 2 column 1: unknown field, expected one of names, size, any"),
            ("\nsize: secret", "line 2 column 7: a value has the wrong type"),
            ("any: {secret: 1, secret: 2}", "line 1 column 18: a field is repeated"),
            ("\n\nany: *secret", "line 3 column 6: not valid YAML"),
            ("any: &a [*a]", "line 1 column 10: not valid YAML"),
            ("size: 1\n---\nsize: 2", "line 3 column 1: the file has more than one document"),
        ] {
            assert_eq!(from_str::<Config>(text).expect_err(text).redacted(), expected);
        }
    }
}
