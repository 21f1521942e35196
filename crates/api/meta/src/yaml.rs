//! YAML as Kubernetes parses it: YAML 1.1 plain scalars, string keys, and bounded aliases and merges.
//!
//! Source: `sigs.k8s.io/yaml`, `go.yaml.in/yaml/v2`. Error messages match theirs.

mod documents;
mod repair;
mod spaces;
mod typed;
mod write;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::str::FromStr;

use base64::Engine;
use granit_parser::{ErrorKind, Event, Marker, Parser, ScalarStyle, ScanError, Span, StrInput, Tag};

pub use self::documents::{documents, without_empty_documents};
pub use self::spaces::misplaced_no_break_space;
pub use self::typed::{DecodeError, from_str};
pub use self::write::{to_yaml, to_yaml_unfolded};
use crate::{Map, Value, go_quote};

/// Why a text is not YAML, in the words of Go's parser.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    /// An error of the YAML parser or decoder. Those of the later conversion to JSON have no such prefix.
    fn syntax(message: impl std::fmt::Display) -> Self {
        Self(format!("yaml: {message}"))
    }
}

impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.0
    }
}

/// Maximum number of values in an untrusted document, counting every alias expansion.
const VALUES_MAX: usize = 400_000;
/// Maximum bytes produced by aliases: a long scalar could be referenced 100,000 times.
const ALIASED_BYTES_MAX: usize = 3 << 20;
const TOO_MANY: &str = "document holds too many values";
const EXCESSIVE_ALIASING: &str = "document contains excessive aliasing";
const DEPTH_MAX: usize = 600;
const TOO_DEEP: &str = "exceeded max depth";
const DUPLICATES_MAX: usize = 100;

/// A parsed document, and the errors that strict decoding reports for it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Document {
    /// For duplicate keys, the last value wins.
    pub value: Value,
    /// `line 7: key "k" already set in map`; at most 100.
    pub duplicates: Vec<String>,
    /// The top-level keys and their lines. Only [`first_verbatim`] records them.
    pub key_lines: Vec<(String, usize)>,
}

/// Parses the first document, which may have at most 400,000 values, and ignores the rest of the text.
pub fn first(text: &str) -> Result<Document, Error> {
    let read = read(text, repair::WORK_MAX, |text| Reader::new(text, VALUES_MAX)?.document())?;
    Ok(read.unwrap_or_default())
}

/// Like [`first`], but every scalar except null is the text that was typed, so `no` and `1.10` stay as they are.
pub fn first_verbatim(text: &str) -> Result<Document, Error> {
    let parse = |text: &str| Reader { is_verbatim: true, ..Reader::new(text, VALUES_MAX)? }.document();
    Ok(read(text, repair::WORK_MAX, parse)?.unwrap_or_default())
}

/// Parses all documents, without a size limit. Empty documents become `Null`.
pub fn all(text: &str) -> Result<Vec<Value>, Error> {
    // `kubectl` reads line by line, which terminates the last line too.
    let text = if text.ends_with('\n') { Cow::Borrowed(text) } else { Cow::Owned(format!("{text}\n")) };
    read(&text, repair::LOCAL_WORK_MAX, |text| {
        let mut reader = Reader::new(text, usize::MAX)?;
        let documents = std::iter::from_fn(|| reader.document().transpose());
        documents.map(|read| read.map(|document| document.value)).collect()
    })
}

/// Runs `read`, and retries on repaired text if the parser rejects syntax that upstream accepts.
fn read<T>(text: &str, repair_work_max: usize, read: impl Fn(&str) -> Result<T, Error>) -> Result<T, Error> {
    let retry = |error| repair::repaired(text, repair_work_max).map_or(Err(error), |text| read(&text));
    read(text).or_else(retry).map_err(|error| match misplaced_no_break_space(text) {
        Some(cause) => Error(format!("{error}; {cause}")),
        None => error,
    })
}

/// The content of a YAML node.
enum Content {
    Scalar {
        text: String,
        tag: String,
        plain: bool,
    },
    List(Vec<usize>),
    /// Alternating keys and values.
    Map(Vec<usize>),
    Alias {
        target: usize,
        name: String,
    },
}

struct Node {
    content: Content,
    position: Position,
}

impl Node {
    fn is_merge_key(&self) -> bool {
        matches!(&self.content, Content::Scalar { text, plain: true, .. } if text == "<<")
    }
}

/// One-based.
#[derive(Debug, Clone, Copy)]
struct Position {
    line: usize,
    column: usize,
}

impl Position {
    fn of(marker: &Marker) -> Self {
        Self { line: marker.line(), column: marker.col() + 1 }
    }
}

