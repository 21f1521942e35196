//! Runtime values. JSON objects and arrays are accessed in place.

use std::{
    cmp::Ordering,
    collections::HashMap,
    fmt,
    net::IpAddr,
    sync::{Arc, LazyLock},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use coracle_api_meta::{Map, Quantity, Value};
use jiff::Timestamp;
use regex::Regex;

use crate::{
    cost::{STEPS_MAX, WorkBudget},
    error::EvalError,
    eval::Meter,
    names,
    text::Text,
    ty::{ObjectType, Ty},
};

/// String bytes per traversal step.
const TEXT_STEP_BYTES: u64 = 100;

/// A value whose fields and methods the caller implements, such as `variables` and `authorizer`.
pub trait Host<'a>: fmt::Debug + Send + Sync {
    /// Evaluates `self.name`, charging any work to `meter`.
    fn field(&self, name: &str, meter: &mut Meter) -> std::result::Result<Val<'a>, EvalError>;
    /// Evaluates `self.name(args)`, charging any work to `meter`.
    fn call(&self, name: &str, args: &[Val<'a>], meter: &mut Meter) -> std::result::Result<Val<'a>, EvalError>;
}

/// The value of an expression. It may borrow from the JSON input.
#[derive(Debug, Clone)]
pub enum Val<'a> {
    /// `null`.
    Null,
    /// `bool`.
    Bool(bool),
    /// `int`.
    Int(i64),
    /// `uint`.
    Uint(u64),
    /// `double`.
    Double(f64),
    /// `string`.
    Str(Text<'a>),
    /// `bytes`.
    Bytes(Arc<[u8]>),
    /// Nanoseconds.
    Duration(i64),
    /// `google.protobuf.Timestamp`.
    Timestamp(Timestamp),
    /// A list that the expression or the caller built. Lists of the input are [`Self::Json`].
    List(Arc<Vec<Val<'a>>>),
    /// The keys and values of a map that the expression or the caller built.
    Map(Arc<Vec<(Val<'a>, Val<'a>)>>),
    /// A map in which a missing key selects an empty map, such as the attributes of a device by domain.
    MapOfMaps(Arc<Vec<(Val<'a>, Val<'a>)>>),
    /// A JSON array or object, with its schema type.
    Json(&'a Value, Ty),
    /// `Object.spec{...}`: name and fields.
    Object(Arc<(String, Vec<(String, Val<'a>)>)>),
    /// `optional.of(x)`, or `optional.none()`.
    Optional(Option<Box<Val<'a>>>),
    /// The result of `type(x)`, by name.
    Type(String),
    /// The result of `quantity(text)`.
    Quantity(Quantity),
    /// The result of `ip(text)`.
    Ip(IpAddr),
    /// The result of `cidr(text)`: an address and a prefix length.
    Cidr(IpAddr, u8),
    /// The result of `url(text)`: the validated text, which is split on each access.
    Url(Arc<str>),
    /// The result of `semver(text)`.
    Semver(Arc<crate::semver::Semver>),
    /// A named format of the `format` library, such as `dns1123Label`.
    Format(&'static str),
    /// A value that the caller implements.
    Host(Arc<dyn Host<'a> + 'a>),
}

pub(crate) type Result<T> = std::result::Result<T, EvalError>;
/// An iterator over the contents of a value.
pub(crate) type ValueIter<'v, T> = Box<dyn Iterator<Item = T> + 'v>;

impl<'a> Val<'a> {
    /// Wraps JSON as a value of the given type.
    #[must_use]
    pub fn from_json(value: &'a Value, ty: &Ty) -> Self {
        match (value, ty) {
            (Value::Null, _) => Self::Null,
            (Value::Bool(set), _) => Self::Bool(*set),
            (Value::Number(number), Ty::Double) => Self::Double(number.as_f64().unwrap_or_default()),
            (Value::Number(number), _) => match (number.as_i64(), number.as_u64()) {
                (Some(integer), _) => Self::Int(integer),
                (None, Some(integer)) => Self::Uint(integer),
                _ => Self::Double(number.as_f64().unwrap_or_default()),
            },
            (Value::String(text), Ty::Bytes(_)) => match BASE64_STANDARD.decode(text) {
                Ok(bytes) => Self::Bytes(bytes.into()),
                Err(_) => Self::Str(Text::Borrowed(text)),
            },
            (Value::String(text), Ty::Timestamp) => match timestamp(text) {
                Some(timestamp) => Self::Timestamp(timestamp),
                None => Self::Str(Text::Borrowed(text)),
            },
            (Value::String(text), Ty::Duration) => match parse_duration_format(text) {
                Some(duration) => Self::Duration(duration),
                None => Self::Str(Text::Borrowed(text)),
            },
            (Value::String(text), _) => Self::Str(Text::Borrowed(text)),
            (Value::Array(_) | Value::Object(_), ty) => Self::Json(value, ty.clone()),
        }
    }

    /// Parses a strict semantic version.
    #[must_use]
    pub fn semver(text: &str) -> Option<Self> {
        crate::semver::Semver::parse(text, false).map(|version| Self::Semver(Arc::new(version)))
    }

    pub(crate) fn text(text: impl Into<Arc<str>>) -> Self {
        Self::Str(Text::Owned(text.into()))
    }

    pub(crate) fn list(items: Vec<Self>) -> Self {
        Self::List(Arc::new(items))
    }

    pub(crate) fn some(value: Self) -> Self {
        Self::Optional(Some(Box::new(value)))
    }

    pub(crate) fn as_str(&self) -> Result<&str> {
        match self {
            Self::Str(text) => Ok(text),
            _ => Err(EvalError::Overload),
        }
    }

    pub(crate) fn as_int(&self) -> Result<i64> {
        match self {
            Self::Int(value) => Ok(*value),
            _ => Err(EvalError::Overload),
        }
    }

    /// Returns the boolean, or an overload error for any other type.
    pub fn as_bool(&self) -> Result<bool> {
        match self {
            Self::Bool(set) => Ok(*set),
            _ => Err(EvalError::Overload),
        }
    }

    /// Returns the number of elements, or of bytes for a string.
    pub(crate) fn size(&self) -> u64 {
        let size = match self {
            Self::Str(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(items) => items.len(),
            Self::Map(entries) | Self::MapOfMaps(entries) => entries.len(),
            Self::Json(Value::Array(items), _) => items.len(),
            Self::Json(Value::Object(fields), _) => fields.len(),
            _ => 1,
        };
        size as u64
    }

    pub(crate) fn is_map(&self) -> bool {
        matches!(self, Self::Map(_) | Self::MapOfMaps(_) | Self::Object(_) | Self::Json(Value::Object(_), _))
    }

    pub(crate) fn is_list(&self) -> bool {
        matches!(self, Self::List(_) | Self::Json(Value::Array(_), _))
    }

    /// Returns one item of a list.
    pub(crate) fn item(&self, at: usize) -> Option<Self> {
        match self {
            Self::List(items) => items.get(at).cloned(),
            Self::Json(Value::Array(items), ty) => items.get(at).map(|value| Self::from_json(value, &item_type(ty))),
            _ => None,
        }
    }

    /// Returns the items of a list.
    pub(crate) fn items(&self) -> Option<Vec<Self>> {
        self.iter_items().map(Iterator::collect)
    }

    /// Iterates lazily over the items of a list.
    pub(crate) fn iter_items(&self) -> Option<ValueIter<'_, Self>> {
        match self {
            Self::List(items) => Some(Box::new(items.iter().cloned())),
            Self::Json(Value::Array(items), ty) => {
                let item = item_type(ty);
                Some(Box::new(items.iter().map(move |value| Self::from_json(value, &item))))
            }
            _ => None,
        }
    }

    /// Returns the entries of a map.
    pub(crate) fn entries(&self) -> Option<Vec<(Self, Self)>> {
        self.iter_entries().map(Iterator::collect)
    }

    /// Iterates lazily over the entries of a map.
    pub(crate) fn iter_entries(&self) -> Option<ValueIter<'_, (Self, Self)>> {
        match self {
            Self::Map(entries) | Self::MapOfMaps(entries) => Some(Box::new(entries.iter().cloned())),
            Self::Json(Value::Object(fields), ty) => {
                let entry = move |(key, value): (&'a String, &'a Value)| {
                    (Self::Str(Text::Borrowed(key.as_str())), Self::from_json(value, &field_type(ty, key)))
                };
                Some(Box::new(fields.iter().map(entry)))
            }
            Self::Object(object) => {
                Some(Box::new(object.1.iter().map(|(name, value)| (Self::text(name.clone()), value.clone()))))
            }
            _ => None,
        }
    }

    /// Returns a field of an object or an entry of a map.
    pub(crate) fn field(&self, name: &str) -> Option<Self> {
        match self {
            Self::Json(Value::Object(fields), ty) => {
                let name = if matches!(ty, Ty::Map(..)) { name.to_owned() } else { names::unescape(name) };
                // A null field of a typed object counts as absent.
                let found = fields.get(&name).filter(|value| !(value.is_null() && matches!(ty, Ty::Object(_))));
                found.map(|value| Self::from_json(value, &field_type(ty, &name)))
            }
            Self::MapOfMaps(entries) => {
                Self::Map(entries.clone()).field(name).or_else(|| Some(Self::Map(Arc::default())))
            }
            Self::Map(entries) => {
                let found = entries.iter().find(|(key, _)| matches!(key, Self::Str(text) if **text == *name));
                found.map(|(_, value)| value.clone())
            }
            Self::Object(object) => {
                object.1.iter().find(|(existing, _)| existing == name).map(|(_, value)| value.clone())
            }
            _ => None,
        }
    }

    /// Returns the CEL name of the value's type, without parameters.
    #[must_use]
    pub fn type_name(&self) -> String {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Str(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::List(_) | Self::Json(Value::Array(_), _) => "list",
            Self::Map(_) | Self::MapOfMaps(_) | Self::Json(..) => "map",
            Self::Object(object) => return object.0.clone(),
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Ip(_) => "net.IP",
            Self::Cidr(..) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Host(_) => "kubernetes.authorization.Authorizer",
        }
        .to_owned()
    }

    /// Converts the value to JSON, for patches and messages. Returns `None` if it has no JSON form or is too large.
    #[must_use]
    pub fn to_json(&self) -> Option<Value> {
        self.json(&WorkBudget::new(STEPS_MAX))
    }

    fn json(&self, work: &WorkBudget) -> Option<Value> {
        if !work.try_spend(1 + self.size() / TEXT_STEP_BYTES) {
            return None;
        }
        Some(match self {
            Self::Null => Value::Null,
            Self::Bool(set) => (*set).into(),
            Self::Int(value) => (*value).into(),
            Self::Uint(value) => (*value).into(),
            Self::Double(value) => (*value).into(),
            Self::Str(text) => text.as_ref().into(),
            Self::Bytes(bytes) => BASE64_STANDARD.encode(bytes).into(),
            Self::Duration(nanos) => format_duration(*nanos).into(),
            Self::Timestamp(timestamp) => timestamp.to_string().into(),
            Self::Json(value, _) => charge_traversal(value, work).then(|| (*value).clone())?,
            Self::List(items) => Value::Array(items.iter().map(|item| item.json(work)).collect::<Option<_>>()?),
            Self::Map(_) | Self::Object(_) => {
                let mut object = Map::new();
                for (key, value) in self.entries()? {
                    object.insert(key.as_str().ok()?.to_owned(), value.json(work)?);
                }
                Value::Object(object)
            }
            Self::Optional(inner) => inner.as_ref().map_or(Some(Value::Null), |inner| inner.json(work))?,
            Self::Quantity(quantity) => quantity.to_string().into(),
            Self::Ip(ip) => ip.to_string().into(),
            Self::Url(url) => url.as_ref().into(),
            _ => return None,
        })
    }

    /// Compares for equality. The result is meaningless once `work` is exceeded, which the caller must check.
    pub(crate) fn equals(&self, other: &Self, work: &WorkBudget) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Bool(a), Self::Bool(b)) => a == b,
            (Self::Str(a), Self::Str(b)) => {
                a.len() == b.len() && work.try_spend(a.len() as u64 / TEXT_STEP_BYTES) && **a == **b
            }
            (Self::Bytes(a), Self::Bytes(b)) => a == b,
            (Self::Type(a), Self::Type(b)) => a == b,
            (Self::Optional(a), Self::Optional(b)) => match (a, b) {
                (Some(a), Some(b)) => a.equals(b, work),
                (a, b) => a.is_none() && b.is_none(),
            },
            (Self::Url(a), Self::Url(b)) => a == b,
            (Self::Ip(a), Self::Ip(b)) => a == b,
            (Self::Cidr(a, x), Self::Cidr(b, y)) => a == b && x == y,
            (Self::Json(a, _), Self::Json(b, _)) if std::ptr::eq(*a, *b) => true,
            _ => match self.compare(other) {
                Ok(order) => order == Ordering::Equal,
                Err(_) => self.equals_elementwise(other, work),
            },
        }
    }

    fn equals_elementwise(&self, other: &Self, work: &WorkBudget) -> bool {
        let parts = |value: &Self| if let Self::Object(object) = value { object.1.len() as u64 } else { value.size() };
        if parts(self) != parts(other) || !work.try_spend(1 + parts(self)) {
            return false;
        }
        if let (Some(a), Some(mut b)) = (self.iter_items(), other.iter_items()) {
            let Some(keys) = self.keys() else {
                return a.zip(b).all(|(a, b)| a.equals(&b, work));
            };
            // Each item matches once, or a list with duplicates would equal a set that has further items.
            let mut existing: HashMap<String, Self> = a.map(|item| (item.item_key(keys, work), item)).collect();
            return b.all(|item| {
                existing.remove(&item.item_key(keys, work)).is_some_and(|found| found.equals(&item, work))
            });
        }
        let (Some(a), Some(b)) = (self.entries(), other.entries()) else { return false };
        let named: HashMap<&str, &Self> =
            b.iter().filter_map(|(key, value)| Some((key.as_str().ok()?, value))).collect();
        let has_equal_entry = |(key, value): &(Self, Self)| match key {
            Self::Str(name) => named.get(name.as_ref()).is_some_and(|other| value.equals(other, work)),
            key => work.try_spend(b.len() as u64) && b.iter().any(|(k, v)| key.is_same_key(k) && value.equals(v, work)),
        };
        a.len() == b.len() && a.iter().all(has_equal_entry)
    }

    /// Returns whether both values are the same map key.
    pub(crate) fn is_same_key(&self, other: &Self) -> bool {
        self.compare(other) == Ok(Ordering::Equal)
    }

    /// Returns the key fields of an unordered list.
    fn keys(&self) -> Option<&[String]> {
        match self {
            Self::Json(_, Ty::List(_, _, keys)) => keys.as_deref(),
            _ => None,
        }
    }

    fn item_key(&self, keys: &[String], work: &WorkBudget) -> String {
        let text = |value: Option<Self>| value.and_then(|value| value.json(work)).unwrap_or_default().to_string();
        if keys.is_empty() {
            return text(Some(self.clone()));
        }
        keys.iter().map(|key| text(self.field(key))).collect::<Vec<_>>().join(",")
    }

    /// Concatenates two lists. In an unordered list, items of `other` replace those with the same key.
    pub(crate) fn concat(&self, other: &Self, work: &WorkBudget) -> Option<Vec<Self>> {
        let mut all = self.items()?;
        let more = other.items()?;
        let Some(keys) = self.keys() else {
            all.extend(more);
            return Some(all);
        };
        let mut existing: HashMap<String, usize> =
            all.iter().enumerate().map(|(at, item)| (item.item_key(keys, work), at)).collect();
        for item in more {
            let at = *existing.entry(item.item_key(keys, work)).or_insert(all.len());
            match all.get_mut(at) {
                Some(candidate) => *candidate = item,
                None => all.push(item),
            }
        }
        Some(all)
    }

    /// Compares two values of comparable types.
    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn compare(&self, other: &Self) -> Result<Ordering> {
        let doubles = |a: f64, b: f64| a.partial_cmp(&b).ok_or(EvalError::Overload);
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => Ok(a.cmp(b)),
            (Self::Int(a), Self::Int(b)) => Ok(a.cmp(b)),
            (Self::Uint(a), Self::Uint(b)) => Ok(a.cmp(b)),
            (Self::Int(a), Self::Uint(b)) => Ok(i128::from(*a).cmp(&i128::from(*b))),
            (Self::Uint(a), Self::Int(b)) => Ok(i128::from(*a).cmp(&i128::from(*b))),
            (Self::Double(a), Self::Double(b)) => doubles(*a, *b),
            (Self::Double(a), Self::Int(b)) => doubles(*a, *b as f64),
            (Self::Int(a), Self::Double(b)) => doubles(*a as f64, *b),
            (Self::Double(a), Self::Uint(b)) => doubles(*a, *b as f64),
            (Self::Uint(a), Self::Double(b)) => doubles(*a as f64, *b),
            (Self::Str(a), Self::Str(b)) => Ok((**a).cmp(b)),
            (Self::Bytes(a), Self::Bytes(b)) => Ok(a.cmp(b)),
            (Self::Duration(a), Self::Duration(b)) => Ok(a.cmp(b)),
            (Self::Timestamp(a), Self::Timestamp(b)) => Ok(a.cmp(b)),
            (Self::Quantity(a), Self::Quantity(b)) => Ok(a.cmp(b)),
            (Self::Semver(a), Self::Semver(b)) => Ok(a.cmp(b)),
            _ => Err(EvalError::Overload),
        }
    }
}

/// Traverses a value, and returns false if that exceeds `work`.
fn charge_traversal(value: &Value, work: &WorkBudget) -> bool {
    match value {
        Value::Array(items) => work.try_spend(1) && items.iter().all(|item| charge_traversal(item, work)),
        Value::Object(fields) => work.try_spend(1) && fields.iter().all(|(_, value)| charge_traversal(value, work)),
        Value::String(text) => work.try_spend(1 + text.len() as u64 / TEXT_STEP_BYTES),
        _ => work.try_spend(1),
    }
}

fn item_type(ty: &Ty) -> Ty {
    match ty {
        Ty::List(item, ..) => item.as_ref().clone(),
        _ => Ty::Dyn,
    }
}

fn field_type(ty: &Ty, name: &str) -> Ty {
    match ty {
        Ty::Map(_, value, _) => value.as_ref().clone(),
        Ty::Object(object) => ObjectType::field(object.as_ref(), name).unwrap_or(Ty::Dyn),
        _ => Ty::Dyn,
    }
}

/// Parses an RFC 3339 timestamp or a date.
pub(crate) fn timestamp(text: &str) -> Option<Timestamp> {
    text.parse().ok().or_else(|| format!("{text}T00:00:00Z").parse().ok())
}

/// Duration units: short names, the prefix of long names, and nanoseconds.
const DURATION_UNITS: [(&[&str], &str, i64); 8] = [
    (&["ns"], "nano", 1),
    (&["us", "µs"], "micro", 1_000),
    (&["ms"], "milli", 1_000_000),
    (&["s"], "sec", 1_000_000_000),
    (&["m"], "min", 60_000_000_000),
    (&["h", "hr"], "hour", 3_600_000_000_000),
    (&["d"], "day", 86_400_000_000_000),
    (&["w", "wk"], "week", 604_800_000_000_000),
];

/// Parses a string of format `duration` into nanoseconds: `1h30m`, `1d`, `2 weeks`. Source: `strfmt.ParseDuration`.
#[must_use]
pub fn parse_duration_format(text: &str) -> Option<i64> {
    static PARTS: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"([0-9]+)[\t\n\r\x0C ]*([A-Za-zµ]+)").expect("valid pattern"));
    if let Some(nanos) = parse_duration(text) {
        return Some(nanos);
    }
    let mut total: Option<i64> = None;
    for part in PARTS.captures_iter(text) {
        let count: i64 = part[1].parse().ok()?;
        let name = part[2].to_lowercase();
        let matches_unit = |(short, long, _): &&(&[&str], &str, i64)| {
            short.iter().any(|short| *short == name) || name.starts_with(long)
        };
        if let Some((_, _, nanos)) = DURATION_UNITS.iter().find(matches_unit) {
            // Go overflows silently.
            total = Some(total.unwrap_or_default().wrapping_add(count.wrapping_mul(*nanos)));
        }
    }
    total
}

/// Parses like Go's `time.ParseDuration`.
pub(crate) fn parse_duration(text: &str) -> Option<i64> {
    coracle_api_meta::duration::parse_nanos(text).ok()
}

/// Formats a duration in seconds, as CEL does: `90s`, `1.5s`.
pub(crate) fn format_duration(nanos: i64) -> String {
    let whole = nanos / 1_000_000_000;
    let rest = (nanos % 1_000_000_000).abs();
    if rest == 0 {
        return format!("{whole}s");
    }
    let sign = if nanos < 0 && whole == 0 { "-" } else { "" };
    format!("{sign}{whole}.{}s", format!("{rest:09}").trim_end_matches('0'))
}
