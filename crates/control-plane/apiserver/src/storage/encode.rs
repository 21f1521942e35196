//! Encodes objects for storage, leaving a gap for the store to insert the resource version.

use coracle_api_meta::{Map, Value};
use coracle_store::Content;

/// Order of the fields of `metadata`. Source: `metav1.ObjectMeta`.
const META_FIELDS: [&str; 12] = [
    "name",
    "generateName",
    "namespace",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "labels",
    "annotations",
    "ownerReferences",
];

/// Enough for most objects. The store copies the result into an allocation of the exact size.
const INITIAL_CAPACITY: usize = 4096;

/// Encodes an object: `kind` and `apiVersion` first, metadata in upstream's order, and the other fields in their own.
pub(crate) fn content(object: &Value) -> Content {
    let mut out = Vec::with_capacity(INITIAL_CAPACITY);
    let mut revision_at = None;
    out.push(b'{');
    for field in ["kind", "apiVersion"] {
        if let Some(value) = object.get(field) {
            put_field(&mut out, field, value);
        }
    }
    separate(&mut out);
    out.extend_from_slice(b"\"metadata\":");
    let empty = Map::new();
    let meta = object.get("metadata").and_then(Value::as_object).unwrap_or(&empty);
    put_meta(&mut out, meta, &mut revision_at);
    for (field, value) in object.as_object().into_iter().flatten() {
        if !matches!(field.as_str(), "kind" | "apiVersion" | "metadata") {
            put_field(&mut out, field, value);
        }
    }
    out.push(b'}');
    Content { bytes: escape_line_separators(out, &mut revision_at).into(), revision_at }
}

/// Escapes U+2028 and U+2029 as Go does, because some clients split watch streams at them. They can occur in names,
/// which moves `revision_at`.
fn escape_line_separators(json: Vec<u8>, revision_at: &mut Option<usize>) -> Vec<u8> {
    const FIRST_BYTE: u8 = 0xe2;
    if !json.contains(&FIRST_BYTE) {
        return json;
    }
    let escape = |part: &[u8]| {
        let text = String::from_utf8_lossy(part);
        text.replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029").into_bytes()
    };
    let (before, after) = json.split_at(revision_at.unwrap_or(0));
    let mut out = escape(before);
    *revision_at = revision_at.map(|_| out.len());
    out.append(&mut escape(after));
    out
}

fn put_meta(out: &mut Vec<u8>, meta: &Map, revision_at: &mut Option<usize>) {
    out.push(b'{');
    for field in META_FIELDS {
        if field == "resourceVersion" {
            separate(out);
            out.extend_from_slice(b"\"resourceVersion\":\"");
            *revision_at = Some(out.len());
            out.push(b'"');
            continue;
        }
        let Some(value) = meta.get(field) else { continue };
        match (field, value) {
            (_, Value::Null) => {}
            ("labels" | "annotations", Value::Object(map)) => put_sorted(out, field, map),
            _ => put_field(out, field, value),
        }
    }
    for (field, value) in meta {
        if !META_FIELDS.contains(&field.as_str()) && !value.is_null() {
            put_field(out, field, value);
        }
    }
    out.push(b'}');
}

fn put_sorted(out: &mut Vec<u8>, field: &str, map: &Map) {
    if map.is_empty() {
        return;
    }
    let mut sorted: Vec<(&String, &Value)> = map.iter().collect();
    sorted.sort_by_key(|(key, _)| *key);
    put_key(out, field);
    out.push(b'{');
    for (key, value) in sorted {
        put_field(out, key, value);
    }
    out.push(b'}');
}

fn separate(out: &mut Vec<u8>) {
    if !matches!(out.last(), None | Some(b'{')) {
        out.push(b',');
    }
}

fn put_key(out: &mut Vec<u8>, key: &str) {
    separate(out);
    coracle_json::write_str(out, key);
    out.push(b':');
}

fn put_field(out: &mut Vec<u8>, key: &str, value: &Value) {
    put_key(out, key);
    value.write(out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn escapes_unicode_line_separators() {
        let object = json!({"metadata": {"name": "n"}, "data": {"a": "one\u{2028}two\u{2029}three\u{2027}€"}});
        let text = content(&object).bytes;
        let text = std::str::from_utf8(&text).expect("utf-8");
        assert!(text.ends_with("\"one\\u2028two\\u2029three\u{2027}€\"}}"), "{text}");
        assert_eq!(Value::read(text.as_bytes()).expect("JSON")["data"], object["data"]);
    }

    #[test]
    fn revision_offset_accounts_for_escapes() {
        let object = json!({"metadata": {"name": "one\u{2028}two\u{2029}", "labels": {"a": "\u{2028}"}}});
        let content = content(&object);
        let at = content.revision_at.expect("an offset");
        let text = std::str::from_utf8(&content.bytes).expect("utf-8");
        assert!(text[..at].ends_with("\"resourceVersion\":\"") && text[at..].starts_with("\","), "{text}");
    }

    #[test]
    fn orders_metadata_and_reserves_the_revision() {
        let object = json!({"spec": {"b": 1, "a": {}}, "apiVersion": "v1", "metadata": {"labels": {"z": "1", "a": "2"},
            "resourceVersion": "7", "name": "n", "finalizers": ["x"], "creationTimestamp": null}, "kind": "Pod"});
        let content = content(&object);
        let text = String::from_utf8(content.bytes.to_vec()).expect("utf-8");
        assert_eq!(
            text,
            r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"n","resourceVersion":"","labels":{"a":"2","z":"1"},"finalizers":["x"]},"spec":{"b":1,"a":{}}}"#
        );
        let at = content.revision_at.expect("an offset");
        assert_eq!(&text[at - 1..=at], "\"\"");
    }
}
