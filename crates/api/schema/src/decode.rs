//! Decodes request bodies into the form that a round trip through the typed Go object would produce.
//!
//! In a single pass, unknown fields are dropped and reported, duplicate fields are reported (the last wins), scalars
//! are canonicalized, fields are put in Go's order, and empty fields are omitted or written as Go does. Error messages
//! are upstream's, because clients compare them.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt::Write as _;

use coracle_api_meta::{Map, Value, go_quote, yaml};

use crate::{
    builtin::go_type,
    model::{Field, ScalarKind, Schemas, Special, StructType, Type, TypeId},
    scalar,
    text::{Scanner, SyntaxError, Token},
    zero,
};

/// Limits on decoded input.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum size of the body, before it is parsed.
    pub body_bytes_max: usize,
    /// Maximum nesting of objects and arrays.
    pub depth_max: usize,
    /// Maximum number of values. Small values take far more memory than their text.
    pub values_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { body_bytes_max: 3 << 20, depth_max: 192, values_max: VALUES_MAX }
    }
}

/// A decoded object and its strict decoding errors.
#[derive(Debug, Clone, PartialEq)]
pub struct Decoded {
    /// The object, without unknown fields.
    pub value: Value,
    /// `unknown field "spec.foo"`, `duplicate field "spec.bar"`, in input order; at most 100.
    pub strict_errors: Vec<String>,
}

impl Decoded {
    /// Returns the error for strict field validation, if there is one.
    #[must_use]
    pub fn strict_error(&self) -> Option<String> {
        strict_error(&self.strict_errors)
    }
}

/// Joins errors into `strict decoding error: unknown field "spec.foo", duplicate field "spec.bar"`.
#[must_use]
pub fn strict_error(problems: &[String]) -> Option<String> {
    (!problems.is_empty()).then(|| format!("strict decoding error: {}", problems.join(", ")))
}

/// Formats one error, such as `unknown field "spec.foo"`.
pub(crate) fn strict_problem(kind: &str, path: &str) -> String {
    format!("{kind} field {}", go_quote(path))
}

/// A body that failed to decode. `Display` gives the text after upstream's `cannot be handled as a Pod: `.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The body exceeds the limit.
    #[error("request body too large: {size} bytes, at most {max}")]
    TooLarge {
        /// The size of the body in bytes.
        size: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// Invalid JSON.
    #[error("couldn't get version/kind; json parse error: {0}")]
    Syntax(String),
    /// Valid JSON that does not match the type.
    #[error("{0}")]
    Type(String),
    /// The body is invalid YAML.
    #[error("{0}")]
    Yaml(String),
}

const TYPICAL_DEPTH: usize = 12;
const STRICT_MAX: usize = 100;
/// Total size of strict errors, including repeated ones, after which no more are reported.
const STRICT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of values in one object, at all levels.
pub const VALUES_MAX: usize = 200_000;
pub(crate) const TOO_MANY_VALUES: &str = "request body holds too many values";
const SCHEMA: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
const NOT_AN_OBJECT: &str = "json: cannot unmarshal array into Go value of type struct { APIVersion string \
                         \"json:\\\"apiVersion,omitempty\\\"\"; Kind string \"json:\\\"kind,omitempty\\\"\" }";

/// Decodes a JSON body as a built-in type. Without a type (custom resources), the object is kept as it is and only
/// duplicate fields are reported.
pub fn decode_json(
    bytes: &[u8],
    limits: Limits,
    schemas: &Schemas,
    ty: Option<TypeId>,
) -> Result<Decoded, DecodeError> {
    let decoded = decode(bytes, limits, schemas, ty)?;
    if decoded.value.is_array() { Err(DecodeError::Syntax(NOT_AN_OBJECT.to_owned())) } else { Ok(decoded) }
}

/// Like [`decode_json`] without a type, but also accepts an array, such as a JSON patch.
pub fn decode_untyped(bytes: &[u8], limits: Limits, schemas: &Schemas) -> Result<Decoded, DecodeError> {
    decode(bytes, limits, schemas, None)
}

fn decode(bytes: &[u8], limits: Limits, schemas: &Schemas, ty: Option<TypeId>) -> Result<Decoded, DecodeError> {
    if bytes.len() > limits.body_bytes_max {
        return Err(DecodeError::TooLarge { size: bytes.len(), max: limits.body_bytes_max });
    }
    let mut decoder = Decoder::new(bytes, limits, schemas, ty.is_none());
    let value = decoder
        .value(ty)
        .and_then(|value| decoder.scanner.end().map(|()| value))
        .map_err(|error| DecodeError::Syntax(error.into()))?;
    if let Some(error) = decoder.fatal.or(decoder.saved) {
        return Err(DecodeError::Type(error));
    }
    Ok(Decoded { value, strict_errors: decoder.strict })
}

