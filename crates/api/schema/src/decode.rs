//! Request bodies to objects, in the shape that Go's decoding and encoding of the typed object would leave.
//!
//! One pass over the text: unknown fields are dropped and reported, duplicate fields reported (the last wins), scalars
//! brought to their canonical form, fields put in Go's order, empty ones left out or written as Go does. The texts of
//! errors are upstream's, which clients compare.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt::Write as _;

use coracle_api_meta::{Map, Value, go_quote, yaml};

use crate::{
    builtin::go_type,
    model::{Field, ScalarKind, Schemas, Special, StructType, Type, TypeId},
    scalar,
    text::{Scanner, Token},
    zero,
};

/// Bounds on what is read.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub body_bytes_max: usize,
    /// Objects and lists inside each other.
    pub depth_max: usize,
    /// Small values take much more memory than text.
    pub values_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { body_bytes_max: 3 << 20, depth_max: 192, values_max: VALUES_MAX }
    }
}

/// An object and what strict decoding has against it.
#[derive(Debug, Clone, PartialEq)]
pub struct Decoded {
    pub value: Value,
    /// `unknown field "spec.foo"`, `duplicate field "spec.bar"`, in the order of the text; at most 100.
    pub strict: Vec<String>,
}

impl Decoded {
    /// The error of strict field validation.
    #[must_use]
    pub fn strict_error(&self) -> Option<String> {
        strict_error(&self.strict)
    }
}

/// `strict decoding error: unknown field "spec.foo", duplicate field "spec.bar"`.
#[must_use]
pub fn strict_error(problems: &[String]) -> Option<String> {
    (!problems.is_empty()).then(|| format!("strict decoding error: {}", problems.join(", ")))
}

/// `unknown field "spec.foo"`.
pub(crate) fn strict_problem(what: &str, path: &str) -> String {
    format!("{what} field {}", go_quote(path))
}

/// Why a body is no object. `Display` is what stands behind upstream's `cannot be handled as a Pod: `.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("request body too large: {size} bytes, at most {max}")]
    TooLarge { size: usize, max: usize },
    /// No JSON.
    #[error("couldn't get version/kind; json parse error: {0}")]
    Syntax(String),
    /// JSON of another shape than the type.
    #[error("{0}")]
    Type(String),
    #[error("{0}")]
    Yaml(String),
}

const DEPTH_USUAL: usize = 12;
const STRICT_MAX: usize = 100;
/// Bytes of strict problems, those that were told before among them, after which no more are told.
const STRICT_BYTES_MAX: usize = 1 << 20;
/// Values of one object, at all levels.
pub const VALUES_MAX: usize = 200_000;
pub(crate) const TOO_MANY_VALUES: &str = "request body holds too many values";
const SCHEMA: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
const NO_OBJECT: &str = "json: cannot unmarshal array into Go value of type struct { APIVersion string \
                         \"json:\\\"apiVersion,omitempty\\\"\"; Kind string \"json:\\\"kind,omitempty\\\"\" }";

/// Reads a JSON body as a type of the built-in schemas. Without a type (custom resources) the object stays as it is and
/// only duplicates are reported.
pub fn decode_json(
    bytes: &[u8],
    limits: Limits,
    schemas: &Schemas,
    ty: Option<TypeId>,
) -> Result<Decoded, DecodeError> {
    let decoded = decode(bytes, limits, schemas, ty)?;
    if decoded.value.is_array() { Err(DecodeError::Syntax(NO_OBJECT.to_owned())) } else { Ok(decoded) }
}

/// As [`decode_json`] without a type, for what may also be a list, such as a JSON patch.
pub fn decode_untyped(bytes: &[u8], limits: Limits, schemas: &Schemas) -> Result<Decoded, DecodeError> {
    decode(bytes, limits, schemas, None)
}

fn decode(bytes: &[u8], limits: Limits, schemas: &Schemas, ty: Option<TypeId>) -> Result<Decoded, DecodeError> {
    if bytes.len() > limits.body_bytes_max {
        return Err(DecodeError::TooLarge { size: bytes.len(), max: limits.body_bytes_max });
    }
    let mut walker = Walker::new(bytes, limits, schemas, ty.is_none());
    let value = walker.value(ty).and_then(|value| walker.scanner.end().map(|()| value)).map_err(DecodeError::Syntax)?;
    if let Some(error) = walker.fatal.or(walker.saved) {
        return Err(DecodeError::Type(error));
    }
    Ok(Decoded { value, strict: walker.strict })
}

