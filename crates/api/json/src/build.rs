//! Serializes any type into a [`Value`].

use serde::ser::{self, Error as _, Serialize, Serializer};

use crate::{Error, Map, Result, Value};

/// Converts `value` into a [`Value`].
pub fn to_value<T: Serialize>(value: T) -> Result<Value> {
    value.serialize(ValueSerializer)
}

/// Converts an expression in `json!`.
///
/// # Panics
/// If the expression cannot be represented as JSON.
#[doc(hidden)]
pub fn value_of<T: Serialize + ?Sized>(value: &T) -> Value {
    to_value(value).expect("value is serializable as JSON")
}

/// Adds a field in `json!`. Not inlined, because there are thousands of them.
#[doc(hidden)]
#[inline(never)]
pub fn add_field(object: &mut Map, name: impl Into<String>, value: Value) {
    object.insert(name.into(), value);
}

struct ValueSerializer;

/// An array being built. For an enum variant, it is wrapped in an object keyed by the variant's name.
struct ArrayBuilder {
    items: Vec<Value>,
    variant: Option<&'static str>,
}

/// An object being built.
struct ObjectBuilder {
    fields: Map,
    name: Option<String>,
    variant: Option<&'static str>,
}

fn wrap_in_variant(variant: Option<&'static str>, value: Value) -> Value {
    match variant {
        Some(variant) => std::iter::once((variant, value)).collect(),
        None => value,
    }
}

impl ArrayBuilder {
    fn new(len: Option<usize>, variant: Option<&'static str>) -> Self {
        Self { items: Vec::with_capacity(len.unwrap_or_default()), variant }
    }

    fn add<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.items.push(to_value(value)?);
        Ok(())
    }

    fn finish(self) -> Value {
        wrap_in_variant(self.variant, Value::Array(self.items))
    }
}

impl ObjectBuilder {
    fn new(len: Option<usize>, variant: Option<&'static str>) -> Self {
        Self { fields: Map::with_capacity(len.unwrap_or_default()), name: None, variant }
    }

    fn add<T: Serialize + ?Sized>(&mut self, name: String, value: &T) -> Result<()> {
        self.fields.insert(name, to_value(value)?);
        Ok(())
    }

    fn finish(self) -> Value {
        wrap_in_variant(self.variant, Value::Object(self.fields))
    }
}

macro_rules! serialize_scalars {
    ($($method:ident: $ty:ty),*) => {$(
        fn $method(self, value: $ty) -> Result<Value> {
            Ok(value.into())
        }
    )*};
}

impl Serializer for ValueSerializer {
    type Ok = Value;
    type Error = Error;
    type SerializeSeq = ArrayBuilder;
    type SerializeTuple = ArrayBuilder;
    type SerializeTupleStruct = ArrayBuilder;
    type SerializeTupleVariant = ArrayBuilder;
    type SerializeMap = ObjectBuilder;
    type SerializeStruct = ObjectBuilder;
    type SerializeStructVariant = ObjectBuilder;

    serialize_scalars!(
        serialize_bool: bool, serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_f32: f32,
        serialize_f64: f64, serialize_str: &str
    );

    fn serialize_char(self, value: char) -> Result<Value> {
        Ok(Value::String(value.into()))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<Value> {
        Ok(value.into())
    }

    fn serialize_none(self) -> Result<Value> {
        Ok(Value::Null)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Value> {
        to_value(value)
    }

    fn serialize_unit(self) -> Result<Value> {
        Ok(Value::Null)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Value> {
        Ok(Value::Null)
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<Value> {
        Ok(variant.into())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<Value> {
        to_value(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Value> {
        Ok(wrap_in_variant(Some(variant), to_value(value)?))
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<ArrayBuilder> {
        Ok(ArrayBuilder::new(len, None))
    }

    fn serialize_tuple(self, len: usize) -> Result<ArrayBuilder> {
        Ok(ArrayBuilder::new(Some(len), None))
    }

    fn serialize_tuple_struct(self, _: &'static str, len: usize) -> Result<ArrayBuilder> {
        Ok(ArrayBuilder::new(Some(len), None))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<ArrayBuilder> {
        Ok(ArrayBuilder::new(Some(len), Some(variant)))
    }

    fn serialize_map(self, len: Option<usize>) -> Result<ObjectBuilder> {
        Ok(ObjectBuilder::new(len, None))
    }

    fn serialize_struct(self, _: &'static str, len: usize) -> Result<ObjectBuilder> {
        Ok(ObjectBuilder::new(Some(len), None))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<ObjectBuilder> {
        Ok(ObjectBuilder::new(Some(len), Some(variant)))
    }
}

macro_rules! impl_serialize_seq {
    ($($kind:ident $method:ident),*) => {$(
        impl ser::$kind for ArrayBuilder {
            type Ok = Value;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                self.add(value)
            }

            fn end(self) -> Result<Value> {
                Ok(self.finish())
            }
        }
    )*};
}

impl_serialize_seq!(
    SerializeSeq serialize_element,
    SerializeTuple serialize_element,
    SerializeTupleStruct serialize_field,
    SerializeTupleVariant serialize_field
);

macro_rules! impl_serialize_struct {
    ($($kind:ident),*) => {$(
        impl ser::$kind for ObjectBuilder {
            type Ok = Value;
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<()> {
                self.add(name.to_owned(), value)
            }

            fn end(self) -> Result<Value> {
                Ok(self.finish())
            }
        }
    )*};
}

impl_serialize_struct!(SerializeStruct, SerializeStructVariant);

impl ser::SerializeMap for ObjectBuilder {
    type Ok = Value;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, name: &T) -> Result<()> {
        self.name = Some(match to_value(name)? {
            Value::String(name) => name,
            name @ (Value::Bool(_) | Value::Number(_)) => name.to_string(),
            _ => return Err(Error::custom("key must be a string")),
        });
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        let name = self.name.take().ok_or_else(|| Error::custom("a value without a key"))?;
        self.add(name, value)
    }

    fn end(self) -> Result<Value> {
        Ok(self.finish())
    }
}