/// Like [`decode_json`], for the first document of a YAML body.
pub fn decode_yaml(
    bytes: &[u8],
    limits: Limits,
    schemas: &Schemas,
    ty: Option<TypeId>,
) -> Result<Decoded, DecodeError> {
    if bytes.len() > limits.body_bytes_max {
        return Err(DecodeError::TooLarge { size: bytes.len(), max: limits.body_bytes_max });
    }
    let text = coracle_api_meta::text::decode(bytes.to_vec())
        .map_err(|_| DecodeError::Yaml(format!("yaml: {}", encoding_error(bytes))))?;
    let document = yaml::first(&text).map_err(|error| DecodeError::Yaml(error.into()))?;
    let mut decoded = decode_value(&document.value, limits, schemas, ty)?;
    // Upstream converts YAML to JSON first, which sorts the keys.
    decoded.strict_errors.sort();
    if !document.duplicates.is_empty() {
        decoded.strict_errors.insert(0, format!("yaml: unmarshal errors:\n  {}", document.duplicates.join("\n  ")));
    }
    Ok(decoded)
}

/// Says why a body is not text, in the words of Go's YAML parser.
fn encoding_error(bytes: &[u8]) -> &'static str {
    let invalid = std::str::from_utf8(bytes).err().map(|error| (&bytes[error.valid_up_to()..], error.error_len()));
    match invalid {
        _ if matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) => "incomplete UTF-16 character",
        Some(([0x80..=0xbf | 0xf8..=0xff, ..], _)) => "invalid leading UTF-8 octet",
        Some((_, None)) => "incomplete UTF-8 octet sequence",
        _ => "invalid trailing UTF-8 octet",
    }
}

/// Like [`decode_json`], for a tree such as the result of a patch.
pub fn decode_value(
    value: &Value,
    limits: Limits,
    schemas: &Schemas,
    ty: Option<TypeId>,
) -> Result<Decoded, DecodeError> {
    let bytes = serialize(value);
    let limits = Limits { body_bytes_max: limits.body_bytes_max.max(bytes.len()), ..limits };
    decode_json(&bytes, limits, schemas, ty)
}

/// Like [`decode_value`], for the part of an object at `path`.
pub(crate) fn decode_part(value: &Value, schemas: &Schemas, ty: TypeId, path: &str) -> Result<Decoded, DecodeError> {
    let bytes = serialize(value);
    let mut decoder = Decoder::new(&bytes, Limits::default(), schemas, false);
    decoder.path.push(Step::Key(path.into()));
    let name = schemas.as_struct(ty).map(|struct_type| struct_type.name.as_str()).unwrap_or_default();
    decoder.root = name.rmatch_indices('.').nth(1).map_or(name, |(dot, _)| &name[dot + 1..]);
    let value = decoder.value(Some(ty)).map_err(|error| DecodeError::Syntax(error.0))?;
    match decoder.fatal.or(decoder.saved) {
        Some(error) => Err(DecodeError::Type(error)),
        None => Ok(Decoded { value, strict_errors: decoder.strict }),
    }
}

fn serialize(value: &Value) -> Vec<u8> {
    let mut text = Vec::new();
    value.write(&mut text);
    text
}

/// Normalizes a patched copy of the normalized object `base` as [`decode_value`] would, decoding only the parts that
/// differ. Returns false on any error or strict error, in which case `value` must be discarded.
pub fn normalize_changed(value: &mut Value, base: &Value, limits: Limits, schemas: &Schemas, ty: TypeId) -> bool {
    IncrementalDecoder { schemas, limits }.normalize(value, base, ty, 0)
}

/// Decodes only the differences from a previously decoded object.
struct IncrementalDecoder<'s> {
    schemas: &'s Schemas,
    limits: Limits,
}

