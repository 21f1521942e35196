//! `openapi.v3.Document`. Source: `openapiv3/OpenAPIv3.proto`.
//!
//! Where either a message or a reference is allowed, a wrapper holds the message in field 1 or the reference in field
//! 2.

use coracle_api_meta::{ObjectExt as _, Value};

use super::{Bytes, any, boolean, extensions, message, named, text, texts};
use crate::proto::wire;

/// Encodes the document of one group and version.
#[must_use]
pub fn encode(document: &Value) -> Bytes {
    let mut out = Vec::new();
    text(1, &document["openapi"], &mut out);
    message(2, &document["info"], &mut out, |info, out| {
        text(1, &info["title"], out);
        text(2, &info["description"], out);
        text(6, &info["version"], out);
    });
    message(4, &document["paths"], &mut out, |paths, out| named(1, paths, out, path_item));
    message(5, &document["components"], &mut out, |components, out| {
        message(1, &components["schemas"], out, |schemas, out| named(1, schemas, out, schema_or_reference));
        message(7, &components["securitySchemes"], out, |schemes, out| {
            named(1, schemes, out, |scheme, out| message(1, scheme, out, security_scheme));
        });
    });
    out
}

fn security_scheme(scheme: &Value, out: &mut Bytes) {
    for (number, key) in [(1, "type"), (2, "description"), (3, "name"), (4, "in")] {
        text(number, &scheme[key], out);
    }
}

fn path_item(item: &Value, out: &mut Bytes) {
    let methods = [(4, "get"), (5, "put"), (6, "post"), (7, "delete"), (8, "options"), (9, "head"), (10, "patch")];
    for (number, method) in methods {
        message(number, &item[method], out, operation);
    }
    parameters(13, item, out);
}

fn operation(operation: &Value, out: &mut Bytes) {
    texts(1, &operation["tags"], out);
    text(3, &operation["description"], out);
    text(5, &operation["operationId"], out);
    parameters(6, operation, out);
    message(7, &operation["requestBody"], out, |body, out| {
        message(1, body, out, |body, out| {
            media_types(2, &body["content"], out);
            boolean(3, &body["required"], out);
        });
    });
    message(8, &operation["responses"], out, |responses, out| {
        named(2, responses, out, |response, out| {
            message(1, response, out, |response, out| {
                text(1, &response["description"], out);
                media_types(3, &response["content"], out);
            });
        });
    });
    extensions(13, operation, out);
}

fn media_types(number: u32, content: &Value, out: &mut Bytes) {
    message(number, content, out, |content, out| {
        named(1, content, out, |media, out| message(1, &media["schema"], out, schema_or_reference));
    });
}

fn parameters(number: u32, owner: &Value, out: &mut Bytes) {
    for parameter in owner["parameters"].items() {
        message(number, parameter, out, |parameter, out| {
            message(1, parameter, out, |parameter, out| {
                text(1, &parameter["name"], out);
                text(2, &parameter["in"], out);
                text(3, &parameter["description"], out);
                boolean(4, &parameter["required"], out);
                message(10, &parameter["schema"], out, schema_or_reference);
            });
        });
    }
}

fn schema_or_reference(value: &Value, out: &mut Bytes) {
    if value["$ref"].is_string() {
        message(2, value, out, |reference, out| text(1, &reference["$ref"], out));
    } else {
        message(1, value, out, schema);
    }
}

fn schema(schema_value: &Value, out: &mut Bytes) {
    let value = schema_value;
    for (number, key) in [(1, "nullable"), (12, "exclusiveMaximum"), (14, "exclusiveMinimum"), (20, "uniqueItems")] {
        boolean(number, &value[key], out);
    }
    message(6, &value["externalDocs"], out, |docs, out| {
        text(1, &docs["description"], out);
        text(2, &docs["url"], out);
    });
    any(7, value.get("example"), out);
    for (number, key) in [(9, "title"), (17, "pattern"), (25, "type"), (34, "description"), (35, "format")] {
        text(number, &value[key], out);
    }
    for (number, key) in [(10, "multipleOf"), (11, "maximum"), (13, "minimum")] {
        if let Some(float) = value[key].as_f64() {
            wire::fixed64(number, float.to_le_bytes(), out);
        }
    }
    let sizes = [
        (15, "maxLength"),
        (16, "minLength"),
        (18, "maxItems"),
        (19, "minItems"),
        (21, "maxProperties"),
        (22, "minProperties"),
    ];
    for (number, key) in sizes {
        if let Some(size) = value[key].as_u64() {
            wire::varint(number, size, out);
        }
    }
    texts(23, &value["required"], out);
    for allowed in value["enum"].items() {
        any(24, Some(allowed), out);
    }
    for (number, key) in [(26, "allOf"), (27, "oneOf"), (28, "anyOf")] {
        for part in value[key].items() {
            message(number, part, out, schema_or_reference);
        }
    }
    message(29, &value["not"], out, schema);
    message(30, &value["items"], out, |item, out| message(1, item, out, schema_or_reference));
    message(31, &value["properties"], out, |properties, out| named(1, properties, out, schema_or_reference));
    match &value["additionalProperties"] {
        Value::Bool(allowed) => {
            let mut item = Vec::new();
            wire::varint(2, u64::from(*allowed), &mut item);
            wire::bytes(32, &item, out);
        }
        additional => message(32, additional, out, |additional, out| message(1, additional, out, schema_or_reference)),
    }
    if let Some(default) = value.get("default") {
        wire::bytes(33, &default_type(default), out);
    }
    extensions(36, value, out);
}

/// Encodes a default. Only scalars are representable; other values give an empty message.
fn default_type(default: &Value) -> Bytes {
    let mut out = Vec::new();
    match default {
        Value::Bool(set) => wire::varint(2, u64::from(*set), &mut out),
        Value::String(text) => wire::bytes(3, text.as_bytes(), &mut out),
        other => {
            if let Some(number) = other.as_f64() {
                wire::fixed64(1, number.to_le_bytes(), &mut out);
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn encoding_matches_gnostic() {
        let document = json!({ "openapi": "3.0.0", "components": { "schemas": { "a": {
            "type": "object", "default": {}, "properties": { "b": { "$ref": "#/c" }, "d": { "default": false } } } } } });
        let bytes = encode(&document);
        let has =
            |part: &[u8]| assert!(bytes.windows(part.len()).any(|window| window == part), "{part:x?} in {bytes:x?}");
        // Document: openapi = 1, components = 5 { schemas = 1 }.
        assert!(bytes.starts_with(b"\x0a\x053.0.0\x2a"), "{bytes:x?}");
        // Schema: type = 25, default = 33, which only scalars fill.
        has(b"\xca\x01\x06object");
        has(b"\x8a\x02\x00");
        has(b"\x8a\x02\x02\x10\x00");
        // SchemaOrReference: reference = 2 { _ref = 1 }.
        has(b"\x0a\x01b\x12\x07\x12\x05\x0a\x03#/c");
    }
}
