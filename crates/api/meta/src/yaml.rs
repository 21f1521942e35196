//! YAML as Kubernetes reads it: plain words by the rules of YAML 1.1, keys as text, aliases and merges bounded.
//!
//! Source: `sigs.k8s.io/yaml`, `go.yaml.in/yaml/v2`. Errors have their words.

mod mend;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::str::{FromStr, Utf8Error};

use base64::Engine;
use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, Span, StrInput, Tag};

use crate::{Map, Value, go_quote};

/// Values that a document may hold which others sent, those of its aliases counted each time.
const VALUES_MAX: usize = 400_000;
/// Text that may come from aliases: a long one can be named a hundred thousand times.
const ALIASED_BYTES_MAX: usize = 3 << 20;
const TOO_MANY: &str = "document holds too many values";
const EXCESSIVE: &str = "document contains excessive aliasing";
const DEPTH_MAX: usize = 600;
const TOO_DEEP: &str = "exceeded max depth";
const DUPLICATES_MAX: usize = 100;

/// What a document holds, and what strict reading has against it.
#[derive(Debug, Clone, PartialEq)]
pub struct Document {
    /// The last of equal keys counts.
    pub value: Value,
    /// `line 7: key "k" already set in map`; at most 100.
    pub duplicates: Vec<String>,
}

/// What bytes say: UTF-8, or UTF-16 behind a byte order mark.
pub fn text(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    let (units, number): (&[u8], fn([u8; 2]) -> u16) = match bytes {
        [0xff, 0xfe, units @ ..] => (units, u16::from_le_bytes),
        [0xfe, 0xff, units @ ..] => (units, u16::from_be_bytes),
        _ => {
            let text = std::str::from_utf8(bytes).map_err(|error| complete(no_utf8(bytes, error).to_owned()))?;
            return Ok(Cow::Borrowed(text));
        }
    };
    let (units, rest) = units.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(units.iter().map(|unit| number(*unit))).collect();
    match text {
        Ok(text) if rest.is_empty() => Ok(Cow::Owned(text)),
        Ok(_) => Err(complete("incomplete UTF-16 character".to_owned())),
        Err(error) if error.unpaired_surrogate() < 0xdc00 => Err(complete("expected low surrogate area".to_owned())),
        Err(_) => Err(complete("unexpected low surrogate area".to_owned())),
    }
}

fn no_utf8(bytes: &[u8], error: Utf8Error) -> &'static str {
    match (bytes.get(error.valid_up_to()).copied(), error.error_len()) {
        (Some(0x80..=0xbf | 0xf8..), _) => "invalid leading UTF-8 octet",
        (_, None) => "incomplete UTF-8 octet sequence",
        _ => "invalid trailing UTF-8 octet",
    }
}

/// Reads the first document, of at most 400,000 values. What follows it is not looked at.
pub fn first(text: &str) -> Result<Document, String> {
    let read = read(text, mend::WORK_MAX, |text| Reader::new(text, VALUES_MAX)?.document())?;
    Ok(read.unwrap_or(Document { value: Value::Null, duplicates: Vec::new() }))
}

/// Reads all documents, with empty ones as `Null`. They may be as large as they are.
pub fn all(text: &str) -> Result<Vec<Value>, String> {
    // As `kubectl` does, which goes by lines: the last one has an end too.
    let text = if text.ends_with('\n') { Cow::Borrowed(text) } else { Cow::Owned(format!("{text}\n")) };
    read(&text, mend::OWN_WORK_MAX, |text| {
        let mut reader = Reader::new(text, usize::MAX)?;
        let documents = std::iter::from_fn(|| reader.document().transpose());
        documents.map(|read| read.map(|document| document.value)).collect()
    })
}

/// Reads a text, and once more if it was refused for what upstream takes.
fn read<T>(text: &str, mending_max: usize, read: impl Fn(&str) -> Result<T, String>) -> Result<T, String> {
    let again = |error| mend::mended(text, mending_max).map_or(Err(error), |text| read(&text));
    read(text).or_else(again).map_err(complete)
}