impl IncrementalDecoder<'_> {
    fn normalize(&self, value: &mut Value, base: &Value, id: TypeId, depth: usize) -> bool {
        if let (Type::List(list), Some(old), Value::Array(items)) = (self.schemas.get(id), base.as_array(), &mut *value)
        {
            return self.normalize_items(items, old, list.item, depth);
        }
        let (Type::Struct(ty), Some(old), Value::Object(fields)) =
            (self.schemas.get(id), base.as_object(), &mut *value)
        else {
            return self.read(value, id, depth);
        };
        let mut changed = fields.len() != old.len();
        for (key, value) in fields.iter_mut() {
            let before = old.get(key);
            if before == Some(value) {
                continue;
            }
            changed = true;
            let Some(field) = ty.field(key) else { return false };
            let is_valid = match before {
                Some(before) => self.normalize(value, before, field.ty, depth + 1),
                None => self.read(value, field.ty, depth + 1),
            };
            if !is_valid {
                return false;
            }
        }
        if !changed {
            return true;
        }
        let mut slots = zero::slots(ty);
        for (key, value) in fields.iter_mut() {
            let Some(slot) = position(ty, key, 0).and_then(|index| slots.get_mut(index)) else { return false };
            *slot = Some(value.take());
        }
        *fields = zero::finish(self.schemas, ty, slots);
        true
    }

    fn normalize_items(&self, items: &mut [Value], old: &[Value], id: TypeId, depth: usize) -> bool {
        items.iter_mut().enumerate().all(|(index, item)| match old.get(index) {
            Some(before) if before == item => true,
            // Replacing a null item requires decoding the whole list.
            _ if item.is_null() => false,
            Some(before) => self.normalize(item, before, id, depth + 1),
            None => self.read(item, id, depth + 1),
        })
    }

    fn read(&self, value: &mut Value, id: TypeId, depth: usize) -> bool {
        let bytes = serialize(value);
        let Some(depth_max) = self.limits.depth_max.checked_sub(depth) else { return false };
        let mut decoder = Decoder::new(&bytes, Limits { depth_max, ..self.limits }, self.schemas, false);
        let Ok(read) = decoder.value(Some(id)) else { return false };
        if decoder.fatal.is_some() || decoder.saved.is_some() || !decoder.strict.is_empty() {
            return false;
        }
        *value = read;
        true
    }
}

/// Normalizes a built-in object to its stored form. Like [`decode_value`], but ignores strict errors.
pub fn normalise(value: &Value, schemas: &Schemas, ty: TypeId) -> Result<Value, DecodeError> {
    decode_value(value, Limits::default(), schemas, Some(ty)).map(|decoded| decoded.value)
}

type SyntaxResult<T> = Result<T, SyntaxError>;

/// The field being decoded, for Go's type errors.
#[derive(Clone, Copy)]
struct Owner<'s> {
    ty: &'s StructType,
    field: &'s Field,
    /// The number of list and map levels entered within the field's type.
    entered: usize,
}

enum Step<'a> {
    Key(Cow<'a, str>),
    Index(usize),
}

struct Decoder<'a> {
    scanner: Scanner<'a>,
    schemas: &'a Schemas,
    depth_left: usize,
    values_left: usize,
    /// Whether untyped objects are checked for duplicate fields.
    untyped: bool,
    /// Nesting depth of custom unmarshalers, inside which Go is not strict.
    lenient: usize,
    strict: Vec<String>,
    strict_bytes: usize,
    seen: HashSet<String>,
    /// The path to the current value.
    path: Vec<Step<'a>>,
    fields: Vec<&'a str>,
    /// The Go name of the root type.
    root: &'a str,
    owner: Option<Owner<'a>>,
    /// The first type error. Decoding continues, to find syntax errors.
    saved: Option<String>,
    /// The first error from a custom unmarshaler, which aborts decoding in Go.
    fatal: Option<String>,
}

impl<'a> Decoder<'a> {
    fn new(bytes: &'a [u8], limits: Limits, schemas: &'a Schemas, untyped: bool) -> Self {
        Self {
            scanner: Scanner::new(bytes),
            schemas,
            depth_left: limits.depth_max,
            values_left: limits.values_max,
            untyped,
            lenient: 0,
            strict: Vec::new(),
            strict_bytes: 0,
            seen: HashSet::new(),
            path: Vec::with_capacity(TYPICAL_DEPTH),
            fields: Vec::with_capacity(TYPICAL_DEPTH),
            root: "v1.Object",
            owner: None,
            saved: None,
            fatal: None,
        }
    }

