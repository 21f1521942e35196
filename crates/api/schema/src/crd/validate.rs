//! Values against a schema, in the words of kube-openapi's validation.

use std::{collections::HashMap, fmt};

use coracle_api_meta::{FieldError, FieldErrorKind, FieldPath, Map, Value};

use super::{
    format,
    node::{Additional, Checks, Node},
};

/// What findings take, before no more are told: a long key of a map begins the paths of all below it.
pub(super) const FINDINGS_BYTES_MAX: usize = 4 << 20;

/// The errors of a value at a path. Parts equal to their counterpart in `old` are taken as valid.
pub(super) fn value(node: &Node, value: &Value, old: Option<&Value>, path: &FieldPath) -> Vec<FieldError> {
    let mut found = Outcome::default();
    check(node, value, old, &Place::Root(""), &mut found);
    found.findings.into_iter().map(|finding| finding.at(path)).collect()
}

/// Where a value is. Only what is wrong has its path written out.
pub(super) enum Place<'a> {
    Root(&'a str),
    Property(&'a Place<'a>, &'a str),
    /// An entry of a map, or what is missing.
    Entry(&'a Place<'a>, &'a str),
    Item(&'a Place<'a>, usize),
    /// An entry as rules name it.
    Key(&'a Place<'a>, &'a str),
}

impl Place<'_> {
    /// As a JSON pointer.
    pub fn pointer(&self) -> String {
        match self {
            Self::Root(_) => String::new(),
            Self::Property(place, name) | Self::Entry(place, name) | Self::Key(place, name) => {
                format!("{}/{}", place.pointer(), name.replace('~', "~0").replace('/', "~1"))
            }
            Self::Item(place, index) => format!("{}/{index}", place.pointer()),
        }
    }
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root(path) => f.write_str(path),
            Self::Property(Place::Root(""), name) => f.write_str(name),
            Self::Property(place, name) | Self::Entry(place, name) => write!(f, "{place}.{name}"),
            Self::Item(place, index) => write!(f, "{place}[{index}]"),
            Self::Key(place, key) => write!(f, "{place}[{key}]"),
        }
    }
}

impl fmt::Debug for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

/// What was found, and how many checks were made: among alternatives the one with the most is reported.
#[derive(Default)]
struct Outcome {
    findings: Vec<Finding>,
    checks: usize,
    /// What the findings take.
    bytes: usize,
}

enum Finding {
    Field {
        name: String,
        kind: FieldErrorKind,
        value: Value,
        detail: String,
    },
    /// About alternatives; upstream gives it no path.
    Loose(String),
}

impl Finding {
    fn at(self, base: &FieldPath) -> FieldError {
        match self {
            Self::Loose(detail) => FieldError::invalid(base, "", detail),
            Self::Field { name, kind, value, detail } => {
                let name = name.trim_start_matches('.');
                let path = if name.is_empty() { base.clone() } else { base.child(name) };
                FieldError { path, kind, value, detail }
            }
        }
    }
}

impl Outcome {
    fn push(&mut self, path: &Place<'_>, kind: FieldErrorKind, value: impl Into<Value>, detail: impl fmt::Display) {
        if self.bytes < FINDINGS_BYTES_MAX {
            let (name, detail) = (path.to_string(), detail.to_string());
            self.bytes += name.len() + detail.len();
            self.findings.push(Finding::Field { name, kind, value: value.into(), detail });
        }
    }

    fn loose(&mut self, detail: fmt::Arguments<'_>) {
        if self.bytes < FINDINGS_BYTES_MAX {
            let detail = detail.to_string();
            self.bytes += detail.len();
            self.findings.push(Finding::Loose(detail));
        }
    }

    /// `spec.x in body <what>`.
    fn invalid(&mut self, path: &Place<'_>, value: impl Into<Value>, what: &str) {
        self.push(path, FieldErrorKind::Invalid, value, format_args!("{path} in body {what}"));
    }

    fn wrong_type(&mut self, path: &Place<'_>, wanted: &str, found: &str) {
        let kind = FieldErrorKind::TypeInvalid;
        self.push(path, kind, found, format_args!("{path} in body must be of type {wanted}: {found:?}"));
    }

    fn merge(&mut self, other: Self) {
        if self.bytes < FINDINGS_BYTES_MAX {
            self.bytes += other.bytes;
            self.findings.extend(other.findings);
        }
        self.checks += other.checks;
    }
}

fn check(node: &Node, value: &Value, old: Option<&Value>, path: &Place<'_>, out: &mut Outcome) {
    if out.bytes >= FINDINGS_BYTES_MAX || old.is_some_and(|old| old == value) {
        return;
    }
    types(node, value, path, out);
    if value.is_null() {
        if let Some(checks) = &node.checks {
            allowed(checks, value, path, out);
        }
        return;
    }
    let nothing = Checks::default();
    let checks = node.checks.as_deref().unwrap_or(&nothing);
    junctors(checks, value, path, out);
    match value {
        Value::String(text) => {
            string(checks, text, path, out);
            if !node.format.is_empty() && !format::matches(&node.format, text) {
                let (format, kind) = (&node.format, FieldErrorKind::TypeInvalid);
                out.push(path, kind, text.as_str(), format_args!("{path} in body must be of type {format}: {text:?}"));
            }
        }
        Value::Number(number) => numbers(node, checks, number, path, out),
        Value::Array(items) => list(node, checks, items, old, path, out),
        _ => {}
    }
    allowed(checks, value, path, out);
    if let Value::Object(object) = value {
        fields(node, checks, object, old, path, out);
    }
    out.checks += 1;
}