/// Says whose words an error has. What JSON cannot hold is found after the YAML was read.
fn complete(error: String) -> String {
    if error.starts_with("json: ") || error.starts_with("unsupported map key") {
        error
    } else {
        format!("yaml: {error}")
    }
}

/// What the text of a node says.
enum Content {
    Scalar {
        text: String,
        tag: String,
        plain: bool,
    },
    List(Vec<usize>),
    /// Keys and values by turns.
    Map(Vec<usize>),
    Alias {
        of: usize,
        name: String,
    },
}

struct Node {
    content: Content,
    /// From 1.
    line: usize,
}

struct Reader<'t> {
    text: &'t str,
    values_max: usize,
    events: Parser<'t, StrInput<'t>>,
}

fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let mut options = granit_parser::options! { emit_unresolved_aliases: true, emit_anchor_events: true };
    options.set_emit_comments(false);
    Parser::new_from_str_with_options(text, options)
}

impl<'t> Reader<'t> {
    fn new(text: &'t str, values_max: usize) -> Result<Self, String> {
        if text.trim_start_matches('\u{feff}').contains(is_control) {
            return Err("control characters are not allowed".to_owned());
        }
        Ok(Self { text, values_max, events: parser(text) })
    }

    fn document(&mut self) -> Result<Option<Document>, String> {
        let mut nodes: Vec<Node> = Vec::new();
        let mut anchors = HashMap::new();
        // Lists and maps that are not ended, and what they hold so far.
        let mut open: Vec<(usize, Vec<usize>)> = Vec::new();
        let mut root = None;
        for next in self.events.by_ref() {
            let (event, span) = next.map_err(|error| worded(&error, self.text))?;
            let mut line = span.start.line();
            let (content, anchor) = match event {
                Event::DocumentEnd => break,
                Event::SequenceEnd | Event::MappingEnd => {
                    let Some((at, inside)) = open.pop() else { break };
                    if let Content::List(items) | Content::Map(items) = &mut nodes[at].content {
                        *items = inside;
                    }
                    continue;
                }
                Event::Scalar(text, style, anchor, tag) => {
                    let plain = style == ScalarStyle::Plain;
                    let tag = tag.as_deref().map(short_tag).unwrap_or_default();
                    let mut text = text.into_owned();
                    if matches!(style, ScalarStyle::Literal | ScalarStyle::Folded) {
                        line = line.saturating_sub(breaks_before(self.text, &span));
                        cut_off(&mut text, self.text, &span);
                    }
                    (Content::Scalar { text, tag, plain }, anchor)
                }
                Event::SequenceStart(_, anchor, _) => (Content::List(Vec::new()), anchor),
                Event::MappingStart(_, anchor, _) => (Content::Map(Vec::new()), anchor),
                Event::Alias(anchor) => {
                    let name =
                        anchor_name(span.slice(self.text).unwrap_or_default().trim_start_matches('*')).to_owned();
                    let of = anchors.get(&anchor).copied();
                    (Content::Alias { of: of.ok_or_else(|| unknown_anchor(&name, line))?, name }, 0)
                }
                Event::UnresolvedAlias(name) => return Err(unknown_anchor(&name, line)),
                Event::Anchor(_, name) if !is_anchor_name(&name) => return Err(no_anchor_name(line)),
                _ => continue,
            };
            let at = nodes.len();
            if at >= self.values_max {
                return Err(TOO_MANY.to_owned());
            }
            if anchor != 0 {
                anchors.insert(anchor, at);
            }
            match open.last_mut() {
                Some((_, inside)) => inside.push(at),
                None => root = Some(at),
            }
            if matches!(content, Content::List(_) | Content::Map(_)) {
                open.push((at, Vec::new()));
            }
            nodes.push(Node { content, line });
        }
        let Some(root) = root else { return Ok(None) };
        let mut decoder = Decoder {
            nodes: &nodes,
            values_max: self.values_max,
            within: Vec::new(),
            depth: 0,
            read: 1,
            by_alias: 0,
            aliased_bytes: 0,
            duplicates: vec![],
        };
        let value = decoder.value(root)?;
        Ok(Some(Document { value, duplicates: decoder.duplicates }))
    }
}

