//! Trees from text and to text, quicker than by way of serde: what is usual is read and written here, and the rest,
//! mistakes included, is left to `serde_json`.

use std::sync::Arc;

use crate::unread::Unread;
use crate::{Map, Number, Result, Value};

/// Lists and objects inside each other. Deeper ones are `serde_json`'s, which has the same limit.
const DEPTH_MAX: usize = 127;
/// Digits of whole numbers that fit into every type.
const DIGITS_MAX: usize = 18;
const EACH: u64 = u64::from_ne_bytes([1; 8]);

/// The top bits of bytes below `bound`: right up to the lowest one, and so right about whether there is any.
fn below(word: u64, bound: u64) -> u64 {
    word.wrapping_sub(EACH * bound) & !word
}

/// As [`below`], of bytes that are `byte`.
fn is(word: u64, byte: u8) -> u64 {
    below(word ^ (EACH * u64::from(byte)), 1)
}

/// The top bits of bytes that do not stand for themselves in a JSON string: quotes, backslashes, control characters.
fn special(word: u64) -> u64 {
    (below(word, 0x20) | is(word, b'"') | is(word, b'\\')) & (EACH << 7)
}

/// Bytes at the start that stand in a JSON string as they are.
#[must_use]
pub fn plain_len(bytes: &[u8]) -> usize {
    let mut rest = bytes;
    while let Some((word, after)) = rest.split_first_chunk() {
        let special = special(u64::from_le_bytes(*word));
        if special != 0 {
            return bytes.len() - rest.len() + special.trailing_zeros() as usize / 8;
        }
        rest = after;
    }
    bytes.len() - rest.len() + rest.iter().take_while(|byte| special(EACH * u64::from(**byte)) == 0).count()
}

/// Whether all of it stands in a JSON string as it is.
fn is_plain(bytes: &[u8]) -> bool {
    let half = |bytes: &[u8; 4]| u64::from(u32::from_le_bytes(*bytes));
    // The last bytes are looked at in one piece with some before them.
    if let Some(last) = bytes.last_chunk() {
        let (words, _) = bytes.as_chunks();
        words.iter().chain([last]).all(|word| special(u64::from_le_bytes(*word)) == 0)
    } else if let (Some(first), Some(last)) = (bytes.first_chunk(), bytes.last_chunk()) {
        special(half(first) | half(last) << 32) == 0
    } else {
        bytes.iter().all(|byte| special(EACH * u64::from(*byte)) == 0)
    }
}

/// Bytes of the object that `bytes` starts with. Its text is taken for JSON; `None` when it has no end.
pub(crate) fn object_len(bytes: &[u8]) -> Option<usize> {
    let (mut at, mut depth) = (0, 0_usize);
    loop {
        match bytes.get(at)? {
            b'"' => at += string_len(bytes.get(at + 1..)?)?,
            b'{' => depth += 1,
            b'}' if depth <= 1 => return Some(at + 1),
            b'}' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
}

/// Bytes up to the quote that ends a string, with it.
fn string_len(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    loop {
        let rest = bytes.get(at..)?;
        if let Some(word) = rest.first_chunk() {
            let word = u64::from_le_bytes(*word);
            let found = (is(word, b'"') | is(word, b'\\')) & (EACH << 7);
            if found == 0 {
                at += 8;
                continue;
            }
            at += found.trailing_zeros() as usize / 8;
        }
        match bytes.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

pub(crate) struct Reader<'a> {
    text: &'a str,
    at: usize,
    /// `text`, when objects inside are to stay unread.
    kept: Option<&'a Arc<str>>,
    /// The next field of this name does not.
    known: &'a str,
}

impl<'a> Reader<'a> {
    /// At a place in a text whose objects stay unread.
    pub(crate) fn inside(text: &'a Arc<str>, at: usize) -> Self {
        Self { text, at, kept: Some(text), known: "" }
    }

    /// The fields of an object that comes next.
    pub(crate) fn object(&mut self) -> Option<Map> {
        self.fields(DEPTH_MAX - 1)
    }

    /// The fields of the object that the text is, and of the one in its field `known`.
    pub(crate) fn whole_object(&mut self, known: &'a str) -> Option<Map> {
        self.known = known;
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

    fn accept(&mut self, wanted: u8) -> Option<()> {
        (self.peek()? == wanted).then(|| self.at += 1)
    }

    /// A string whose opening quote comes next.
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
        let whole = len <= DIGITS_MAX && text.bytes().all(|byte| byte.is_ascii_digit());
        if whole && (len == 1 || !text.starts_with('0')) {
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
            b'{' => self.unread().or_else(|| self.fields(depth.checked_sub(1)?)).map(Value::Object),
            b'[' => self.list(depth.checked_sub(1)?),
            b't' => self.word("true", Value::Bool(true)),
            b'f' => self.word("false", Value::Bool(false)),
            b'n' => self.word("null", Value::Null),
            b'-' | b'0'..=b'9' => self.number().map(Value::Number),
            _ => None,
        }
    }

    fn unread(&mut self) -> Option<Map> {
        let unread = Unread::find(self.kept?, self.at)?;
        self.at = unread.end();
        Some(Map::unread(unread))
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
            let value = if !self.known.is_empty() && name == self.known && self.peek()? == b'{' {
                self.known = "";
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

/// Puts a string with its quotes behind `out`.
pub fn write_str(out: &mut Vec<u8>, text: &str) {
    if !is_plain(text.as_bytes()) {
        return serde_json::to_writer(out, text).expect("memory takes every text");
    }
    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

impl Value {
    /// What [`from_slice`](crate::from_slice) gives, sooner.
    ///
    /// # Errors
    /// When `text` is no JSON.
    pub fn read(text: &[u8]) -> Result<Self> {
        let quick = std::str::from_utf8(text).ok().and_then(|text| {
            let mut reader = Reader { text, at: 0, kept: None, known: "" };
            let value = reader.value(DEPTH_MAX)?;
            reader.peek().is_none().then_some(value)
        });
        quick.map_or_else(|| serde_json::from_slice(text), Ok)
    }

    /// Puts the text that [`to_vec`](crate::to_vec) gives behind `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.extend_from_slice(b"null"),
            Self::Bool(true) => out.extend_from_slice(b"true"),
            Self::Bool(false) => out.extend_from_slice(b"false"),
            Self::Number(number) => serde_json::to_writer(out, number).expect("memory takes every number"),
            Self::String(text) => write_str(out, text),
            Self::Array(items) => {
                out.push(b'[');
                for (at, item) in items.iter().enumerate() {
                    if at > 0 {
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
                for (at, (name, value)) in fields.iter().enumerate() {
                    if at > 0 {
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