/// Reads a YAML body, its first document, as [`decode_json`] reads JSON.
pub fn decode_yaml(
    bytes: &[u8],
    limits: Limits,
    schemas: &Schemas,
    ty: Option<TypeId>,
) -> Result<Decoded, DecodeError> {
    if bytes.len() > limits.body_bytes_max {
        return Err(DecodeError::TooLarge { size: bytes.len(), max: limits.body_bytes_max });
    }
    let document = yaml::text(bytes).and_then(|text| yaml::first(&text)).map_err(DecodeError::Yaml)?;
    let mut decoded = decode_value(&document.value, limits, schemas, ty)?;
    if !document.duplicates.is_empty() {
        decoded.strict.insert(0, format!("yaml: unmarshal errors:\n  {}", document.duplicates.join("\n  ")));
    }
    Ok(decoded)
}

/// Reads a tree, such as the outcome of a patch, as [`decode_json`] reads text.
pub fn decode_value(
    value: &Value,
    limits: Limits,
    schemas: &Schemas,
    ty: Option<TypeId>,
) -> Result<Decoded, DecodeError> {
    let bytes = text_of(value);
    let limits = Limits { body_bytes_max: limits.body_bytes_max.max(bytes.len()), ..limits };
    decode_json(&bytes, limits, schemas, ty)
}

/// As [`decode_value`], for a part of an object that stands at `path`.
pub(crate) fn decode_part(value: &Value, schemas: &Schemas, ty: TypeId, path: &str) -> Result<Decoded, DecodeError> {
    let bytes = text_of(value);
    let mut walker = Walker::new(&bytes, Limits::default(), schemas, false);
    walker.path.push(Step::Key(path.into()));
    let name = schemas.as_struct(ty).map(|own| own.name.as_str()).unwrap_or_default();
    walker.root = name.rmatch_indices('.').nth(1).map_or(name, |(dot, _)| &name[dot + 1..]);
    let value = walker.value(Some(ty)).map_err(DecodeError::Syntax)?;
    match walker.fatal.or(walker.saved) {
        Some(error) => Err(DecodeError::Type(error)),
        None => Ok(Decoded { value, strict: walker.strict }),
    }
}

fn text_of(value: &Value) -> Vec<u8> {
    let mut text = Vec::new();
    value.write(&mut text);
    text
}

/// Brings what a patch made of `base` to the form that [`decode_value`] gives, reading only what differs from `base`, which
/// has that form. False when there is anything to say against it; `value` is of no use then.
pub fn settle_changed(value: &mut Value, base: &Value, limits: Limits, schemas: &Schemas, ty: TypeId) -> bool {
    Changed { schemas, limits }.settle(value, base, ty, 0)
}

/// What differs from an object that was decoded before.
struct Changed<'s> {
    schemas: &'s Schemas,
    limits: Limits,
}

impl Changed<'_> {
    fn settle(&self, value: &mut Value, base: &Value, id: TypeId, depth: usize) -> bool {
        if let (Type::List(list), Some(old), Value::Array(items)) = (self.schemas.get(id), base.as_array(), &mut *value)
        {
            return self.settle_items(items, old, list.item, depth);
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
            let settled = match before {
                Some(before) => self.settle(value, before, field.ty, depth + 1),
                None => self.read(value, field.ty, depth + 1),
            };
            if !settled {
                return false;
            }
        }
        if !changed {
            return true;
        }
        let mut slots = zero::slots(ty);
        for (key, value) in fields.iter_mut() {
            let Some(slot) = position(ty, key, 0).and_then(|at| slots.get_mut(at)) else { return false };
            *slot = Some(value.take());
        }
        *fields = zero::finish(self.schemas, ty, slots);
        true
    }

    fn settle_items(&self, items: &mut [Value], old: &[Value], id: TypeId, depth: usize) -> bool {
        items.iter_mut().enumerate().all(|(at, item)| match old.get(at) {
            Some(before) if before == item => true,
            // What takes the place of a null is for the whole list to say.
            _ if item.is_null() => false,
            Some(before) => self.settle(item, before, id, depth + 1),
            None => self.read(item, id, depth + 1),
        })
    }

    fn read(&self, value: &mut Value, id: TypeId, depth: usize) -> bool {
        let bytes = text_of(value);
        let Some(depth_max) = self.limits.depth_max.checked_sub(depth) else { return false };
        let mut walker = Walker::new(&bytes, Limits { depth_max, ..self.limits }, self.schemas, false);
        let Ok(read) = walker.value(Some(id)) else { return false };
        if walker.fatal.is_some() || walker.saved.is_some() || !walker.strict.is_empty() {
            return false;
        }
        *value = read;
        true
    }
}

/// Brings a built-in object to the form in which it is stored: what [`decode_value`] gives, strict problems aside.
pub fn normalise(value: &Value, schemas: &Schemas, ty: TypeId) -> Result<Value, DecodeError> {
    decode_value(value, Limits::default(), schemas, Some(ty)).map(|decoded| decoded.value)
}