/// Lines from the `|` of a block scalar to its first that is not empty, which the parser has it begin with.
fn breaks_before(text: &str, scalar: &Span) -> usize {
    let before = scalar.start.byte_offset().and_then(|start| text.get(..start)).unwrap_or_default();
    before
        .chars()
        .rev()
        .take_while(|character| character.is_whitespace())
        .filter(|character| *character == '\n')
        .count()
}

/// Takes off the line break that the parser gives to the last line of a text that has none.
fn cut_off(said: &mut String, text: &str, scalar: &Span) {
    let last_line = || text.rsplit(['\n', '\r']).next().unwrap_or_default();
    let is_last = scalar.end.byte_offset() == Some(text.len());
    if is_last && scalar.indent.is_some_and(|indent| last_line().len() > indent) && said.ends_with('\n') {
        said.pop();
    }
}

fn unknown_anchor(name: &str, line: usize) -> String {
    if is_anchor_name(name) {
        format!("unknown anchor '{}' referenced", anchor_name(name))
    } else {
        no_anchor_name(line)
    }
}

/// As for `*.example.com`, which lacks quotes.
fn no_anchor_name(line: usize) -> String {
    at_line(line.saturating_sub(1), 1, "did not find expected alphabetic or numeric character")
}

fn is_anchor_name(text: &str) -> bool {
    let name = anchor_name(text);
    let after = text.strip_prefix(name).unwrap_or_default();
    !name.is_empty() && (after.is_empty() || after.starts_with(['?', ':', '%', '@', '`']))
}

/// Names end earlier than in YAML 1.2.
fn anchor_name(text: &str) -> &str {
    let end = text.find(|character: char| !(character.is_ascii_alphanumeric() || matches!(character, '_' | '-')));
    &text[..end.unwrap_or(text.len())]
}

fn is_control(character: char) -> bool {
    !matches!(character, '\t' | '\n' | '\r' | ' '..='~' | '\u{85}' | '\u{a0}'..='\u{fffd}' | '\u{10000}'..)
}

/// `!!int`, or the tag as it stands.
fn short_tag(tag: &Tag) -> String {
    match (tag.handle(), tag.suffix()) {
        ("tag:yaml.org,2002:", suffix) => format!("!!{suffix}"),
        // It says that a scalar is text.
        ("" | "!", "" | "!") => "!!str".to_owned(),
        (handle, suffix) => format!("{handle}{suffix}"),
    }
}

struct Decoder<'n> {
    nodes: &'n [Node],
    values_max: usize,
    /// Aliases that are being read.
    within: Vec<usize>,
    depth: usize,
    read: usize,
    by_alias: usize,
    aliased_bytes: usize,
    duplicates: Vec<String>,
}

