//! Reads an object's identity and resource version from the start of its JSON without decoding the rest.

use std::borrow::Cow;
use std::ops::Range;

/// The first fields of `metadata`, in the order that every API server writes them.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Peek<'a> {
    pub name: &'a str,
    pub namespace: &'a str,
    pub uid: &'a str,
    pub resource_version: &'a str,
}

impl<'a> Peek<'a> {
    /// Returns `None` if the JSON is not laid out as API servers write it.
    pub(crate) fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut cursor = Cursor { bytes };
        cursor.expect(b'{')?;
        loop {
            match cursor.key()? {
                "kind" | "apiVersion" => drop(cursor.string()?),
                "metadata" => return cursor.metadata(),
                _ => return None,
            }
            cursor.expect(b',')?;
        }
    }
}

/// Strips `metadata.managedFields`, which is often half of an object and which no cache needs. JSON with an unexpected
/// layout is returned unchanged.
pub(crate) fn without_managed_fields(bytes: &[u8]) -> Cow<'_, [u8]> {
    match (Cursor { bytes }).managed_fields() {
        Some(range) => [&bytes[..range.start], &bytes[range.end..]].concat().into(),
        None => bytes.into(),
    }
}

struct Cursor<'a> {
    bytes: &'a [u8],
}

impl<'a> Cursor<'a> {
    fn expect(&mut self, byte: u8) -> Option<()> {
        let (first, rest) = self.bytes.split_first()?;
        self.bytes = rest;
        (*first == byte).then_some(())
    }

    /// Reads a string that has no escapes.
    fn string(&mut self) -> Option<&'a str> {
        self.expect(b'"')?;
        let end = self.bytes.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
        let (text, rest) = self.bytes.split_at_checked(end)?;
        self.bytes = rest;
        self.expect(b'"')?;
        std::str::from_utf8(text).ok()
    }

    fn key(&mut self) -> Option<&'a str> {
        let key = self.string()?;
        self.expect(b':')?;
        Some(key)
    }

    /// Skips a value.
    fn skip(&mut self) -> Option<()> {
        let mut depth = 0_usize;
        loop {
            let (first, rest) = self.bytes.split_first()?;
            self.bytes = rest;
            match first {
                b'"' => self.skip_string()?,
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth = depth.checked_sub(1)?,
                _ => {}
            }
            if depth == 0 && matches!(self.bytes.first()?, b',' | b'}' | b']') {
                return Some(());
            }
        }
    }

    /// Skips the rest of a string.
    fn skip_string(&mut self) -> Option<()> {
        loop {
            let end = self.bytes.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
            let is_end = self.bytes[end] == b'"';
            self.bytes = self.bytes.get(end + if is_end { 1 } else { 2 }..)?;
            if is_end {
                return Some(());
            }
        }
    }

    /// Returns the byte range of the field, including the comma to remove with it.
    fn managed_fields(&mut self) -> Option<Range<usize>> {
        let total = self.bytes.len();
        self.expect(b'{')?;
        while self.key()? != "metadata" {
            self.skip()?;
            self.expect(b',')?;
        }
        self.expect(b'{')?;
        loop {
            let start = total - self.bytes.len();
            let is_match = self.key()? == "managedFields";
            self.skip()?;
            let end = total - self.bytes.len();
            let is_last = self.bytes.first() != Some(&b',');
            if is_match {
                return Some(if is_last { start - 1..end } else { start..end + 1 });
            }
            self.expect(b',')?;
        }
    }

    fn metadata(&mut self) -> Option<Peek<'a>> {
        let mut peek = Peek::default();
        self.expect(b'{')?;
        loop {
            match self.key()? {
                "name" => peek.name = self.string()?,
                "generateName" | "selfLink" => drop(self.string()?),
                "namespace" => peek.namespace = self.string()?,
                "uid" => peek.uid = self.string()?,
                "resourceVersion" => {
                    peek.resource_version = self.string()?;
                    return (!peek.name.is_empty() && !peek.uid.is_empty()).then_some(peek);
                }
                _ => return None,
            }
            self.expect(b',')?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: Option<(&str, &str, &str, &str)>) {
        let peek = Peek::read(text.as_bytes());
        let found = peek.map(|peek| (peek.name, peek.namespace, peek.uid, peek.resource_version));
        assert_eq!(found, expected, "{text}");
    }

    #[test]
    fn reads_identity_from_prefix() {
        check(
            r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a","generateName":"x","namespace":"b","uid":"u","resourceVersion":"7","labels":{}},"spec":{}}"#,
            Some(("a", "b", "u", "7")),
        );
        check(r#"{"metadata":{"name":"a","uid":"u","resourceVersion":"7"}}"#, Some(("a", "", "u", "7")));
        check(r#"{"metadata":{"resourceVersion":"7","creationTimestamp":null}}"#, None);
        check(r#"{"metadata":{"name":"a\"","uid":"u","resourceVersion":"7"}}"#, None);
        check(r#"{"spec":{},"metadata":{"name":"a","uid":"u","resourceVersion":"7"}}"#, None);
        check(r#"{ "metadata":{}}"#, None);
        check(r#"{"metadata":{"name":"a","uid":"u"#, None);
        check("", None);
    }

    #[test]
    fn strips_only_managed_fields() {
        let check = |text: &str, expected: &str| {
            let stripped = without_managed_fields(text.as_bytes());
            assert_eq!(std::str::from_utf8(&stripped), Ok(expected), "{text}");
        };
        let managed = r#""managedFields":[{"fieldsV1":{"k:{\"a\":\"]\\\"}":{}},"n":1}]"#;
        check(
            &format!(r#"{{"kind":"A","metadata":{{"name":"a",{managed}}},"spec":{{}}}}"#),
            r#"{"kind":"A","metadata":{"name":"a"},"spec":{}}"#,
        );
        check(
            &format!(r#"{{"spec":[1,{{"a":"}}"}}],"metadata":{{"name":"a",{managed},"x":null}}}}"#),
            r#"{"spec":[1,{"a":"}"}],"metadata":{"name":"a","x":null}}"#,
        );
        for unchanged in [
            format!(r#"{{"metadata":{{"name":"a"}},"template":{{"metadata":{{"name":"b",{managed}}}}}}}"#),
            r#"{"metadata":{"annotations":{"managedFields":"[]"}}}"#.to_owned(),
            format!(r#"{{ "metadata":{{"name":"a",{managed}}}}}"#),
            r#"{"metadata":{"name":"a","managedFields":[{"#.to_owned(),
            String::new(),
        ] {
            check(&unchanged, &unchanged);
        }
    }
}