    /// Decodes a value of type `ty`. `Null` means unset.
    fn value(&mut self, ty: Option<TypeId>) -> SyntaxResult<Value> {
        self.values_left = self.values_left.checked_sub(1).ok_or_else(|| SyntaxError(TOO_MANY_VALUES.to_owned()))?;
        let Some(id) = ty else { return self.any() };
        match self.schemas.get(id) {
            Type::Any => match self.schemas.special.get(&id) {
                Some(Special::SchemaOrArray | Special::SchemaOrBool | Special::SchemaOrStringArray) => {
                    self.lenient += 1;
                    let value = self.schema_or(self.schemas.special[&id]);
                    self.lenient -= 1;
                    value
                }
                Some(_) => {
                    self.lenient += 1;
                    let value = self.any();
                    self.lenient -= 1;
                    value
                }
                None => self.any(),
            },
            Type::Scalar(kind) => self.scalar(*kind),
            Type::Struct(ty) => self.container(Token::Object, |decoder| decoder.object(ty)),
            Type::List(list) => self.container(Token::Array, |decoder| decoder.list(list.item)),
            Type::Map(map) => self.container(Token::Object, |decoder| decoder.map(map.value)),
        }
    }

    fn container(
        &mut self,
        expected: Token,
        read: impl FnOnce(&mut Self) -> SyntaxResult<Value>,
    ) -> SyntaxResult<Value> {
        let token = self.scanner.token()?;
        if token == expected {
            return self.nested(read);
        }
        if token == Token::Null {
            return self.scanner.word("null").map(|()| Value::Null);
        }
        self.mismatch(token, "");
        self.skip()
    }

    /// Enters the object or array at the scanner's position.
    fn nested(&mut self, read: impl FnOnce(&mut Self) -> SyntaxResult<Value>) -> SyntaxResult<Value> {
        self.depth_left = self.depth_left.checked_sub(1).ok_or_else(|| self.scanner.invalid("exceeded max depth"))?;
        self.scanner.bump();
        let value = read(self)?;
        self.depth_left += 1;
        Ok(value)
    }

    fn object(&mut self, ty: &'a StructType) -> SyntaxResult<Value> {
        let mut slots = zero::slots(ty);
        let mut hint = 0;
        self.members(|decoder, key| {
            let Some(index) = position(ty, &key, hint) else {
                decoder.report("unknown", &key);
                return decoder.skip().map(drop);
            };
            hint = index + 1;
            if slots[index].is_some() {
                decoder.report("duplicate", &key);
            }
            slots[index] = Some(decoder.field(ty, &ty.fields[index])?);
            Ok(())
        })?;
        Ok(Value::Object(zero::finish(self.schemas, ty, slots)))
    }

    fn field(&mut self, ty: &'a StructType, field: &'a Field) -> SyntaxResult<Value> {
        let outer = self.owner.replace(Owner { ty, field, entered: 0 });
        let outer_len = self.fields.len();
        self.fields.extend(embedded(ty, field));
        self.fields.push(&field.name);
        self.path.push(Step::Key(Cow::Borrowed(&field.name)));
        let value = self.value(Some(field.ty))?;
        self.path.pop();
        self.fields.truncate(outer_len);
        self.owner = outer;
        Ok(value)
    }

    fn list(&mut self, item: TypeId) -> SyntaxResult<Value> {
        self.enter(1);
        let value = self.items(Some(item))?;
        self.enter(-1);
        Ok(value)
    }

    fn items(&mut self, item: Option<TypeId>) -> SyntaxResult<Value> {
        let mut items = Vec::new();
        if self.scanner.accept(b']') {
            return Ok(Value::Array(items));
        }
        loop {
            self.path.push(Step::Index(items.len()));
            let value = self.value(item)?;
            self.path.pop();
            items.push(self.or_zero(value, item));
            if self.scanner.accept(b']') {
                return Ok(Value::Array(items));
            }
            self.scanner.expect(b',', "after array element")?;
        }
    }

    fn map(&mut self, ty: TypeId) -> SyntaxResult<Value> {
        self.enter(1);
        let value = self.entries(Some(ty), true)?;
        self.enter(-1);
        Ok(value)
    }

    fn entries(&mut self, ty: Option<TypeId>, duplicates: bool) -> SyntaxResult<Value> {
        let mut out = Map::new();
        self.members(|decoder, key| {
            if duplicates && out.contains_key(&key) {
                decoder.report("duplicate", &key);
            }
            decoder.path.push(Step::Key(key.clone()));
            let value = decoder.value(ty)?;
            decoder.path.pop();
            let value = decoder.or_zero(value, ty);
            out.insert(key.into_owned(), value);
            Ok(())
        })?;
        Ok(Value::Object(out))
    }

