//! `FieldsV1`: `{"f:spec": {"f:containers": {"k:{\"name\":\"a\"}": {".": {}, "f:image": {}}}}}`.

use std::borrow::Cow;

use coracle_api_meta::{Map, Value, go_quote};
use coracle_api_schema::{Scanner, Token};

use super::{FieldSet, PathElement};
use crate::ManagedFieldsError;

impl FieldSet {
    /// Returns the wire form, in upstream's order.
    #[must_use]
    pub fn to_value(&self) -> Value {
        let mut text = Vec::with_capacity(256);
        self.write(false, &mut text);
        Value::lazy_object(std::str::from_utf8(&text).expect("field names are UTF-8"))
    }

    fn write(&self, is_member: bool, out: &mut Vec<u8>) {
        out.push(b'{');
        if is_member && !(self.members.is_empty() && self.children.is_empty()) {
            out.extend_from_slice(b"\".\":{}");
        }
        let mut members = self.members.iter().peekable();
        let mut children = self.children.iter().peekable();
        loop {
            let order = match (members.peek(), children.peek()) {
                (None, None) => return out.push(b'}'),
                (Some(_), None) => std::cmp::Ordering::Less,
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (Some(member), Some((element, _))) => (*member).cmp(element),
            };
            let member = if order.is_le() { members.next() } else { None };
            let child = if order.is_ge() { children.next() } else { None };
            let Some(element) = child.map(|(element, _)| element).or(member) else { continue };
            if !out.ends_with(b"{") {
                out.push(b',');
            }
            write_element(element, out);
            out.push(b':');
            match child {
                Some((_, set)) => set.write(member.is_some(), out),
                None => out.extend_from_slice(b"{}"),
            }
        }
    }

    /// Parses the wire form. Elements of unknown type are skipped, as upstream does.
    ///
    /// # Errors
    /// Returns upstream's message if an element is malformed.
    pub fn from_value(value: &Value) -> Result<Self, ManagedFieldsError> {
        let lazy_text = value.as_object().and_then(Map::text);
        let text = lazy_text.map_or_else(|| Cow::Owned(value.to_string()), Cow::Borrowed);
        Ok(read(&mut Scanner::new(text.as_bytes())).map_err(ManagedFieldsError)?.0)
    }
}

/// Parses a node into its descendants and whether the node itself is a member.
fn read(scanner: &mut Scanner<'_>) -> Result<(FieldSet, bool), String> {
    match scanner.token()? {
        Token::Object => {}
        Token::Null => return Ok(scanner.word("null").map(|()| (FieldSet::new(), true))?),
        _ => return Err("expect { or n".to_owned()),
    }
    let mut set = FieldSet::new();
    let mut out_of_order = Vec::new();
    let mut is_member = false;
    scanner.each(b'}', |scanner| {
        let key = scanner.key()?;
        is_member |= key == ".";
        let Some(element) = (if key == "." { None } else { read_element(&key)? }) else {
            return scanner.skip().map_err(String::from);
        };
        let (below, child_is_member) = read(scanner)?;
        if set.ends_before(&element) {
            set.add(element, below, child_is_member);
        } else {
            out_of_order.push((element, below, child_is_member));
        }
        Ok(())
    })?;
    // Upstream writes elements sorted, but other clients may not.
    out_of_order.sort_by(|(left, ..), (right, ..)| left.cmp(right));
    let mut rest = FieldSet::new();
    out_of_order.into_iter().for_each(|(element, below, is_member)| rest.add(element, below, is_member));
    set.union_with(rest);
    let is_leaf = set.members.is_empty() && set.children.is_empty();
    Ok((set, is_member || is_leaf))
}