struct Reader<'t> {
    text: &'t str,
    values_max: usize,
    is_verbatim: bool,
    /// Takes anchors' names and block scalars as YAML 1.2 does, where Go's parser differs.
    is_lenient: bool,
    /// Where the last event or error was.
    position: Position,
    events: Parser<'t, StrInput<'t>>,
}

fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let mut options = granit_parser::options! { emit_unresolved_aliases: true, emit_anchor_events: true };
    options.set_emit_comments(false);
    Parser::new_from_str_with_options(text, options)
}

impl<'t> Reader<'t> {
    fn new(text: &'t str, values_max: usize) -> Result<Self, Error> {
        if text.contains(is_control) {
            return Err(Error::syntax("control characters are not allowed"));
        }
        Ok(Self { is_lenient: false, ..Self::lenient(text, values_max) })
    }

    fn lenient(text: &'t str, values_max: usize) -> Self {
        let position = Position { line: 1, column: 1 };
        Self { text, values_max, is_verbatim: false, is_lenient: true, position, events: parser(text) }
    }

    fn document(&mut self) -> Result<Option<Document>, Error> {
        let nodes = self.nodes()?;
        (!nodes.is_empty()).then(|| self.decode(&nodes, 0)).transpose()
    }

    /// Returns the nodes of the next document, the root first.
    fn nodes(&mut self) -> Result<Vec<Node>, Error> {
        let mut nodes: Vec<Node> = Vec::new();
        let mut anchors = HashMap::new();
        // Unclosed sequences and mappings, with their children so far.
        let mut open: Vec<(usize, Vec<usize>)> = Vec::new();
        for next in self.events.by_ref() {
            self.position = Position::of(next.as_ref().map_or_else(|error| error.marker(), |(_, span)| &span.start));
            let (event, span) = next.map_err(|error| Error::syntax(libyaml_message(&error, self.text)))?;
            let mut line = span.start.line();
            let (content, anchor) = match event {
                Event::DocumentEnd => break,
                Event::SequenceEnd | Event::MappingEnd => {
                    let Some((index, children)) = open.pop() else { break };
                    if let Content::List(items) | Content::Map(items) = &mut nodes[index].content {
                        *items = children;
                    }
                    continue;
                }
                Event::Scalar(text, style, anchor, tag) => {
                    let plain = style == ScalarStyle::Plain;
                    let tag = tag.as_deref().map(short_tag).unwrap_or_default();
                    let mut text = text.into_owned();
                    if matches!(style, ScalarStyle::Literal | ScalarStyle::Folded) && !self.is_lenient {
                        line = line.saturating_sub(breaks_before(self.text, &span));
                        trim_implied_newline(&mut text, self.text, &span);
                    }
                    (Content::Scalar { text, tag, plain }, anchor)
                }
                Event::SequenceStart(_, anchor, _) => (Content::List(Vec::new()), anchor),
                Event::MappingStart(_, anchor, _) => (Content::Map(Vec::new()), anchor),
                Event::Alias(anchor) => {
                    let name =
                        anchor_name(span.slice(self.text).unwrap_or_default().trim_start_matches('*')).to_owned();
                    let target = anchors.get(&anchor).copied();
                    (
                        Content::Alias {
                            target: target.ok_or_else(|| Error::syntax(unknown_anchor(&name, line)))?,
                            name,
                        },
                        0,
                    )
                }
                Event::UnresolvedAlias(name) => return Err(Error::syntax(unknown_anchor(&name, line))),
                Event::Anchor(_, name) if !self.is_lenient && !is_anchor_name(&name) => {
                    return Err(Error::syntax(invalid_anchor_name(line)));
                }
                _ => continue,
            };
            let index = nodes.len();
            if index >= self.values_max {
                return Err(Error::syntax(TOO_MANY));
            }
            if anchor != 0 {
                anchors.insert(anchor, index);
            }
            if let Some((_, children)) = open.last_mut() {
                children.push(index);
            }
            if matches!(content, Content::List(_) | Content::Map(_)) {
                open.push((index, Vec::new()));
            }
            nodes.push(Node { content, position: Position { line, ..self.position } });
        }
        Ok(nodes)
    }

    fn decoder<'n>(&self, nodes: &'n [Node]) -> Decoder<'n> {
        Decoder {
            nodes,
            values_max: self.values_max,
            is_verbatim: self.is_verbatim,
            active_aliases: Vec::new(),
            depth: 0,
            read: 1,
            aliased_values: 0,
            aliased_bytes: 0,
            duplicates: vec![],
        }
    }

    fn decode(&self, nodes: &[Node], root: usize) -> Result<Document, Error> {
        let mut decoder = self.decoder(nodes);
        let value = decoder.value(root)?;
        let mut key_lines = Vec::new();
        if let (Content::Map(pairs), true) = (&nodes[root].content, self.is_verbatim) {
            for key in pairs.iter().step_by(2).map(|index| &nodes[*index]) {
                if let Content::Scalar { text, .. } = &key.content {
                    key_lines.push((text.clone(), key.position.line));
                }
            }
        }
        Ok(Document { value, duplicates: decoder.duplicates, key_lines })
    }
}