/// Above it fractions do not tell every integer. Source: JSON's `Number.MAX_SAFE_INTEGER`, `IsFloat64AJSONInteger`.
const EXACT_MAX: f64 = 9_007_199_254_740_991.0;

fn types(node: &Node, value: &Value, path: &Place<'_>, out: &mut Outcome) {
    let wanted = node.types();
    out.checks += 1;
    let found = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        // Go reads what is beyond 64 bits as a fraction.
        Value::Number(number) if number.as_i64().is_none() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    let fits = wanted.is_empty()
        || wanted.contains(&found)
        || (found == "integer" && wanted.contains(&"number"))
        || (found == "null" && node.nullable)
        || (found == "number"
            && wanted.contains(&"integer")
            && value.as_f64().is_some_and(|float| float.fract() == 0.0 && float.abs() <= EXACT_MAX));
    if !fits {
        out.wrong_type(path, &wanted.join(","), found);
    }
}

/// Alternatives are told apart by all of a value, so that what did not change counts as much as the rest.
fn junctors(checks: &Checks, value: &Value, path: &Place<'_>, out: &mut Outcome) {
    let outcome = |node: &Node| {
        let mut inner = Outcome::default();
        check(node, value, None, path, &mut inner);
        inner
    };
    if !checks.any_of.is_empty() {
        let (mut valid, failed) = split(checks.any_of.iter().map(outcome));
        if valid.is_empty() {
            out.loose(format_args!("{path:?} must validate at least one schema (anyOf)"));
        }
        out.merge(if valid.is_empty() { best(failed) } else { valid.swap_remove(0) });
    }
    if !checks.one_of.is_empty() {
        let (mut valid, failed) = split(checks.one_of.iter().map(outcome));
        if valid.len() == 1 {
            out.merge(valid.swap_remove(0));
        } else {
            let found = match valid.len() {
                0 => "Found none valid".to_owned(),
                count => format!("Found {count} valid alternatives"),
            };
            out.loose(format_args!("{path:?} must validate one and only one schema (oneOf). {found}"));
            if valid.is_empty() {
                out.merge(best(failed));
            }
        }
    }
    if !checks.all_of.is_empty() {
        let outcomes: Vec<Outcome> = checks.all_of.iter().map(outcome).collect();
        let valid = outcomes.iter().filter(|outcome| outcome.findings.is_empty()).count();
        let all = outcomes.len();
        outcomes.into_iter().for_each(|outcome| out.merge(outcome));
        if valid < all {
            let none = if valid == 0 { ". None validated" } else { "" };
            out.loose(format_args!("{path:?} must validate all the schemas (allOf){none}"));
        }
    }
    if let Some(not) = &checks.not
        && outcome(not).findings.is_empty()
    {
        out.loose(format_args!("{path:?} must not validate the schema (not)"));
    }
    out.checks += 1;
}

/// Valid outcomes and failures.
fn split(outcomes: impl Iterator<Item = Outcome>) -> (Vec<Outcome>, Vec<Outcome>) {
    outcomes.partition(|outcome| outcome.findings.is_empty())
}

/// The failure that got furthest, the first of equals.
fn best(failed: Vec<Outcome>) -> Outcome {
    failed.into_iter().reduce(|best, next| if next.checks > best.checks { next } else { best }).unwrap_or_default()
}

/// The first check that fails.
fn string(checks: &Checks, text: &str, path: &Place<'_>, out: &mut Outcome) {
    out.checks += 1;
    let length = text.chars().count();
    if let Some(max) = checks.max_length.filter(|max| length > *max) {
        let unit = if max == 1 { "byte" } else { "bytes" };
        out.push(path, FieldErrorKind::TooLong, "", format!("may not be more than {max} {unit}"));
    } else if let Some(min) = checks.min_length.filter(|min| length < *min) {
        out.invalid(path, text, &format!("should be at least {min} chars long"));
    } else if matches!(&checks.regex, Some(Ok(regex)) if !regex.is_match(text)) {
        out.invalid(path, text, &format!("should match '{}'", checks.pattern));
    }
}