type Syntax<T> = Result<T, String>;

/// The field whose value is being read, for Go's type errors.
#[derive(Clone, Copy)]
struct Owner<'s> {
    ty: &'s StructType,
    field: &'s Field,
    /// Lists and maps of the field's type that were entered.
    entered: usize,
}

enum Step<'a> {
    Key(Cow<'a, str>),
    Index(usize),
}

struct Walker<'a> {
    scanner: Scanner<'a>,
    schemas: &'a Schemas,
    depth_left: usize,
    values_left: usize,
    /// Whether objects of unknown shape are checked for duplicates.
    untyped: bool,
    /// Custom unmarshalers, inside which Go is not strict.
    lenient: usize,
    strict: Vec<String>,
    strict_bytes: usize,
    seen: HashSet<String>,
    /// The way to the value that is being read.
    path: Vec<Step<'a>>,
    fields: Vec<&'a str>,
    /// Go's name for the type of the whole.
    root: &'a str,
    owner: Option<Owner<'a>>,
    /// The first type error; reading goes on for syntax errors.
    saved: Option<String>,
    /// The first error of a custom unmarshaler, which ends Go's decoding.
    fatal: Option<String>,
}

impl<'a> Walker<'a> {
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
            path: Vec::with_capacity(DEPTH_USUAL),
            fields: Vec::with_capacity(DEPTH_USUAL),
            root: "v1.Object",
            owner: None,
            saved: None,
            fatal: None,
        }
    }

    /// Reads a value of a type. `Null` stands for unset.
    fn value(&mut self, ty: Option<TypeId>) -> Syntax<Value> {
        self.values_left = self.values_left.checked_sub(1).ok_or_else(|| TOO_MANY_VALUES.to_owned())?;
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
            Type::Struct(ty) => self.container(Token::Object, |walker| walker.object(ty)),
            Type::List(list) => self.container(Token::Array, |walker| walker.list(list.item)),
            Type::Map(map) => self.container(Token::Object, |walker| walker.map(map.value)),
        }
    }

    fn container(&mut self, wanted: Token, read: impl FnOnce(&mut Self) -> Syntax<Value>) -> Syntax<Value> {
        let token = self.scanner.token()?;
        if token == wanted {
            return self.nested(read);
        }
        if token == Token::Null {
            return self.scanner.word("null").map(|()| Value::Null);
        }
        self.mismatch(token, "");
        self.skip()
    }

    /// Enters an object or list, which the scanner stands before.
    fn nested(&mut self, read: impl FnOnce(&mut Self) -> Syntax<Value>) -> Syntax<Value> {
        self.depth_left = self.depth_left.checked_sub(1).ok_or_else(|| self.scanner.invalid("exceeded max depth"))?;
        self.scanner.bump();
        let value = read(self)?;
        self.depth_left += 1;
        Ok(value)
    }

    fn object(&mut self, ty: &'a StructType) -> Syntax<Value> {
        let mut slots = zero::slots(ty);
        let mut hint = 0;
        self.members(|walker, key| {
            let Some(index) = position(ty, &key, hint) else {
                walker.report("unknown", &key);
                return walker.skip().map(drop);
            };
            hint = index + 1;
            if slots[index].is_some() {
                walker.report("duplicate", &key);
            }
            slots[index] = Some(walker.field(ty, &ty.fields[index])?);
            Ok(())
        })?;
        Ok(Value::Object(zero::finish(self.schemas, ty, slots)))
    }

    fn field(&mut self, ty: &'a StructType, field: &'a Field) -> Syntax<Value> {
        let outer = self.owner.replace(Owner { ty, field, entered: 0 });
        let above = self.fields.len();
        self.fields.extend(embedded(ty, field));
        self.fields.push(&field.name);
        self.path.push(Step::Key(Cow::Borrowed(&field.name)));
        let value = self.value(Some(field.ty))?;
        self.path.pop();
        self.fields.truncate(above);
        self.owner = outer;
        Ok(value)
    }

    fn list(&mut self, item: TypeId) -> Syntax<Value> {
        self.enter(1);
        let value = self.items(Some(item))?;
        self.enter(-1);
        Ok(value)
    }

    fn items(&mut self, item: Option<TypeId>) -> Syntax<Value> {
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

    fn map(&mut self, ty: TypeId) -> Syntax<Value> {
        self.enter(1);
        let value = self.entries(Some(ty), true)?;
        self.enter(-1);
        Ok(value)
    }

    fn entries(&mut self, ty: Option<TypeId>, duplicates: bool) -> Syntax<Value> {
        let mut out = Map::new();
        self.members(|walker, key| {
            if duplicates && out.contains_key(&key) {
                walker.report("duplicate", &key);
            }
            walker.path.push(Step::Key(key.clone()));
            let value = walker.value(ty)?;
            walker.path.pop();
            let value = walker.or_zero(value, ty);
            out.insert(key.into_owned(), value);
            Ok(())
        })?;
        Ok(Value::Object(out))
    }

    /// Calls `member` with each key of an object; it reads the value.
    fn members(&mut self, mut member: impl FnMut(&mut Self, Cow<'a, str>) -> Syntax<()>) -> Syntax<()> {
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

    /// Reads a value of no known type.
    fn any(&mut self) -> Syntax<Value> {
        match self.scanner.token()? {
            Token::Object => self.nested(|walker| walker.entries(None, walker.untyped)),
            Token::Array => self.nested(|walker| walker.items(None)),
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

    /// Reads a value and forgets it; only its syntax counts.
    fn skip(&mut self) -> Syntax<Value> {
        let untyped = std::mem::replace(&mut self.untyped, false);
        self.any()?;
        self.untyped = untyped;
        Ok(Value::Null)
    }

    fn schema_or(&mut self, special: Special) -> Syntax<Value> {
        let schema = self.schemas.named(SCHEMA);
        match (self.scanner.token()?, special) {
            (Token::Object, _) => self.value(schema),
            (Token::Array, Special::SchemaOrArray) => self.nested(|walker| walker.items(schema)),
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

    fn scalar(&mut self, kind: ScalarKind) -> Syntax<Value> {
        let token = self.scanner.token()?;
        match token {
            Token::Object | Token::Array => {
                self.outcome(token, "", Err(scalar::Refused::of(kind)));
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
                    && !matches!(read, Err(scalar::Refused::Inner("string")));
                return Ok(self.outcome(token, if numeric { text } else { "" }, read));
            }
            Token::True | Token::False => {}
        }
        let set = token == Token::True;
        self.scanner.word(if set { "true" } else { "false" })?;
        let read = if kind == ScalarKind::Boolean { Ok(set.into()) } else { Err(scalar::Refused::of(kind)) };
        Ok(self.outcome(token, "", read))
    }

    fn outcome(&mut self, token: Token, number: &str, read: Result<Value, scalar::Refused>) -> Value {
        match read {
            Ok(value) => return value,
            Err(scalar::Refused::Kind) => self.mismatch(token, number),
            Err(scalar::Refused::Inner(go)) => {
                let what = described(token, number);
                let text = self.type_error(&what, go);
                self.fatal.get_or_insert(text);
            }
            Err(scalar::Refused::Value(_)) if self.fatal.is_some() => {}
            Err(scalar::Refused::Value(text)) => {
                // Upstream's text alone does not say which of many quantities or times it is.
                let path = self.place(None);
                self.fatal = Some(if path.is_empty() { text } else { format!("{path}: {text}") });
            }
            Err(scalar::Refused::Saved(text)) => self.save(text),
        }
        Value::Null
    }

    /// Notes that a value of another type stands here.
    fn mismatch(&mut self, token: Token, number: &str) {
        let what = described(token, number);
        let go = match self.owner {
            Some(owner) => go_type(&owner.ty.name, &owner.field.name).unwrap_or_default(),
            None => self.root.to_owned(),
        };
        let entered = self.owner.map_or(0, |owner| owner.entered);
        let go = (0..entered)
            .fold(go.as_str(), |go, _| go.strip_prefix("[]").or_else(|| go.strip_prefix("map[string]")).unwrap_or(go));
        let text = self.type_error(&what, go);
        self.save(text);
    }

    fn type_error(&self, what: &str, go: &str) -> String {
        match self.owner {
            None => format!("json: cannot unmarshal {what} into Go value of type {go}"),
            Some(owner) => {
                let name = owner.ty.name.rsplit('.').next().unwrap_or_default();
                let fields = self.fields.join(".");
                format!("json: cannot unmarshal {what} into Go struct field {name}.{fields} of type {go}")
            }
        }
    }

    fn save(&mut self, text: String) {
        self.saved.get_or_insert(text);
    }

    fn report(&mut self, what: &str, key: &str) {
        if self.lenient > 0 || self.strict.len() >= STRICT_MAX || self.strict_bytes >= STRICT_BYTES_MAX {
            return;
        }
        let text = strict_problem(what, &self.place(Some(key)));
        self.strict_bytes += text.len();
        if self.seen.insert(text.clone()) {
            self.strict.push(text);
        }
    }

    /// Where the value is that is being read, or its member `key`: `spec.containers[0]`.
    fn place(&self, key: Option<&str>) -> String {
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

/// The names of the Go structs that a field is embedded in, which stand in the path of type errors.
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

fn described(token: Token, number: &str) -> String {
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