/// Counts the lines from a block scalar's `|` to its first non-empty line, which the parser reports as its start.
fn breaks_before(text: &str, scalar: &Span) -> usize {
    let before = scalar.start.byte_offset().and_then(|start| text.get(..start)).unwrap_or_default();
    before
        .chars()
        .rev()
        .take_while(|character| character.is_whitespace())
        .filter(|character| *character == '\n')
        .count()
}

/// Removes the newline that the parser adds to a block scalar at the end of input that has no final newline.
fn trim_implied_newline(content: &mut String, text: &str, scalar: &Span) {
    let last_line = || text.rsplit(['\n', '\r']).next().unwrap_or_default();
    let is_last = scalar.end.byte_offset() == Some(text.len());
    if is_last && scalar.indent.is_some_and(|indent| last_line().len() > indent) && content.ends_with('\n') {
        content.pop();
    }
}

fn unknown_anchor(name: &str, line: usize) -> String {
    if is_anchor_name(name) {
        format!("unknown anchor '{}' referenced", anchor_name(name))
    } else {
        invalid_anchor_name(line)
    }
}

/// The error for input such as an unquoted `*.example.com`.
fn invalid_anchor_name(line: usize) -> String {
    at_line(line.saturating_sub(1), 1, "did not find expected alphabetic or numeric character")
}

fn is_anchor_name(text: &str) -> bool {
    let name = anchor_name(text);
    let after = text.strip_prefix(name).unwrap_or_default();
    !name.is_empty() && (after.is_empty() || after.starts_with(['?', ':', '%', '@', '`']))
}

/// Returns the leading anchor name. `libyaml` allows fewer characters than YAML 1.2.
fn anchor_name(text: &str) -> &str {
    let end = text.find(|character: char| !(character.is_ascii_alphanumeric() || matches!(character, '_' | '-')));
    &text[..end.unwrap_or(text.len())]
}

fn is_control(character: char) -> bool {
    !matches!(character, '\t' | '\n' | '\r' | ' '..='~' | '\u{85}' | '\u{a0}'..='\u{fffd}' | '\u{10000}'..)
}

/// Returns the short form of a core tag (`!!int`), or any other tag unchanged.
fn short_tag(tag: &Tag) -> String {
    match (tag.handle(), tag.suffix()) {
        ("tag:yaml.org,2002:", suffix) => format!("!!{suffix}"),
        // The non-specific tag makes a scalar a string.
        ("" | "!", "" | "!") => "!!str".to_owned(),
        (handle, suffix) => format!("{handle}{suffix}"),
    }
}

struct Decoder<'n> {
    nodes: &'n [Node],
    values_max: usize,
    is_verbatim: bool,
    /// Targets of the aliases being expanded.
    active_aliases: Vec<usize>,
    depth: usize,
    read: usize,
    aliased_values: usize,
    aliased_bytes: usize,
    duplicates: Vec<String>,
}