fn numbers(node: &Node, checks: &Checks, number: &coracle_json::Number, path: &Place<'_>, out: &mut Outcome) {
    out.checks += 1;
    let Some(float) = number.as_f64() else { return };
    let value = Value::Number(number.clone());
    let integer = number.as_i64();
    if node.ty == "integer" && node.format == "int32" && integer.is_none_or(|integer| i32::try_from(integer).is_err()) {
        out.loose(format_args!("Checked value must be of type integer with format int32 in {path}"));
    }
    if let Some(factor) = checks.multiple_of
        && !is_multiple(float, factor)
    {
        out.invalid(path, value.clone(), &format!("should be a multiple of {factor}"));
    }
    if let Some(min) = checks.minimum.filter(|min| float < *min || (checks.exclusive_minimum && float <= *min)) {
        let word = if checks.exclusive_minimum { "greater than" } else { "greater than or equal to" };
        out.invalid(path, value.clone(), &format!("should be {word} {min}"));
    }
    if let Some(max) = checks.maximum.filter(|max| float > *max || (checks.exclusive_maximum && float >= *max)) {
        let word = if checks.exclusive_maximum { "less than" } else { "less than or equal to" };
        out.invalid(path, value, &format!("should be {word} {max}"));
    }
}

fn is_multiple(value: f64, factor: f64) -> bool {
    if factor <= 0.0 {
        return true;
    }
    let times = if factor < 1.0 { 1.0 / factor * value } else { value / factor };
    (times - times.round()).abs() < 1e-9
}

fn list(node: &Node, checks: &Checks, items: &[Value], old: Option<&Value>, path: &Place<'_>, out: &mut Outcome) {
    if let Some(inner) = &node.items {
        let known = OldItems::of(node, old);
        for (index, item) in items.iter().enumerate() {
            check(inner, item, known.counterpart(node, item), &Place::Item(path, index), out);
        }
    }
    let size = items.len();
    if let Some(min) = checks.min_items.filter(|min| size < *min) {
        out.invalid(path, size, &format!("should have at least {min} items"));
    }
    if let Some(max) = checks.max_items.filter(|max| size > *max) {
        out.push(path, FieldErrorKind::TooMany, size, too_many(max));
    }
    out.checks += 1;
}

fn too_many(max: usize) -> String {
    format!("must have at most {max} {}", if max == 1 { "item" } else { "items" })
}

/// The items that a list had, by their keys. Source: `k8s.io/apiserver/pkg/cel/common/maplist.go`.
pub(super) struct OldItems<'a>(HashMap<String, &'a Value>);

impl<'a> OldItems<'a> {
    /// None in lists whose items have no keys.
    pub fn of(node: &Node, old: Option<&'a Value>) -> Self {
        let mut known = HashMap::new();
        for item in old.and_then(Value::as_array).into_iter().flatten() {
            if let Some(key) = key_of(node, item) {
                known.entry(key).or_insert(item);
            }
        }
        Self(known)
    }

    /// The old item with the keys of a new one.
    pub fn counterpart(&self, node: &Node, item: &Value) -> Option<&'a Value> {
        if self.0.is_empty() { None } else { self.0.get(&key_of(node, item)?).copied() }
    }
}

/// `None` when an item lacks one of its keys.
fn key_of(node: &Node, item: &Value) -> Option<String> {
    if node.list_type != "map" || node.list_map_keys.is_empty() {
        return None;
    }
    let keys = node.list_map_keys.iter().map(|key| match item.get(key)? {
        Value::Null | Value::Array(_) | Value::Object(_) => None,
        scalar => Some(scalar.to_string()),
    });
    keys.collect::<Option<Vec<String>>>().map(|keys| keys.join(","))
}

fn allowed(checks: &Checks, value: &Value, path: &Place<'_>, out: &mut Outcome) {
    out.checks += 1;
    if checks.allowed.is_empty() || checks.allowed.contains(value) {
        return;
    }
    let text = |value: &Value| match value {
        Value::String(text) => format!("{text:?}"),
        other => format!("{:?}", other.to_string()),
    };
    let values: Vec<String> = checks.allowed.iter().map(text).collect();
    let detail = format!("supported values: {}", values.join(", "));
    out.push(path, FieldErrorKind::NotSupported, value.clone(), detail);
}

fn fields(node: &Node, checks: &Checks, object: &Map, old: Option<&Value>, path: &Place<'_>, out: &mut Outcome) {
    let size = object.len();
    if let Some(min) = checks.min_properties.filter(|min| size < *min) {
        out.invalid(path, size, &format!("should have at least {min} properties"));
    }
    if let Some(max) = checks.max_properties.filter(|max| size > *max) {
        out.push(path, FieldErrorKind::TooMany, size, too_many(max));
    }
    let old_field = |key: &str| old.and_then(|old| old.get(key));
    for (key, value) in object.iter().filter(|(key, _)| !node.properties.contains_key(*key)) {
        match &node.additional {
            Some(Additional::Schema(inner)) => check(inner, value, old_field(key), &Place::Entry(path, key), out),
            Some(Additional::Allowed(false)) => {
                let kind = FieldErrorKind::Invalid;
                out.push(path, kind, "", format_args!("{path}.{key} in body is a forbidden property"));
            }
            _ => {}
        }
    }
    for (name, property) in &node.properties {
        if let Some(value) = object.get(name) {
            check(property, value, old_field(name), &Place::Property(path, name), out);
        }
    }
    for name in checks.required.iter().filter(|name| !object.contains_key(*name)) {
        out.push(&Place::Entry(path, name), FieldErrorKind::Required, "", "");
    }
    out.checks += 1;
}
