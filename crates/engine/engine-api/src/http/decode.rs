//! Decodes JSON into the API's types as leniently as Docker does, which clients rely on: field names match in any case,
//! `null` is an empty value, and a string stands for a list of one, as in `Cmd`.

use coracle_json::Value;
use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};

/// Fails with the status 400.
pub(crate) fn decode<T: DeserializeOwned>(value: &Value) -> crate::error::Result<T> {
    T::deserialize(Lenient(value)).map_err(|error| crate::error::Error::invalid(format!("invalid JSON: {error}")))
}

struct Lenient<'a>(&'a Value);

impl<'de> IntoDeserializer<'de, Error> for Lenient<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Lenient<'de> {
    /// Returns an object's fields, spelled as in `names`. Of several spellings of one name, the last counts.
    fn fields(&self, names: &'static [&'static str]) -> std::vec::IntoIter<(&'de str, Self)> {
        let mut fields = std::collections::BTreeMap::new();
        for (key, value) in self.0.as_object().into_iter().flatten() {
            let name = names.iter().copied().find(|name| name.eq_ignore_ascii_case(key));
            fields.insert(name.unwrap_or(key.as_str()), Lenient(value));
        }
        Vec::from_iter(fields).into_iter()
    }
}

impl<'de> Deserializer<'de> for Lenient<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(number), _) => visitor.visit_i64(number),
                (_, Some(number)) => visitor.visit_u64(number),
                _ => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            },
            Value::String(text) => visitor.visit_str(text),
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.iter().map(Lenient))),
            Value::Object(_) => visitor.visit_map(MapDeserializer::new(self.fields(&[]))),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_str("") } else { self.deserialize_any(visitor) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = match self.0 {
            Value::Null => &[],
            Value::String(_) => std::slice::from_ref(self.0),
            _ => return self.deserialize_any(visitor),
        };
        visitor.visit_seq(SeqDeserializer::new(items.iter().map(Lenient)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", &[], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null | Value::Object(_) => visitor.visit_map(MapDeserializer::new(self.fields(names))),
            _ => Err(serde::de::Error::custom("expected an object")),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0.as_str() {
            Some(text) => visitor.visit_enum(text.into_deserializer()),
            None => Err(serde::de::Error::custom("expected a string")),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct identifier
    }
}

#[cfg(test)]
mod tests {
    use bollard_stubs::models::ContainerCreateBody;
    use coracle_json::json;

    use super::*;

    #[test]
    fn accepts_what_go_accepts() {
        let body = json!({"image": "a", "Cmd": "top", "Labels": {"k": null}, "Volumes": {"/v": null}, "Other": [1]});
        let body: ContainerCreateBody = decode(&body).expect("a body");
        assert_eq!((body.image.as_deref(), body.cmd), (Some("a"), Some(vec!["top".to_owned()])));
        assert_eq!(body.labels, Some([("k".to_owned(), String::new())].into()));
        assert_eq!(body.volumes, Some(vec!["/v".to_owned()]));
    }

    #[test]
    fn rejects_wrong_types() {
        let policy = json!({"HostConfig": {"RestartPolicy": {"Name": "sometimes"}}});
        for body in [json!([]), json!({"Tty": "yes"}), json!({"Cmd": [1]}), json!({"HostConfig": 1}), policy] {
            assert!(decode::<ContainerCreateBody>(&body).is_err_and(|error| error.status == 400), "{body}");
        }
    }
}