impl Decoder<'_> {
    /// Counts a decoded value, and fails if there are too many or too many come from aliases.
    fn count(&mut self) -> Result<(), Error> {
        self.read += 1;
        // The counter starts at 1.
        if self.read - 1 > self.values_max {
            return Err(Error::syntax(TOO_MANY));
        }
        if !self.active_aliases.is_empty() {
            self.aliased_values += 1;
        }
        // The allowed ratio falls from 99% in small documents to 10% in large ones.
        let allowed = 99 - self.read.saturating_sub(400_000).min(3_600_000) * 89 / 3_600_000;
        if self.aliased_values > 100 && self.read > 1000 && self.aliased_values * 100 > self.read * allowed {
            return Err(Error::syntax(EXCESSIVE_ALIASING));
        }
        Ok(())
    }

    /// Calls `read` on the node, or on its target if it is an alias.
    fn follow<T, E: From<Error>>(
        &mut self,
        index: usize,
        read: impl FnOnce(&mut Self, usize) -> Result<T, E>,
    ) -> Result<T, E> {
        self.count()?;
        let nodes = self.nodes;
        let Content::Alias { target, name } = &nodes[index].content else { return read(self, index) };
        if self.active_aliases.contains(target) {
            return Err(Error::syntax(format!("anchor '{name}' value contains itself")).into());
        }
        self.active_aliases.push(*target);
        self.count()?;
        let value = read(self, *target)?;
        self.active_aliases.pop();
        Ok(value)
    }

    fn value(&mut self, index: usize) -> Result<Value, Error> {
        if self.depth >= DEPTH_MAX {
            return Err(Error::syntax(TOO_DEEP));
        }
        self.depth += 1;
        let nodes = self.nodes;
        let value = self.follow(index, |this, index| match &nodes[index].content {
            Content::List(items) => {
                items.iter().map(|item| this.value(*item)).collect::<Result<_, _>>().map(Value::Array)
            }
            Content::Map(_) => {
                let mut fields = Fields::default();
                this.fill(index, &mut fields)?;
                Ok(Value::Object(fields.map))
            }
            _ => this.scalar(index)?.into_value(),
        })?;
        self.depth -= 1;
        Ok(value)
    }

    fn scalar(&mut self, index: usize) -> Result<Scalar, Error> {
        let nodes = self.nodes;
        if let (Content::Scalar { text, .. }, false) = (&nodes[index].content, self.active_aliases.is_empty()) {
            self.aliased_bytes += text.len();
            if self.aliased_bytes > ALIASED_BYTES_MAX {
                return Err(Error::syntax(EXCESSIVE_ALIASING));
            }
        }
        match &nodes[index].content {
            Content::Scalar { text, tag, plain } if *plain || !tag.is_empty() => match Scalar::resolve(text, tag)? {
                resolved if self.is_verbatim && resolved != Scalar::Null => Ok(Scalar::Text(text.clone())),
                resolved => Ok(resolved),
            },
            Content::Scalar { text, .. } => Ok(Scalar::Text(text.clone())),
            _ => Ok(Scalar::Null),
        }
    }

    /// Decodes the entries of a mapping into `fields`.
    fn fill(&mut self, index: usize, fields: &mut Fields) -> Result<(), Error> {
        let nodes = self.nodes;
        let Content::Map(pairs) = &nodes[index].content else { return Err(Error::syntax(INVALID_MERGE)) };
        for pair in pairs.chunks_exact(2) {
            let key = pair[0];
            let target = pair[1];
            if nodes[key].is_merge_key() {
                self.merge(target, fields)?;
                continue;
            }
            let key = self.follow(key, |this, index| match &nodes[index].content {
                Content::List(_) | Content::Map(_) => {
                    let value = this.value(index)?;
                    Err(Error::syntax(format!("invalid map key: {}", go_syntax(&value))))
                }
                _ => this.scalar(index),
            })?;
            let value = self.value(target)?;
            let Some(name) = key.name() else {
                let kind = if key == Scalar::Null { "%!s(<nil>)" } else { "uint64" };
                let value = if value.is_null() { "<nil>".to_owned() } else { go_syntax(&value) };
                return Err(Error(format!(
                    "unsupported map key of type: {kind}, key: {}, value: {value}",
                    key.go_syntax()
                )));
            };
            if !fields.seen.insert(key.go_syntax()) && self.duplicates.len() < DUPLICATES_MAX {
                self.duplicates.push(format!(
                    "line {}: key {} already set in map",
                    nodes[target].position.line,
                    key.go_syntax()
                ));
            }
            fields.map.insert(name, value);
        }
        Ok(())
    }

    /// Handles `<<`: merges a mapping, or a sequence of mappings in which earlier ones take precedence.
    fn merge(&mut self, index: usize, fields: &mut Fields) -> Result<(), Error> {
        if self.depth >= DEPTH_MAX {
            return Err(Error::syntax(TOO_DEEP));
        }
        self.depth += 1;
        let nodes = self.nodes;
        match &nodes[index].content {
            Content::List(maps) => {
                for map in maps.iter().rev() {
                    self.follow(*map, |this, index| this.fill(index, fields))?;
                }
            }
            _ => self.follow(index, |this, index| this.fill(index, fields))?,
        }
        self.depth -= 1;
        Ok(())
    }
}

const INVALID_MERGE: &str = "map merge requires map or sequence of maps as the value";

#[derive(Default)]
struct Fields {
    map: Map,
    /// Keys in Go syntax, so that `1` differs from `"1"`.
    seen: HashSet<String>,
}

#[derive(Debug, Clone, PartialEq)]
enum Scalar {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Float(f64),
    Text(String),
}