impl Decoder<'_> {
    /// Counts a value that is read. Not too many may come from aliases.
    fn count(&mut self) -> Result<(), String> {
        self.read += 1;
        // It begins with one.
        if self.read - 1 > self.values_max {
            return Err(TOO_MANY.to_owned());
        }
        if !self.within.is_empty() {
            self.by_alias += 1;
        }
        // From 99 in 100 in small documents to 10 in 100 in large ones.
        let allowed = 99 - self.read.saturating_sub(400_000).min(3_600_000) * 89 / 3_600_000;
        if self.by_alias > 100 && self.read > 1000 && self.by_alias * 100 > self.read * allowed {
            return Err(EXCESSIVE.to_owned());
        }
        Ok(())
    }

    /// Follows aliases to a node that is none, and reads it.
    fn follow<T>(&mut self, at: usize, read: impl FnOnce(&mut Self, usize) -> Result<T, String>) -> Result<T, String> {
        self.count()?;
        let nodes = self.nodes;
        let Content::Alias { of, name } = &nodes[at].content else { return read(self, at) };
        if self.within.contains(of) {
            return Err(format!("anchor '{name}' value contains itself"));
        }
        self.within.push(*of);
        self.count()?;
        let value = read(self, *of)?;
        self.within.pop();
        Ok(value)
    }

    fn value(&mut self, at: usize) -> Result<Value, String> {
        if self.depth >= DEPTH_MAX {
            return Err(TOO_DEEP.to_owned());
        }
        self.depth += 1;
        let nodes = self.nodes;
        let value = self.follow(at, |own, at| match &nodes[at].content {
            Content::List(items) => {
                items.iter().map(|item| own.value(*item)).collect::<Result<_, _>>().map(Value::Array)
            }
            Content::Map(_) => {
                let mut fields = Fields::default();
                own.fill(at, &mut fields)?;
                Ok(Value::Object(fields.map))
            }
            _ => own.scalar(at)?.into_value(),
        })?;
        self.depth -= 1;
        Ok(value)
    }

    fn scalar(&mut self, at: usize) -> Result<Scalar, String> {
        let nodes = self.nodes;
        if let (Content::Scalar { text, .. }, false) = (&nodes[at].content, self.within.is_empty()) {
            self.aliased_bytes += text.len();
            if self.aliased_bytes > ALIASED_BYTES_MAX {
                return Err(EXCESSIVE.to_owned());
            }
        }
        match &nodes[at].content {
            Content::Scalar { text, tag, plain } if *plain || !tag.is_empty() => Scalar::resolve(text, tag),
            Content::Scalar { text, .. } => Ok(Scalar::Text(text.clone())),
            _ => Ok(Scalar::Null),
        }
    }

    /// Puts the pairs of a map into `fields`.
    fn fill(&mut self, at: usize, fields: &mut Fields) -> Result<(), String> {
        let nodes = self.nodes;
        let Content::Map(pairs) = &nodes[at].content else { return Err(NO_MAP.to_owned()) };
        for pair in pairs.chunks_exact(2) {
            let (key, of) = (pair[0], pair[1]);
            if matches!(&nodes[key].content, Content::Scalar { text, plain: true, .. } if text == "<<") {
                self.merge(of, fields)?;
                continue;
            }
            let key = self.follow(key, |own, at| match &nodes[at].content {
                Content::List(_) | Content::Map(_) => {
                    let value = own.value(at)?;
                    Err(format!("invalid map key: {}", shown(&value)))
                }
                _ => own.scalar(at),
            })?;
            let value = self.value(of)?;
            let Some(name) = key.name() else {
                let kind = if key == Scalar::Null { "%!s(<nil>)" } else { "uint64" };
                let value = if value.is_null() { "<nil>".to_owned() } else { shown(&value) };
                return Err(format!("unsupported map key of type: {kind}, key: {}, value: {value}", key.shown()));
            };
            if !fields.seen.insert(key.shown()) && self.duplicates.len() < DUPLICATES_MAX {
                self.duplicates.push(format!("line {}: key {} already set in map", nodes[of].line, key.shown()));
            }
            fields.map.insert(name, value);
        }
        Ok(())
    }

    /// `<<`: takes over the pairs of a map, or of several, of which the first counts.
    fn merge(&mut self, at: usize, fields: &mut Fields) -> Result<(), String> {
        if self.depth >= DEPTH_MAX {
            return Err(TOO_DEEP.to_owned());
        }
        self.depth += 1;
        let nodes = self.nodes;
        match &nodes[at].content {
            Content::List(maps) => {
                for map in maps.iter().rev() {
                    self.follow(*map, |own, at| own.fill(at, fields))?;
                }
            }
            _ => self.follow(at, |own, at| own.fill(at, fields))?,
        }
        self.depth -= 1;
        Ok(())
    }
}

const NO_MAP: &str = "map merge requires map or sequence of maps as the value";

