//! Fast paths for parsing and writing JSON text without serde. Uncommon input and all errors fall back to `serde_json`.

use std::sync::Arc;

use crate::lazy::LazyObject;
use crate::{Map, Number, Result, Value};

/// Maximum nesting depth. Deeper input falls back to `serde_json`, which has the same limit.
const DEPTH_MAX: usize = 127;
/// Integers with up to this many digits fit both `i64` and `u64`.
const DIGITS_MAX: usize = 18;
const ONES: u64 = u64::from_ne_bytes([1; 8]);

/// Sets the top bit of each byte below `bound`. Exact up to the lowest match, and therefore about whether there is one.
fn bytes_below(word: u64, bound: u64) -> u64 {
    word.wrapping_sub(ONES * bound) & !word
}

/// Like [`bytes_below`], for bytes equal to `byte`.
fn bytes_equal(word: u64, byte: u8) -> u64 {
    bytes_below(word ^ (ONES * u64::from(byte)), 1)
}

/// Sets the top bit of each byte that a JSON string must escape: quotes, backslashes and control characters.
fn escape_mask(word: u64) -> u64 {
    (bytes_below(word, 0x20) | bytes_equal(word, b'"') | bytes_equal(word, b'\\')) & (ONES << 7)
}

/// Returns the length of the prefix that needs no escaping in a JSON string.
#[must_use]
pub fn plain_len(bytes: &[u8]) -> usize {
    let mut rest = bytes;
    while let Some((word, after)) = rest.split_first_chunk() {
        let escape_mask = escape_mask(u64::from_le_bytes(*word));
        if escape_mask != 0 {
            return bytes.len() - rest.len() + escape_mask.trailing_zeros() as usize / 8;
        }
        rest = after;
    }
    bytes.len() - rest.len() + rest.iter().take_while(|byte| escape_mask(ONES * u64::from(**byte)) == 0).count()
}

/// Returns whether no byte needs escaping.
fn is_plain(bytes: &[u8]) -> bool {
    let half = |bytes: &[u8; 4]| u64::from(u32::from_le_bytes(*bytes));
    // The last word may overlap the one before it.
    if let Some(last) = bytes.last_chunk() {
        let (words, _) = bytes.as_chunks();
        words.iter().chain([last]).all(|word| escape_mask(u64::from_le_bytes(*word)) == 0)
    } else if let (Some(first), Some(last)) = (bytes.first_chunk(), bytes.last_chunk()) {
        escape_mask(half(first) | half(last) << 32) == 0
    } else {
        bytes.iter().all(|byte| escape_mask(ONES * u64::from(*byte)) == 0)
    }
}

/// Returns the length of the object at the start of `bytes` without validating it, or `None` if it is unterminated.
pub(crate) fn object_len(bytes: &[u8]) -> Option<usize> {
    let mut offset = 0;
    let mut depth = 0_usize;
    loop {
        match bytes.get(offset)? {
            b'"' => offset += string_len(bytes.get(offset + 1..)?)?,
            b'{' => depth += 1,
            b'}' if depth <= 1 => return Some(offset + 1),
            b'}' => depth -= 1,
            _ => {}
        }
        offset += 1;
    }
}

/// Returns the length of a string's remainder, including the closing quote.
fn string_len(bytes: &[u8]) -> Option<usize> {
    let mut offset = 0;
    loop {
        let rest = bytes.get(offset..)?;
        if let Some(word) = rest.first_chunk() {
            let word = u64::from_le_bytes(*word);
            let found = (bytes_equal(word, b'"') | bytes_equal(word, b'\\')) & (ONES << 7);
            if found == 0 {
                offset += 8;
                continue;
            }
            offset += found.trailing_zeros() as usize / 8;
        }
        match bytes.get(offset)? {
            b'"' => return Some(offset + 1),
            b'\\' => offset += 2,
            _ => offset += 1,
        }
    }
}

pub(crate) struct Parser<'a> {
    text: &'a str,
    at: usize,
    /// The shared `text`, if nested objects are to be parsed lazily.
    lazy_source: Option<&'a Arc<str>>,
    /// The next field with this name is parsed eagerly regardless.
    eager_field: &'a str,
}

impl<'a> Parser<'a> {
    /// Creates a parser at offset `at` that leaves nested objects unparsed.
    pub(crate) fn lazy_at(text: &'a Arc<str>, offset: usize) -> Self {
        Self { text, at: offset, lazy_source: Some(text), eager_field: "" }
    }

    /// Parses the object at the current position.
    pub(crate) fn object(&mut self) -> Option<Map> {
        self.fields(DEPTH_MAX - 1)
    }

    /// Parses the entire text as an object, including the object in its field `eager_field`.
    pub(crate) fn root_object(&mut self, eager_field: &'a str) -> Option<Map> {
        self.eager_field = eager_field;
        let fields = (self.peek()? == b'{').then(|| self.object())??;
        self.peek().is_none().then_some(fields)
    }

    fn peek(&mut self) -> Option<u8> {
        let bytes = self.text.as_bytes();
        while let Some(b' ' | b'\n' | b'\t' | b'\r') = bytes.get(self.at) {
            self.at += 1;
        }
        bytes.get(self.at).copied()
    }

    fn accept(&mut self, expected: u8) -> Option<()> {
        (self.peek()? == expected).then(|| self.at += 1)
    }