impl Scalar {
    /// Resolves a tagged or plain scalar to a typed value.
    fn resolve(text: &str, tag: &str) -> Result<Self, Error> {
        let resolved = match tag {
            "!!binary" => {
                let bytes = base64::engine::general_purpose::STANDARD.decode(text.replace(['\n', '\r'], ""));
                let bytes = bytes.map_err(|_| Error::syntax("!!binary value contains invalid base64 data"))?;
                return Ok(Self::Text(String::from_utf8_lossy(&bytes).into_owned()));
            }
            "" | "!!bool" | "!!int" | "!!float" | "!!null" | "!!timestamp" => Self::plain(text),
            _ => return Ok(Self::Text(text.to_owned())),
        };
        #[expect(clippy::cast_precision_loss, reason = "matches Go")]
        match (&resolved, tag) {
            (_, "")
            | (Self::Bool(_), "!!bool")
            | (Self::Int(_) | Self::Uint(_), "!!int")
            | (Self::Float(_), "!!float")
            | (Self::Null, "!!null")
            | (Self::Text(_), "!!timestamp") => Ok(resolved),
            (Self::Int(number), "!!float") => Ok(Self::Float(*number as f64)),
            _ => Err(Error::syntax(format!("cannot decode {} `{text}` as a {tag}", resolved.tag()))),
        }
    }

    fn plain(text: &str) -> Self {
        match text {
            "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Self::Bool(true),
            "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => Self::Bool(false),
            "" | "~" | "null" | "Null" | "NULL" => Self::Null,
            ".nan" | ".NaN" | ".NAN" => Self::Float(f64::NAN),
            ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Self::Float(f64::INFINITY),
            "-.inf" | "-.Inf" | "-.INF" => Self::Float(f64::NEG_INFINITY),
            _ => Self::number(text).unwrap_or_else(|| Self::Text(text.to_owned())),
        }
    }

    fn number(text: &str) -> Option<Self> {
        let float = |text: &str| text.parse().ok().filter(|number: &f64| number.is_finite()).map(Self::Float);
        if text.starts_with('.') {
            return float(text);
        }
        if !text.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '+' | '-')) {
            return None;
        }
        let text = text.replace('_', "");
        let (minus, digits) = match text.strip_prefix('-') {
            Some(digits) => ("-", digits),
            None => ("", text.strip_prefix('+').unwrap_or(&text)),
        };
        let (radix, digits) = match digits.as_bytes() {
            [b'0', b'x' | b'X', ..] => (16, &digits[2..]),
            [b'0', b'b' | b'B', ..] => (2, &digits[2..]),
            [b'0', b'o' | b'O', ..] => (8, &digits[2..]),
            [b'0', _, ..] => (8, &digits[1..]),
            _ => (10, digits),
        };
        if digits.starts_with(|first: char| first.is_ascii_alphanumeric()) {
            if let Ok(number) = i64::from_str_radix(&format!("{minus}{digits}"), radix) {
                return Some(Self::Int(number));
            }
            // Go's `ParseUint` accepts no sign.
            if let (false, Ok(number)) = (text.starts_with(['+', '-']), u64::from_str_radix(digits, radix)) {
                return Some(Self::Uint(number));
            }
        }
        let decimal = |character: char| matches!(character, '0'..='9' | '.' | 'e' | 'E' | '+' | '-');
        text.chars().all(decimal).then(|| float(&text)).flatten()
    }

    fn tag(&self) -> &'static str {
        match self {
            Self::Null => "!!null",
            Self::Bool(_) => "!!bool",
            Self::Int(_) | Self::Uint(_) => "!!int",
            Self::Float(_) => "!!float",
            Self::Text(_) => "!!str",
        }
    }

    fn into_value(self) -> Result<Value, Error> {
        /// Below this, Go writes an integral float as an integer that fits `i64`.
        const WHOLE_MAX: f64 = 9.0e18;
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(set) => set.into(),
            Self::Int(number) => number.into(),
            Self::Uint(number) => number.into(),
            Self::Float(number) if !number.is_finite() => {
                return Err(Error(format!("json: unsupported value: {}", go_float(number))));
            }
            #[expect(clippy::cast_possible_truncation, reason = "integral and in range")]
            Self::Float(number) if number.fract() == 0.0 && number.abs() < WHOLE_MAX => (number as i64).into(),
            Self::Float(number) => number.into(),
            Self::Text(text) => text.into(),
        })
    }

    /// Returns the JSON key for this scalar, if it can be one.
    fn name(&self) -> Option<String> {
        match self {
            Self::Null | Self::Uint(_) => None,
            Self::Bool(set) => Some(set.to_string()),
            Self::Int(number) => Some(number.to_string()),
            Self::Float(number) => Some(match go_float(*number).as_str() {
                "+Inf" => ".inf".to_owned(),
                "-Inf" => "-.inf".to_owned(),
                "NaN" => ".nan".to_owned(),
                other => other.to_owned(),
            }),
            Self::Text(text) => Some(text.clone()),
        }
    }

    /// Formats like Go's `%#v`.
    fn go_syntax(&self) -> String {
        match self {
            Self::Null => "<nil>".to_owned(),
            Self::Uint(number) => format!("{number:#x}"),
            Self::Text(text) => go_quote(text),
            other => other.name().unwrap_or_default(),
        }
    }
}