#[derive(Default)]
struct Fields {
    map: Map,
    /// Keys as Go shows them: `1` is not `"1"`.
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
    /// What a scalar with a tag, or a plain one without, stands for.
    fn resolve(text: &str, tag: &str) -> Result<Self, String> {
        let own = match tag {
            "!!binary" => {
                let bytes = base64::engine::general_purpose::STANDARD.decode(text.replace(['\n', '\r'], ""));
                let bytes = bytes.map_err(|_| "!!binary value contains invalid base64 data".to_owned())?;
                return Ok(Self::Text(String::from_utf8_lossy(&bytes).into_owned()));
            }
            "" | "!!bool" | "!!int" | "!!float" | "!!null" | "!!timestamp" => Self::plain(text),
            _ => return Ok(Self::Text(text.to_owned())),
        };
        #[expect(clippy::cast_precision_loss, reason = "Go does so")]
        match (&own, tag) {
            (_, "")
            | (Self::Bool(_), "!!bool")
            | (Self::Int(_) | Self::Uint(_), "!!int")
            | (Self::Float(_), "!!float")
            | (Self::Null, "!!null")
            | (Self::Text(_), "!!timestamp") => Ok(own),
            (Self::Int(number), "!!float") => Ok(Self::Float(*number as f64)),
            _ => Err(format!("cannot decode {} `{text}` as a {tag}", own.tag())),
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
            // Go takes no sign here.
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

    fn into_value(self) -> Result<Value, String> {
        /// Up to here Go writes a float that is whole as an integer, which fits.
        const WHOLE_MAX: f64 = 9.0e18;
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(set) => set.into(),
            Self::Int(number) => number.into(),
            Self::Uint(number) => number.into(),
            Self::Float(number) if !number.is_finite() => {
                return Err(format!("json: unsupported value: {}", go_float(number)));
            }
            #[expect(clippy::cast_possible_truncation, reason = "it is whole and small enough")]
            Self::Float(number) if number.fract() == 0.0 && number.abs() < WHOLE_MAX => (number as i64).into(),
            Self::Float(number) => number.into(),
            Self::Text(text) => text.into(),
        })
    }

    /// The key that it is in JSON, if it can be one.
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

    /// `%#v`.
    fn shown(&self) -> String {
        match self {
            Self::Null => "<nil>".to_owned(),
            Self::Uint(number) => format!("{number:#x}"),
            Self::Text(text) => go_quote(text),
            other => other.name().unwrap_or_default(),
        }
    }
}

/// `strconv.FormatFloat(number, 'g', -1, 32)`.
#[expect(clippy::cast_possible_truncation, reason = "Go does so")]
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

/// `%#v` of what YAML decodes to.
fn shown(value: &Value) -> String {
    match value {
        Value::Null => "interface {}(nil)".to_owned(),
        Value::String(text) => go_quote(text),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(shown).collect();
            format!("[]interface {{}}{{{}}}", items.join(", "))
        }
        Value::Object(fields) => {
            let mut fields: Vec<String> =
                fields.iter().map(|(key, value)| format!("{}:{}", go_quote(key), shown(value))).collect();
            fields.sort();
            format!("map[interface {{}}]interface {{}}{{{}}}", fields.join(", "))
        }
        other => other.to_string(),
    }
}

const NO_LIST_END: &str = "did not find expected ',' or ']'";
const NO_MAP_END: &str = "did not find expected ',' or '}'";

