//! Encodes OpenAPI documents as gnostic protobuf messages, which client-go can request.
//!
//! Source: `github.com/google/gnostic-models`, whose `.proto` files define the field numbers.

pub mod v2;
pub mod v3;
mod yaml;

use coracle_api_meta::{Map, ObjectExt as _, Value};

use crate::proto::wire;

type Bytes = Vec<u8>;

/// Writes a message if the value is an object.
fn message(number: u32, value: &Value, out: &mut Bytes, write: impl FnOnce(&Value, &mut Bytes)) {
    if value.is_object() {
        let mut inner = Vec::new();
        write(value, &mut inner);
        wire::bytes(number, &inner, out);
    }
}

/// Writes the fields of an object as repeated pairs of name and message.
fn named(number: u32, value: &Value, out: &mut Bytes, write: impl Fn(&Value, &mut Bytes)) {
    for (name, value) in value.as_object().unwrap_or(&Map::new()) {
        let mut pair = Vec::new();
        let mut inner = Vec::new();
        write(value, &mut inner);
        wire::bytes(1, name.as_bytes(), &mut pair);
        wire::bytes(2, &inner, &mut pair);
        wire::bytes(number, &pair, out);
    }
}

fn extensions(number: u32, value: &Value, out: &mut Bytes) {
    for (name, value) in value.as_object().unwrap_or(&Map::new()).iter().filter(|(name, _)| name.starts_with("x-")) {
        let mut pair = Vec::new();
        wire::bytes(1, name.as_bytes(), &mut pair);
        any(2, Some(value), &mut pair);
        wire::bytes(number, &pair, out);
    }
}

/// Writes an `Any`, which holds YAML.
fn any(number: u32, value: Option<&Value>, out: &mut Bytes) {
    if let Some(value) = value {
        let mut inner = Vec::new();
        wire::bytes(2, yaml::document(value).as_bytes(), &mut inner);
        wire::bytes(number, &inner, out);
    }
}

fn text(number: u32, value: &Value, out: &mut Bytes) {
    if let Some(text) = value.as_str().filter(|text| !text.is_empty()) {
        wire::bytes(number, text.as_bytes(), out);
    }
}

fn texts(number: u32, value: &Value, out: &mut Bytes) {
    for item in value.items().iter().filter_map(Value::as_str) {
        wire::bytes(number, item.as_bytes(), out);
    }
}

fn boolean(number: u32, value: &Value, out: &mut Bytes) {
    if *value == true {
        wire::varint(number, 1, out);
    }
}