    /// Calls `member` for each key of an object; the callback must consume the value.
    fn members(&mut self, mut member: impl FnMut(&mut Self, Cow<'a, str>) -> SyntaxResult<()>) -> SyntaxResult<()> {
        if self.scanner.accept(b'}') {
            return Ok(());
        }
        loop {
            let key = self.scanner.key()?;
            member(self, key)?;
            if self.scanner.accept(b'}') {
                return Ok(());
            }
            self.scanner.expect(b',', "after object key:value pair")?;
        }
    }

    /// Decodes an untyped value.
    fn any(&mut self) -> SyntaxResult<Value> {
        match self.scanner.token()? {
            Token::Object => self.nested(|decoder| decoder.entries(None, decoder.untyped)),
            Token::Array => self.nested(|decoder| decoder.items(None)),
            Token::String => Ok(Value::String(self.scanner.string()?.into_owned())),
            Token::Number => {
                let text = self.scanner.number()?;
                Ok(scalar::number(text).unwrap_or_else(|| {
                    self.save(format!("json: cannot unmarshal number {text} into Go value of type float64"));
                    Value::Null
                }))
            }
            Token::True => self.scanner.word("true").map(|()| Value::Bool(true)),
            Token::False => self.scanner.word("false").map(|()| Value::Bool(false)),
            Token::Null => self.scanner.word("null").map(|()| Value::Null),
        }
    }

    /// Skips a value, checking only its syntax.
    fn skip(&mut self) -> SyntaxResult<Value> {
        let untyped = std::mem::replace(&mut self.untyped, false);
        self.any()?;
        self.untyped = untyped;
        Ok(Value::Null)
    }

    fn schema_or(&mut self, special: Special) -> SyntaxResult<Value> {
        let schema = self.schemas.named(SCHEMA);
        match (self.scanner.token()?, special) {
            (Token::Object, _) => self.value(schema),
            (Token::Array, Special::SchemaOrArray) => self.nested(|decoder| decoder.items(schema)),
            (Token::Array, Special::SchemaOrStringArray) | (Token::True | Token::False, Special::SchemaOrBool) => {
                self.any()
            }
            (_, Special::SchemaOrBool) => {
                self.fatal.get_or_insert_with(|| "boolean or JSON schema expected".to_owned());
                self.skip()
            }
            _ => self.skip(),
        }
    }

    fn scalar(&mut self, kind: ScalarKind) -> SyntaxResult<Value> {
        let token = self.scanner.token()?;
        match token {
            Token::Object | Token::Array => {
                self.outcome(token, "", Err(scalar::ScalarError::of(kind)));
                return self.skip();
            }
            Token::Null => return self.scanner.word("null").map(|()| Value::Null),
            Token::String => {
                let text = self.scanner.string()?;
                let read = scalar::from_string(kind, &text);
                return Ok(self.outcome(token, "", read));
            }
            Token::Number => {
                let text = self.scanner.number()?;
                let read = scalar::from_number(kind, text);
                let numeric = !matches!(kind, ScalarKind::String | ScalarKind::Boolean | ScalarKind::Bytes)
                    && !matches!(read, Err(scalar::ScalarError::Inner("string")));
                return Ok(self.outcome(token, if numeric { text } else { "" }, read));
            }
            Token::True | Token::False => {}
        }
        let set = token == Token::True;
        self.scanner.word(if set { "true" } else { "false" })?;
        let read = if kind == ScalarKind::Boolean { Ok(set.into()) } else { Err(scalar::ScalarError::of(kind)) };
        Ok(self.outcome(token, "", read))
    }

    fn outcome(&mut self, token: Token, number: &str, read: Result<Value, scalar::ScalarError>) -> Value {
        match read {
            Ok(value) => return value,
            Err(scalar::ScalarError::Kind) => self.mismatch(token, number),
            Err(scalar::ScalarError::Inner(go)) => {
                let kind = json_type_name(token, number);
                let text = self.type_error(&kind, go);
                self.fatal.get_or_insert(text);
            }
            Err(scalar::ScalarError::Value(_)) if self.fatal.is_some() => {}
            Err(scalar::ScalarError::Value(text)) => {
                // Upstream's message alone does not identify which quantity or time is invalid.
                let path = self.path_string(None);
                self.fatal = Some(if path.is_empty() { text } else { format!("{path}: {text}") });
            }
            Err(scalar::ScalarError::Saved(text)) => self.save(text),
        }
        Value::Null
    }

    /// Records a type mismatch at the current position.
    fn mismatch(&mut self, token: Token, number: &str) {
        let kind = json_type_name(token, number);
        let go = match self.owner {
            Some(owner) => go_type(&owner.ty.name, &owner.field.name).unwrap_or_default(),
            None => self.root.to_owned(),
        };
        let entered = self.owner.map_or(0, |owner| owner.entered);
        let go = (0..entered)
            .fold(go.as_str(), |go, _| go.strip_prefix("[]").or_else(|| go.strip_prefix("map[string]")).unwrap_or(go));
        let text = self.type_error(&kind, go);
        self.save(text);
    }

    fn type_error(&self, kind: &str, go: &str) -> String {
        match self.owner {
            None => format!("json: cannot unmarshal {kind} into Go value of type {go}"),
            Some(owner) => {
                let name = owner.ty.name.rsplit('.').next().unwrap_or_default();
                let fields = self.fields.join(".");
                format!("json: cannot unmarshal {kind} into Go struct field {name}.{fields} of type {go}")
            }
        }
    }

    fn save(&mut self, text: String) {
        self.saved.get_or_insert(text);
    }

    fn report(&mut self, kind: &str, key: &str) {
        if self.lenient > 0 || self.strict.len() >= STRICT_MAX || self.strict_bytes >= STRICT_BYTES_MAX {
            return;
        }
        let text = strict_problem(kind, &self.path_string(Some(key)));
        self.strict_bytes += text.len();
        if self.seen.insert(text.clone()) {
            self.strict.push(text);
        }
    }

    /// Returns the path of the current value, or of its member `key`: `spec.containers[0]`.
    fn path_string(&self, key: Option<&str>) -> String {
        let mut text = String::new();
        for step in self.path.iter().chain(&key.map(|key| Step::Key(key.into()))) {
            let _ = match step {
                Step::Key(key) if text.is_empty() => write!(text, "{key}"),
                Step::Key(key) => write!(text, ".{key}"),
                Step::Index(index) => write!(text, "[{index}]"),
            };
        }
        text
    }

    fn enter(&mut self, by: isize) {
        if let Some(owner) = &mut self.owner {
            owner.entered = owner.entered.saturating_add_signed(by);
        }
    }

    fn or_zero(&self, value: Value, ty: Option<TypeId>) -> Value {
        match ty {
            Some(ty) if value.is_null() => zero::zero_inside(self.schemas, ty),
            _ => value,
        }
    }
}

/// Returns the names of the embedded Go structs that contain a field. They appear in the paths of type errors.
fn embedded(ty: &StructType, field: &Field) -> &'static [&'static str] {
    if field.inlined == [0, 0] {
        return &[];
    }
    match ty.name.rsplit('.').next().unwrap_or_default() {
        "Volume" => &["VolumeSource"],
        "PersistentVolumeSpec" => &["PersistentVolumeSource"],
        "ConfigMapEnvSource"
        | "SecretEnvSource"
        | "ConfigMapKeySelector"
        | "SecretKeySelector"
        | "SecretProjection"
        | "ConfigMapProjection"
        | "ConfigMapVolumeSource" => &["LocalObjectReference"],
        "Probe" => &["ProbeHandler"],
        "EphemeralContainer" => &["EphemeralContainerCommon"],
        "IngressRule" => &["IngressRuleValue"],
        "RuleWithOperations" => &["Rule"],
        "NamedRuleWithOperations" if field.name == "operations" => &["RuleWithOperations"],
        "NamedRuleWithOperations" => &["RuleWithOperations", "Rule"],
        "DeviceClassConfiguration" | "DeviceClaimConfiguration" | "DeviceAllocationConfiguration" => {
            &["DeviceConfiguration"]
        }
        _ => &[],
    }
}

fn position(ty: &StructType, key: &str, hint: usize) -> Option<usize> {
    if ty.fields.get(hint).is_some_and(|field| field.name == key) {
        return Some(hint);
    }
    ty.fields.iter().position(|field| field.name == key)
}

fn json_type_name(token: Token, number: &str) -> String {
    match token {
        Token::Object => "object".to_owned(),
        Token::Array => "array".to_owned(),
        Token::String => "string".to_owned(),
        Token::Number if number.is_empty() => "number".to_owned(),
        Token::Number => format!("number {number}"),
        Token::True | Token::False => "bool".to_owned(),
        Token::Null => "null".to_owned(),
    }
}