/// What the parser has against a text, in the words of `libyaml`, where it has some.
fn worded(error: &ScanError, text: &str) -> String {
    let own;
    // Upstream counts the lines of what its parser finds from 0, of what its scanner finds from 1, and is silent about 0.
    let (from, what) = match error.kind() {
        ErrorKind::MappingValueNotAllowed => (1, "mapping values are not allowed in this context"),
        ErrorKind::MappingKeyNotAllowed => (1, "mapping keys are not allowed in this context"),
        ErrorKind::BlockSequenceEntryNotAllowed => (1, "block sequence entries are not allowed in this context"),
        ErrorKind::SimpleKeyExpected | ErrorKind::InvalidSimpleKey => (2, "could not find expected ':'"),
        ErrorKind::UnexpectedCharacter { .. }
        | ErrorKind::TabNotAllowed
        | ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInIndentation => (1, "found character that cannot start any token"),
        ErrorKind::TabInPlainScalar => {
            // It stands in a line after the one that the scalar begins in.
            let begin = error.marker().line();
            let between = text.lines().skip(begin).position(|line| line.trim_start_matches(' ').starts_with('\t'));
            let line = begin + between.unwrap_or_default();
            return at_line(line, 1, "found a tab character that violates indentation");
        }
        ErrorKind::UnclosedQuotedScalar => {
            return at_line(text.matches('\n').count(), 1, "found unexpected end of stream");
        }
        // Other lines are indented before they are read again.
        ErrorKind::DocumentIndicatorInQuotedScalar | ErrorKind::InvalidQuotedScalarIndent => {
            (1, "found unexpected document indicator")
        }
        ErrorKind::UnknownQuotedScalarEscape => (1, "found unknown escape character"),
        ErrorKind::InvalidQuotedScalarHexEscape => (1, "did not find expected hexdecimal number"),
        ErrorKind::MissingAnchorOrAliasName => (1, "did not find expected alphabetic or numeric character"),
        // It stands in the next line.
        ErrorKind::CommentInterceptedScalar => return at_line(error.marker().line(), 0, "did not find expected key"),
        ErrorKind::TabAtBlockScalarStart => {
            let what = "found a tab character where an indentation space is expected";
            return at_line(error.marker().line(), 1, what);
        }
        ErrorKind::UnclosedFlowCollection { open } => {
            let what = if *open == '[' { NO_LIST_END } else { NO_MAP_END };
            return at_line(text.lines().count(), 0, what);
        }
        ErrorKind::InvalidColonPlacement
        | ErrorKind::MismatchedFlowCollectionEnd { open: '[', .. }
        | ErrorKind::UnexpectedEofFlowSequence
        | ErrorKind::ExpectedFlowSequenceSeparator => (0, NO_LIST_END),
        ErrorKind::MismatchedFlowCollectionEnd { .. }
        | ErrorKind::UnexpectedEofFlowMapping
        | ErrorKind::ExpectedFlowMappingSeparator => (0, NO_MAP_END),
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
            own = other.to_string();
            (1, own.split_once(", ").map_or(own.as_str(), |(_, what)| what))
        }
    };
    at_line(error.marker().line().saturating_sub(1), from, what)
}