/// Formats like `strconv.FormatFloat(number, 'g', -1, 32)`.
#[expect(clippy::cast_possible_truncation, reason = "matches Go")]
fn go_float(number: f64) -> String {
    let number = number as f32;
    if number.is_nan() {
        return "NaN".to_owned();
    }
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent = i32::from_str(exponent).unwrap_or_default();
    if (-4..6).contains(&exponent) {
        return number.to_string();
    }
    format!("{digits}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs())
}

/// Formats a decoded YAML value like Go's `%#v`.
fn go_syntax(value: &Value) -> String {
    match value {
        Value::Null => "interface {}(nil)".to_owned(),
        Value::String(text) => go_quote(text),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(go_syntax).collect();
            format!("[]interface {{}}{{{}}}", items.join(", "))
        }
        Value::Object(fields) => {
            let mut fields: Vec<String> =
                fields.iter().map(|(key, value)| format!("{}:{}", go_quote(key), go_syntax(value))).collect();
            fields.sort();
            format!("map[interface {{}}]interface {{}}{{{}}}", fields.join(", "))
        }
        other => other.to_string(),
    }
}

const UNCLOSED_SEQUENCE: &str = "did not find expected ',' or ']'";
const UNCLOSED_MAPPING: &str = "did not find expected ',' or '}'";

/// Translates a parser error into `libyaml`'s message, where there is one.
fn libyaml_message(error: &ScanError, text: &str) -> String {
    let fallback;
    // Upstream numbers lines from 0 for parser errors and from 1 for scanner errors, and omits line 0.
    let (from, message) = match error.kind() {
        ErrorKind::MappingValueNotAllowed => (1, "mapping values are not allowed in this context"),
        ErrorKind::MappingKeyNotAllowed => (1, "mapping keys are not allowed in this context"),
        ErrorKind::BlockSequenceEntryNotAllowed => (1, "block sequence entries are not allowed in this context"),
        ErrorKind::SimpleKeyExpected | ErrorKind::InvalidSimpleKey => (2, "could not find expected ':'"),
        ErrorKind::UnexpectedCharacter { .. }
        | ErrorKind::TabNotAllowed
        | ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInIndentation => (1, "found character that cannot start any token"),
        ErrorKind::TabInPlainScalar => {
            // The tab is on a line after the scalar's first.
            let begin = error.marker().line();
            let between = text.lines().skip(begin).position(|line| line.trim_start_matches(' ').starts_with('\t'));
            let line = begin + between.unwrap_or_default();
            return at_line(line, 1, "found a tab character that violates indentation");
        }
        ErrorKind::UnclosedQuotedScalar => {
            return at_line(text.matches('\n').count(), 1, "found unexpected end of stream");
        }
        // Other under-indented lines are fixed by the repair pass.
        ErrorKind::DocumentIndicatorInQuotedScalar | ErrorKind::InvalidQuotedScalarIndent => {
            (1, "found unexpected document indicator")
        }
        ErrorKind::UnknownQuotedScalarEscape => (1, "found unknown escape character"),
        ErrorKind::InvalidQuotedScalarHexEscape => (1, "did not find expected hexdecimal number"),
        ErrorKind::MissingAnchorOrAliasName => (1, "did not find expected alphabetic or numeric character"),
        // `libyaml` reports the following line.
        ErrorKind::CommentInterceptedScalar => return at_line(error.marker().line(), 0, "did not find expected key"),
        ErrorKind::TabAtBlockScalarStart => {
            let message = "found a tab character where an indentation space is expected";
            return at_line(error.marker().line(), 1, message);
        }
        ErrorKind::UnclosedFlowCollection { open } => {
            let message = if *open == '[' { UNCLOSED_SEQUENCE } else { UNCLOSED_MAPPING };
            return at_line(text.lines().count(), 0, message);
        }
        ErrorKind::InvalidColonPlacement
        | ErrorKind::MismatchedFlowCollectionEnd { open: '[', .. }
        | ErrorKind::UnexpectedEofFlowSequence
        | ErrorKind::ExpectedFlowSequenceSeparator => (0, UNCLOSED_SEQUENCE),
        ErrorKind::MismatchedFlowCollectionEnd { .. }
        | ErrorKind::UnexpectedEofFlowMapping
        | ErrorKind::ExpectedFlowMappingSeparator => (0, UNCLOSED_MAPPING),
        ErrorKind::ExpectedBlockMappingKey
        | ErrorKind::InvalidTrailingSingleQuotedScalar
        | ErrorKind::InvalidTrailingDoubleQuotedScalar => (0, "did not find expected key"),
        ErrorKind::ExpectedBlockSequenceEntry => (0, "did not find expected '-' indicator"),
        ErrorKind::ExpectedNodeContent
        | ErrorKind::BlockEntryInFlowCollection
        | ErrorKind::MisplacedFlowCollectionEnd
        | ErrorKind::UnexpectedEofBlockSequence
        | ErrorKind::UnexpectedEofBlockMapping => (0, "did not find expected node content"),
        ErrorKind::ExpectedDocumentStart => (0, "did not find expected <document start>"),
        ErrorKind::UndeclaredTagHandle => (0, "found undefined tag handle"),
        ErrorKind::RecursionLimitExceeded => (1, TOO_DEEP),
        other => {
            fallback = other.to_string();
            (1, fallback.split_once(", ").map_or(fallback.as_str(), |(_, message)| message))
        }
    };
    at_line(error.marker().line().saturating_sub(1), from, message)
}