    /// Parses the string whose opening quote is at the current position.
    fn string(&mut self) -> Option<String> {
        let start = self.at + 1;
        self.at = start + plain_len(&self.text.as_bytes()[start..]);
        match self.text.as_bytes().get(self.at)? {
            b'"' => {
                self.at += 1;
                Some(self.text.get(start..self.at - 1)?.to_owned())
            }
            b'\\' => self.escaped(start),
            _ => None,
        }
    }

    fn escaped(&mut self, start: usize) -> Option<String> {
        self.at = start + string_len(self.text.as_bytes().get(start..)?)?;
        serde_json::from_str(self.text.get(start - 1..self.at)?).ok()
    }

    fn number(&mut self) -> Option<Number> {
        let rest = &self.text[self.at..];
        let len =
            rest.bytes().take_while(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E')).count();
        self.at += len;
        let text = &rest[..len];
        let is_integer = len <= DIGITS_MAX && text.bytes().all(|byte| byte.is_ascii_digit());
        if is_integer && (len == 1 || !text.starts_with('0')) {
            return Some(text.bytes().fold(0, |number, digit| number * 10 + u64::from(digit - b'0')).into());
        }
        serde_json::from_str(text).ok()
    }

    fn word(&mut self, word: &str, value: Value) -> Option<Value> {
        self.text[self.at..].starts_with(word).then(|| {
            self.at += word.len();
            value
        })
    }

    fn value(&mut self, depth: usize) -> Option<Value> {
        match self.peek()? {
            b'"' => self.string().map(Value::String),
            b'{' => self.lazy().or_else(|| self.fields(depth.checked_sub(1)?)).map(Value::Object),
            b'[' => self.list(depth.checked_sub(1)?),
            b't' => self.word("true", Value::Bool(true)),
            b'f' => self.word("false", Value::Bool(false)),
            b'n' => self.word("null", Value::Null),
            b'-' | b'0'..=b'9' => self.number().map(Value::Number),
            _ => None,
        }
    }

    fn lazy(&mut self) -> Option<Map> {
        let lazy = LazyObject::find(self.lazy_source?, self.at)?;
        self.at = lazy.end();
        Some(Map::lazy(lazy))
    }

    fn fields(&mut self, depth: usize) -> Option<Map> {
        self.at += 1;
        let mut fields = Map::new();
        if self.accept(b'}').is_some() {
            return Some(fields);
        }
        loop {
            if self.peek()? != b'"' {
                return None;
            }
            let name = self.string()?;
            self.accept(b':')?;
            let value = if !self.eager_field.is_empty() && name == self.eager_field && self.peek()? == b'{' {
                self.eager_field = "";
                self.fields(depth.checked_sub(1)?).map(Value::Object)
            } else {
                self.value(depth)
            };
            fields.insert(name, value?);
            if self.accept(b',').is_none() {
                self.accept(b'}')?;
                return Some(fields);
            }
        }
    }

    fn list(&mut self, depth: usize) -> Option<Value> {
        self.at += 1;
        let mut items = Vec::new();
        if self.accept(b']').is_some() {
            return Some(Value::Array(items));
        }
        loop {
            items.push(self.value(depth)?);
            if self.accept(b',').is_none() {
                self.accept(b']')?;
                return Some(Value::Array(items));
            }
        }
    }
}

/// Appends `text` to `out` as a quoted JSON string.
pub fn write_str(out: &mut Vec<u8>, text: &str) {
    if !is_plain(text.as_bytes()) {
        return serde_json::to_writer(out, text).expect("writing to a Vec cannot fail");
    }
    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

impl Value {
    /// Parses JSON. Equivalent to [`from_slice`](crate::from_slice), but faster.
    ///
    /// # Errors
    /// If `text` is not valid JSON.
    pub fn read(text: &[u8]) -> Result<Self> {
        let parsed = std::str::from_utf8(text).ok().and_then(|text| {
            let mut reader = Parser { text, at: 0, lazy_source: None, eager_field: "" };
            let value = reader.value(DEPTH_MAX)?;
            reader.peek().is_none().then_some(value)
        });
        parsed.map_or_else(|| serde_json::from_slice(text), Ok)
    }

    /// Appends compact JSON to `out`, the same as [`to_vec`](crate::to_vec) produces.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.extend_from_slice(b"null"),
            Self::Bool(true) => out.extend_from_slice(b"true"),
            Self::Bool(false) => out.extend_from_slice(b"false"),
            Self::Number(number) => serde_json::to_writer(out, number).expect("writing to a Vec cannot fail"),
            Self::String(text) => write_str(out, text),
            Self::Array(items) => {
                out.push(b'[');
                for (offset, item) in items.iter().enumerate() {
                    if offset > 0 {
                        out.push(b',');
                    }
                    item.write(out);
                }
                out.push(b']');
            }
            Self::Object(fields) => {
                if let Some(text) = fields.text() {
                    return out.extend_from_slice(text.as_bytes());
                }
                out.push(b'{');
                for (offset, (name, value)) in fields.iter().enumerate() {
                    if offset > 0 {
                        out.push(b',');
                    }
                    write_str(out, name);
                    out.push(b':');
                    value.write(out);
                }
                out.push(b'}');
            }
        }
    }
}