/// `line` counts from 0.
fn at_line(line: usize, from: usize, what: &str) -> String {
    if line == 0 { what.to_owned() } else { format!("line {}: {what}", line + from) }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn value(text: &str) -> Value {
        first(text).expect("reads").value
    }

    #[test]
    fn plain_words_are_those_of_yaml_1_1() {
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
        assert_eq!(first("a: .inf").expect_err("no JSON"), "json: unsupported value: +Inf");
        assert_eq!(first("a: !!int x").expect_err("no number"), "yaml: cannot decode !!str `x` as a !!int");
    }

    #[test]
    fn keys_are_text() {
        assert_eq!(
            value("{on: 1, 0x10: 2, 0644: 3, 1.10: 4, 1e6: 5, '0x10': 6}").to_string(),
            r#"{"true":1,"16":2,"420":3,"1.1":4,"1e+06":5,"0x10":6}"#
        );
        let why = first("image: {{ .Values.image }}").expect_err("no key");
        assert_eq!(why, r#"yaml: invalid map key: map[interface {}]interface {}{".Values.image":interface {}(nil)}"#);
        let why = first("~: 1").expect_err("no key");
        assert_eq!(why, "unsupported map key of type: %!s(<nil>), key: <nil>, value: 1");
    }

    #[test]
    fn later_keys_count_and_equal_ones_are_told_of() {
        let read = first("a: 1\nb: 2\na: 3\n'1': 4\n1: 5\n").expect("reads");
        assert_eq!(read.value, json!({"a": 3, "b": 2, "1": 5}));
        assert_eq!(read.duplicates, [r#"line 3: key "a" already set in map"#]);
        let read = first("a: |\n  b\na: |\n\n  c\n").expect("reads");
        assert_eq!(read.duplicates, [r#"line 3: key "a" already set in map"#]);
    }

    #[test]
    fn aliases_and_merges() {
        let text = "x: &x {a: 1, b: 2}\ny: &y {b: 3}\nz:\n  <<: [*x, *y]\n  c: 4\nl: [*x]";
        assert_eq!(value(text)["z"], json!({"b": 2, "a": 1, "c": 4}));
        assert_eq!(value(text)["l"], json!([{"a": 1, "b": 2}]));
        assert_eq!(first("a: &a [*a]").expect_err("no end"), "yaml: anchor 'a' value contains itself");
        assert_eq!(first("a: *b").expect_err("no anchor"), "yaml: unknown anchor 'b' referenced");
        assert_eq!(first("<<: 1").expect_err("no map"), format!("yaml: {NO_MAP}"));
        let mut bomb = "a0: &a0 [x,x,x,x,x,x,x,x,x]\n".to_owned();
        for level in 1..30 {
            let before = format!("*a{}", level - 1);
            bomb.push_str(&format!("a{level}: &a{level} [{}]\n", vec![before; 9].join(",")));
        }
        assert_eq!(first(&bomb).expect_err("too large"), "yaml: document contains excessive aliasing");
        let long = format!("a: &a {}\nb: [{}]\n", "x".repeat(1 << 20), ["*a"; 10].join(","));
        assert_eq!(first(&long).expect_err("too long"), "yaml: document contains excessive aliasing");
        let wide = format!("a: &a [{}]\nb: [{}]\n", vec!["0"; 20_000].join(","), vec!["*a"; 24].join(","));
        assert_eq!(first(&wide).expect_err("too many"), format!("yaml: {TOO_MANY}"));
        let mut chain = "a0: &a0 [x]\n".to_owned();
        (1..20_000).for_each(|level| chain.push_str(&format!("a{level}: &a{level} [*a{}]\n", level - 1)));
        first(&chain).expect_err("too deep");
    }

    #[test]
    fn documents_and_errors() {
        assert_eq!(all("a: 1\n---\n---\n- 2\n").expect("reads"), [json!({"a": 1}), Value::Null, json!([2])]);
        assert_eq!(value("a: 1\n---\nb: 2\n"), json!({"a": 1}));
        assert_eq!(value("# nothing\n"), Value::Null);
        for (text, why) in [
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
            assert_eq!(first(text).expect_err("refused"), why, "{text:?}");
        }
    }

    #[test]
    fn lines_of_quoted_scalars_may_begin_anywhere() {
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
        assert_eq!(all("a: 'x\ny'\n---\nb: 'x\n\ny'\n").expect("reads"), [json!({"a": "x y"}), json!({"b": "x\ny"})]);
        // Lines keep their numbers.
        let why = first("a: 'x\ny'\nb: c: 2\n").expect_err("refused");
        assert_eq!(why, "yaml: line 3: mapping values are not allowed in this context");
    }

    #[test]
    fn what_yaml_1_2_refuses_is_read() {
        assert_eq!(value(r#"a: "it\'s""#), json!({"a": "it's"}));
        assert_eq!(value("a: 'b'#c\nd: [1,#e\n  2]#f\n"), json!({"a": "b", "d": [1, 2]}));
        assert_eq!(value("a:\n  b: {\n\t\"c\": [\n\t\t\"d\"\n\t]\n  }\n"), json!({"a": {"b": {"c": ["d"]}}}));
    }

    #[test]
    fn the_last_line_of_a_block_scalar_ends_as_the_text_does() {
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
        assert_eq!(all("a: |\n  b").expect("reads"), [json!({"a": "b\n"})]);
    }

    #[test]
    fn bytes_are_utf_8_or_utf_16() {
        let units: Vec<u16> = "\u{feff}a: é😀".encode_utf16().collect();
        let little: Vec<u8> = units.iter().flat_map(|unit| unit.to_le_bytes()).collect();
        let big: Vec<u8> = units.iter().flat_map(|unit| unit.to_be_bytes()).collect();
        for bytes in [little.as_slice(), big.as_slice(), "a: é😀".as_bytes()] {
            assert_eq!(text(bytes).expect("reads"), "a: é😀");
        }
        let refused: [(&[u8], &str); 6] = [
            (b"\xff\xfea", "yaml: incomplete UTF-16 character"),
            (b"\xfe\xff\xdc\x00", "yaml: unexpected low surrogate area"),
            (b"\xfe\xff\xd8\x00\x00a", "yaml: expected low surrogate area"),
            (b"a\x80", "yaml: invalid leading UTF-8 octet"),
            (b"a\xe9 b", "yaml: invalid trailing UTF-8 octet"),
            (b"a\xe9", "yaml: incomplete UTF-8 octet sequence"),
        ];
        for (bytes, why) in refused {
            assert_eq!(text(bytes).expect_err("refused"), why);
        }
    }
}