/// Prefixes the message with a line number. `line` is zero-based.
fn at_line(line: usize, from: usize, message: &str) -> String {
    if line == 0 { message.to_owned() } else { format!("line {}: {message}", line + from) }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn value(text: &str) -> Value {
        first(text).expect("valid").value
    }

    #[test]
    fn resolves_plain_scalars_as_yaml_1_1() {
        let text = "[y, off, tRue, nUll, ~, 0644, 08, 0x1F, 0b11, 0o17, 1__0, 685_230.15, 1.0, 1e3, .5, 1e999, 1:30, 2001-01-01, '1', !!str 1, !!float 1]";
        let read = json!([
            true,
            false,
            "tRue",
            "nUll",
            null,
            420,
            8,
            31,
            3,
            15,
            10,
            685_230.15,
            1,
            1000,
            0.5,
            "1e999",
            "1:30",
            "2001-01-01",
            "1",
            "1",
            1
        ]);
        assert_eq!(value(text), read);
        assert_eq!(first("a: .inf").expect_err("not JSON").0, "json: unsupported value: +Inf");
        assert_eq!(first("a: !!int x").expect_err("not a number").0, "yaml: cannot decode !!str `x` as a !!int");
    }

    #[test]
    fn converts_keys_to_strings() {
        assert_eq!(
            value("{on: 1, 0x10: 2, 0644: 3, 1.10: 4, 1e6: 5, '0x10': 6}").to_string(),
            r#"{"true":1,"16":2,"420":3,"1.1":4,"1e+06":5,"0x10":6}"#
        );
        let error = first("image: {{ .Values.image }}").expect_err("invalid key");
        assert_eq!(
            error.0,
            r#"yaml: invalid map key: map[interface {}]interface {}{".Values.image":interface {}(nil)}"#
        );
        let error = first("~: 1").expect_err("invalid key");
        assert_eq!(error.0, "unsupported map key of type: %!s(<nil>), key: <nil>, value: 1");
    }

    #[test]
    fn last_duplicate_key_wins_and_is_reported() {
        let read = first("a: 1\nb: 2\na: 3\n'1': 4\n1: 5\n").expect("valid");
        assert_eq!(read.value, json!({"a": 3, "b": 2, "1": 5}));
        assert_eq!(read.duplicates, [r#"line 3: key "a" already set in map"#]);
        let read = first("a: |\n  b\na: |\n\n  c\n").expect("valid");
        assert_eq!(read.duplicates, [r#"line 3: key "a" already set in map"#]);
    }

    #[test]
    fn aliases_and_merges() {
        let text = "x: &x {a: 1, b: 2}\ny: &y {b: 3}\nz:\n  <<: [*x, *y]\n  c: 4\nl: [*x]";
        assert_eq!(value(text)["z"], json!({"b": 2, "a": 1, "c": 4}));
        assert_eq!(value(text)["l"], json!([{"a": 1, "b": 2}]));
        assert_eq!(first("a: &a [*a]").expect_err("recursive alias").0, "yaml: anchor 'a' value contains itself");
        assert_eq!(first("a: *b").expect_err("unknown anchor").0, "yaml: unknown anchor 'b' referenced");
        assert_eq!(first("<<: 1").expect_err("not a map").0, format!("yaml: {INVALID_MERGE}"));
        let mut bomb = "a0: &a0 [x,x,x,x,x,x,x,x,x]\n".to_owned();
        for level in 1..30 {
            let before = format!("*a{}", level - 1);
            bomb.push_str(&format!("a{level}: &a{level} [{}]\n", vec![before; 9].join(",")));
        }
        assert_eq!(first(&bomb).expect_err("too large").0, "yaml: document contains excessive aliasing");
        let long = format!("a: &a {}\nb: [{}]\n", "x".repeat(1 << 20), ["*a"; 10].join(","));
        assert_eq!(first(&long).expect_err("too long").0, "yaml: document contains excessive aliasing");
        let wide = format!("a: &a [{}]\nb: [{}]\n", vec!["0"; 20_000].join(","), vec!["*a"; 24].join(","));
        assert_eq!(first(&wide).expect_err("too many").0, format!("yaml: {TOO_MANY}"));
        let mut chain = "a0: &a0 [x]\n".to_owned();
        (1..20_000).for_each(|level| chain.push_str(&format!("a{level}: &a{level} [*a{}]\n", level - 1)));
        first(&chain).expect_err("too deep");
    }

    #[test]
    fn documents_and_errors() {
        assert_eq!(all("a: 1\n---\n---\n- 2\n").expect("valid"), [json!({"a": 1}), Value::Null, json!([2])]);
        assert_eq!(value("a: 1\n---\nb: 2\n"), json!({"a": 1}));
        assert_eq!(value("# nothing\n"), Value::Null);
        for (text, error) in [
            ("a: 1\nb: c: 2\n", "yaml: line 2: mapping values are not allowed in this context"),
            ("a: @b\n", "yaml: found character that cannot start any token"),
            ("a:\n\tb: 1\n", "yaml: line 2: found character that cannot start any token"),
            ("a: b\n\tc: 1\n", "yaml: line 2: found a tab character that violates indentation"),
            ("a: 1\nb: 'x\nc: 2\n", "yaml: line 4: found unexpected end of stream"),
            ("a: 1\nb: 'x\nc: 2\n---\nd: 'y'\n", "yaml: line 4: found unexpected document indicator"),
            ("a: *.b.c\n", "yaml: did not find expected alphabetic or numeric character"),
            ("a: 1\nb: &c$d e\n", "yaml: line 2: did not find expected alphabetic or numeric character"),
            ("a: b # c\n  d: e\n", "yaml: line 1: did not find expected key"),
            ("a: |\n\tb\n", "yaml: line 2: found a tab character where an indentation space is expected"),
            ("a: ['b'\nc: 1\n", "yaml: line 1: did not find expected ',' or ']'"),
            ("a: 1\nb: {c: 1\n", "yaml: line 2: did not find expected ',' or '}'"),
            ("a: [1, 2}\n", "yaml: did not find expected ',' or ']'"),
            ("a\u{1}", "yaml: control characters are not allowed"),
        ] {
            assert_eq!(first(text).expect_err("invalid").0, error, "{text:?}");
        }
    }

    #[test]
    fn accepts_unindented_quoted_lines() {
        let text = r#"
a:
  b: 'it''s

x
  y' # it's
  c: "x\"\
y \\
z"
  d: |
    'x
    y'
e: 1
"#;
        let read = json!({"a": {"b": "it's\nx y", "c": r#"x"y \ z"#, "d": "'x\ny'\n"}, "e": 1});
        assert_eq!(value(text), read);
        assert_eq!(value("- \"x\ny\"\n- 'x\r\ny'\n"), json!(["x y", "x y"]));
        assert_eq!(all("a: 'x\ny'\n---\nb: 'x\n\ny'\n").expect("valid"), [json!({"a": "x y"}), json!({"b": "x\ny"})]);
        // Repair preserves line numbers.
        let error = first("a: 'x\ny'\nb: c: 2\n").expect_err("invalid");
        assert_eq!(error.0, "yaml: line 3: mapping values are not allowed in this context");
    }

    #[test]
    fn accepts_libyaml_extensions() {
        assert_eq!(value(r#"a: "it\'s""#), json!({"a": "it's"}));
        assert_eq!(value("a: 'b'#c\nd: [1,#e\n  2]#f\n"), json!({"a": "b", "d": [1, 2]}));
        assert_eq!(value("a:\n  b: {\n\t\"c\": [\n\t\t\"d\"\n\t]\n  }\n"), json!({"a": {"b": {"c": ["d"]}}}));
    }

    #[test]
    fn block_scalar_gets_no_implied_final_newline() {
        for (text, read) in [
            ("a: |\n  b\n  c", "b\nc"),
            ("a: >\n  b\n  c", "b c"),
            ("a: |+\n  b", "b"),
            ("a: |-\n  b", "b"),
            ("a: |\n  b\n", "b\n"),
            ("a: |\n  b\n  ", "b\n"),
        ] {
            assert_eq!(value(text), json!({"a": read}), "{text:?}");
        }
        assert_eq!(all("a: |\n  b").expect("valid"), [json!({"a": "b\n"})]);
    }
}