fn read_element(text: &str) -> Result<Option<PathElement>, String> {
    if text.len() < 2 {
        return Err("key must be 2 characters long:".to_owned());
    }
    if text.as_bytes().get(1) != Some(&b':') {
        return Err(format!("missing colon: {text}"));
    }
    let rest = text.get(2..).unwrap_or_default();
    let json = |rest: &str| coracle_json::from_str::<Value>(rest).map_err(|error| error.to_string());
    match text.as_bytes().first() {
        Some(b'f') => Ok(Some(PathElement::Field(rest.to_owned()))),
        Some(b'v') => Ok(Some(PathElement::Value(json(rest)?))),
        Some(b'i') => match rest.parse() {
            Ok(index) => Ok(Some(PathElement::Index(index))),
            Err(_) => Err(format!("strconv.Atoi: parsing {}: invalid syntax", go_quote(rest))),
        },
        Some(b'k') => match json(rest)? {
            Value::Object(map) => {
                let mut fields: Vec<(String, Value)> = map.into_iter().collect();
                fields.sort_by(|left, right| left.0.cmp(&right.0));
                Ok(Some(PathElement::Key(fields)))
            }
            _ => Err("expect { or n".to_owned()),
        },
        _ => Ok(None),
    }
}

pub(crate) fn write_element(element: &PathElement, out: &mut Vec<u8>) {
    match element {
        PathElement::Field(name) if coracle_json::plain_len(name.as_bytes()) == name.len() => {
            out.extend_from_slice(b"\"f:");
            out.extend_from_slice(name.as_bytes());
            out.push(b'"');
        }
        PathElement::Key(fields) if fields.iter().all(|(name, value)| is_simple(name) && is_simple_value(value)) => {
            out.extend_from_slice(b"\"k:{");
            for (index, (name, value)) in fields.iter().enumerate() {
                out.extend((index > 0).then_some(b','));
                write_nested_string(name, out);
                out.push(b':');
                match value.as_str() {
                    Some(text) => write_nested_string(text, out),
                    None => value.write(out),
                }
            }
            out.extend_from_slice(b"}\"");
        }
        other => coracle_json::write_str(out, &element_text(other)),
    }
}

/// Returns whether a string needs no escaping in JSON, including Go's HTML escaping.
fn is_simple(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'/' | b':'))
}

fn is_simple_value(value: &Value) -> bool {
    value.is_number() || value.as_str().is_some_and(is_simple)
}

/// Writes a simple string as JSON nested inside a JSON string.
fn write_nested_string(text: &str, out: &mut Vec<u8>) {
    for part in ["\\\"", text, "\\\""] {
        out.extend_from_slice(part.as_bytes());
    }
}

fn element_text(element: &PathElement) -> String {
    match element {
        PathElement::Field(name) => ["f:", name].concat(),
        PathElement::Key(fields) => {
            let mut text = String::from("k:{");
            for (index, (name, value)) in fields.iter().enumerate() {
                if index > 0 {
                    text.push(',');
                }
                text.push_str(&Value::from(name.as_str()).to_string());
                text.push(':');
                text.push_str(&json_text(value));
            }
            text.push('}');
            text
        }
        PathElement::Value(value) => format!("v:{}", json_text(value)),
        PathElement::Index(index) => format!("i:{index}"),
    }
}

/// Serializes JSON as Go does, escaping `<`, `>` and `&` in strings.
fn json_text(value: &Value) -> String {
    let text = value.to_string();
    if text.contains(['<', '>', '&', '\u{2028}', '\u{2029}']) {
        let text = text.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026");
        return text.replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_fast_path_matches_general_path() {
        let values: [Value; 7] =
            ["web".into(), "".into(), 80.into(), 0.5.into(), "a<b".into(), "\"".into(), true.into()];
        for (one, other) in values.iter().flat_map(|one| values.iter().map(move |other| (one, other))) {
            let key = PathElement::Key(vec![("name".to_owned(), one.clone()), ("port".to_owned(), other.clone())]);
            let mut written = Vec::new();
            write_element(&key, &mut written);
            assert_eq!(Value::read(&written).expect("JSON"), element_text(&key));
        }
    }
}
