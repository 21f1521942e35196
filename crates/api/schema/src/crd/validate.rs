//! Validates values against a schema, with kube-openapi's error messages.

use std::{collections::HashMap, fmt};

use coracle_api_meta::{FieldError, FieldErrorKind, FieldPath, Map, Value};

use super::{
    format,
    node::{Additional, Checks, Node},
};
use crate::REPORTS_MAX;

/// Size limit for errors, after which no more are reported. A long map key is repeated in every path below it.
pub(super) const ERRORS_BYTES_MAX: usize = 4 << 20;
/// What an error counts for at least, which limits their number too.
const ERROR_BYTES_MIN: usize = ERRORS_BYTES_MAX / REPORTS_MAX;

/// Validates the value at `path`. Parts equal to their counterpart in `old` are treated as valid (ratcheting).
pub(super) fn value(node: &Node, value: &Value, old: Option<&Value>, path: &FieldPath) -> Vec<FieldError> {
    let mut found = Outcome::default();
    check(node, value, old, &Location::Root(""), &mut found);
    found.violations.into_iter().map(|violation| violation.at(path)).collect()
}

/// Validates the unchanged `apiVersion` and `kind` of an object, which [`value`] skips. They are never ratcheted, because
/// the old object was converted to the version of the request.
pub(super) fn type_meta(node: &Node, object: &Value, old: &Value) -> Vec<FieldError> {
    let mut found = Outcome::default();
    for name in ["apiVersion", "kind"] {
        if let Some((property, value)) = node.properties.get(name).zip(object.get(name))
            && old.get(name) == Some(value)
        {
            check(property, value, None, &Location::Root(name), &mut found);
        }
    }
    found.violations.into_iter().map(|violation| violation.at(&FieldPath::default())).collect()
}

/// Returns whether two values differ at most in the order of lists of type map. Source: `CachedDeepEqual`.
pub(super) fn is_unchanged(node: &Node, new: &Value, old: &Value) -> bool {
    new == old || is_reordered(Some(node), new, old)
}

fn is_reordered(node: Option<&Node>, new: &Value, old: &Value) -> bool {
    match (node, new, old) {
        (Some(node), Value::Object(fields), Value::Object(before)) if fields.len() == before.len() => fields
            .iter()
            .all(|(name, field)| old.get(name).is_some_and(|old| is_reordered(node.field(name), field, old))),
        (Some(node), Value::Array(items), Value::Array(before))
            if node.list_type == "map" && items.len() == before.len() =>
        {
            let old_items = OldItems::of(node, Some(old));
            items.iter().all(|item| {
                old_items.counterpart(node, item).is_some_and(|old| is_reordered(node.items.as_deref(), item, old))
            })
        }
        _ => new == old,
    }
}

/// The location of a value. It is formatted as a path only for errors.
pub(super) enum Location<'a> {
    Root(&'a str),
    Property(&'a Location<'a>, &'a str),
    /// A map entry, or a missing required field.
    Entry(&'a Location<'a>, &'a str),
    Item(&'a Location<'a>, usize),
    /// A map entry in the notation of CEL rule errors.
    Key(&'a Location<'a>, &'a str),
}

impl Location<'_> {
    /// Returns the location as a JSON pointer.
    pub fn pointer(&self) -> String {
        match self {
            Self::Root(_) => String::new(),
            Self::Property(parent, name) | Self::Entry(parent, name) | Self::Key(parent, name) => {
                format!("{}/{}", parent.pointer(), name.replace('~', "~0").replace('/', "~1"))
            }
            Self::Item(parent, index) => format!("{}/{index}", parent.pointer()),
        }
    }
}

impl fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root(path) => f.write_str(path),
            Self::Property(Location::Root(""), name) => f.write_str(name),
            Self::Property(parent, name) | Self::Entry(parent, name) => write!(f, "{parent}.{name}"),
            Self::Item(parent, index) => write!(f, "{parent}[{index}]"),
            Self::Key(parent, key) => write!(f, "{parent}[{key}]"),
        }
    }
}

impl fmt::Debug for Location<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

/// Violations, and the number of checks made. Of several failed alternatives, the one with the most checks is reported.
#[derive(Default)]
struct Outcome {
    violations: Vec<Violation>,
    checks: usize,
    /// Total size of the violations.
    bytes: usize,
}

enum Violation {
    Field {
        name: String,
        kind: FieldErrorKind,
        value: Value,
        detail: String,
    },
    /// An error that upstream reports without a path, such as a failed `anyOf`.
    Pathless(String),
}

impl Violation {
    fn at(self, base: &FieldPath) -> FieldError {
        match self {
            Self::Pathless(detail) => FieldError::invalid(base, "", detail),
            Self::Field { name, kind, value, detail } => {
                let name = name.trim_start_matches('.');
                let path = if name.is_empty() { base.clone() } else { base.child(name) };
                FieldError { path, kind, value, detail }
            }
        }
    }
}

impl Outcome {
    fn push(&mut self, path: &Location<'_>, kind: FieldErrorKind, value: impl Into<Value>, detail: impl fmt::Display) {
        if self.bytes < ERRORS_BYTES_MAX {
            let name = path.to_string();
            let value: Value = value.into();
            let detail = detail.to_string();
            self.bytes += ERROR_BYTES_MIN.max(name.len() + value.to_string().len() + detail.len());
            self.violations.push(Violation::Field { name, kind, value, detail });
        }
    }

    fn push_pathless(&mut self, detail: fmt::Arguments<'_>) {
        if self.bytes < ERRORS_BYTES_MAX {
            let detail = detail.to_string();
            self.bytes += ERROR_BYTES_MIN.max(detail.len());
            self.violations.push(Violation::Pathless(detail));
        }
    }

    /// Reports `spec.x in body <message>`.
    fn invalid(&mut self, path: &Location<'_>, value: impl Into<Value>, message: &str) {
        self.push(path, FieldErrorKind::Invalid, value, format_args!("{path} in body {message}"));
    }

    fn wrong_type(&mut self, path: &Location<'_>, expected: &str, found: &str) {
        let kind = FieldErrorKind::TypeInvalid;
        self.push(path, kind, found, format_args!("{path} in body must be of type {expected}: {found:?}"));
    }

    fn merge(&mut self, other: Self) {
        if self.bytes < ERRORS_BYTES_MAX {
            self.bytes += other.bytes;
            self.violations.extend(other.violations);
        }
        self.checks += other.checks;
    }
}

fn check(node: &Node, value: &Value, old: Option<&Value>, path: &Location<'_>, out: &mut Outcome) {
    if out.bytes >= ERRORS_BYTES_MAX || old.is_some_and(|old| is_unchanged(node, value, old)) {
        return;
    }
    check_type(node, value, path, out);
    if value.is_null() {
        if let Some(checks) = &node.checks {
            check_enum(checks, value, path, out);
        }
        return;
    }
    let no_checks = Checks::default();
    let checks = node.checks.as_deref().unwrap_or(&no_checks);
    check_junctors(checks, value, path, out);
    match value {
        Value::String(text) => {
            check_string(checks, text, path, out);
            if !node.format.is_empty() && !format::matches(&node.format, text) {
                let format = &node.format;
                let kind = FieldErrorKind::TypeInvalid;
                out.push(path, kind, text.as_str(), format_args!("{path} in body must be of type {format}: {text:?}"));
            }
        }
        Value::Number(number) => check_number(node, checks, number, path, out),
        Value::Array(items) => check_list(node, checks, items, old, path, out),
        _ => {}
    }
    check_enum(checks, value, path, out);
    if let Value::Object(object) = value {
        check_fields(node, checks, object, old, path, out);
    }
    out.checks += 1;
}

/// Above this, floats cannot represent every integer. Source: JSON's `Number.MAX_SAFE_INTEGER`,
/// `IsFloat64AJSONInteger`.
const SAFE_INTEGER_MAX: f64 = 9_007_199_254_740_991.0;

fn check_type(node: &Node, value: &Value, path: &Location<'_>, out: &mut Outcome) {
    let expected = node.types();
    out.checks += 1;
    let found = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        // Go decodes integers beyond 64 bits as floats.
        Value::Number(number) if number.as_i64().is_none() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    let type_matches = expected.is_empty()
        || expected.contains(&found)
        || (found == "integer" && expected.contains(&"number"))
        || (found == "null" && node.nullable)
        || (found == "number"
            && expected.contains(&"integer")
            && value.as_f64().is_some_and(|float| float.fract() == 0.0 && float.abs() <= SAFE_INTEGER_MAX));
    if !type_matches {
        out.wrong_type(path, &expected.join(","), found);
    }
}

/// Checks `anyOf`, `oneOf`, `allOf` and `not`. Ratcheting does not apply inside, because unchanged fields also select
/// the alternative.
fn check_junctors(checks: &Checks, value: &Value, path: &Location<'_>, out: &mut Outcome) {
    let outcome = |node: &Node| {
        let mut inner = Outcome::default();
        check(node, value, None, path, &mut inner);
        inner
    };
    if !checks.any_of.is_empty() {
        let (mut valid, failed) = partition_valid(checks.any_of.iter().map(outcome));
        if valid.is_empty() {
            out.push_pathless(format_args!("{path:?} must validate at least one schema (anyOf)"));
        }
        out.merge(if valid.is_empty() { failed } else { valid.swap_remove(0) });
    }
    if !checks.one_of.is_empty() {
        let (mut valid, failed) = partition_valid(checks.one_of.iter().map(outcome));
        if valid.len() == 1 {
            out.merge(valid.swap_remove(0));
        } else {
            let found = match valid.len() {
                0 => "Found none valid".to_owned(),
                count => format!("Found {count} valid alternatives"),
            };
            out.push_pathless(format_args!("{path:?} must validate one and only one schema (oneOf). {found}"));
            if valid.is_empty() {
                out.merge(failed);
            }
        }
    }
    if !checks.all_of.is_empty() {
        let mut valid = 0;
        let all = checks.all_of.len();
        for outcome in checks.all_of.iter().map(outcome) {
            valid += usize::from(outcome.violations.is_empty());
            out.merge(outcome);
        }
        if valid < all {
            let none = if valid == 0 { ". None validated" } else { "" };
            out.push_pathless(format_args!("{path:?} must validate all the schemas (allOf){none}"));
        }
    }
    if let Some(not) = &checks.not
        && outcome(not).violations.is_empty()
    {
        out.push_pathless(format_args!("{path:?} must not validate the schema (not)"));
    }
    out.checks += 1;
}

/// Returns the valid outcomes, and the failure with the most checks, the first one on a tie.
fn partition_valid(outcomes: impl Iterator<Item = Outcome>) -> (Vec<Outcome>, Outcome) {
    let mut valid = Vec::new();
    let mut best = Outcome::default();
    for outcome in outcomes {
        if outcome.violations.is_empty() {
            valid.push(outcome);
        } else if best.violations.is_empty() || outcome.checks > best.checks {
            best = outcome;
        }
    }
    (valid, best)
}

/// Reports only the first failed check.
fn check_string(checks: &Checks, text: &str, path: &Location<'_>, out: &mut Outcome) {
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

fn check_number(node: &Node, checks: &Checks, number: &coracle_json::Number, path: &Location<'_>, out: &mut Outcome) {
    out.checks += 1;
    let Some(float) = number.as_f64() else { return };
    let value = Value::Number(number.clone());
    let integer = number.as_i64();
    if node.ty == "integer" && node.format == "int32" && integer.is_none_or(|integer| i32::try_from(integer).is_err()) {
        out.push_pathless(format_args!("Checked value must be of type integer with format int32 in {path}"));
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

fn check_list(
    node: &Node,
    checks: &Checks,
    items: &[Value],
    old: Option<&Value>,
    path: &Location<'_>,
    out: &mut Outcome,
) {
    if let Some(inner) = &node.items {
        let old_items = OldItems::of(node, old);
        for (index, item) in items.iter().enumerate() {
            check(inner, item, old_items.counterpart(node, item), &Location::Item(path, index), out);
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

/// The old items of a list, by their keys. Source: `k8s.io/apiserver/pkg/cel/common/maplist.go`.
pub(super) struct OldItems<'a>(HashMap<String, &'a Value>);

impl<'a> OldItems<'a> {
    /// The result is empty unless the list is of type map.
    pub fn of(node: &Node, old: Option<&'a Value>) -> Self {
        let mut old_items = HashMap::new();
        for item in old.and_then(Value::as_array).into_iter().flatten() {
            if let Some(key) = key_of(node, item) {
                old_items.entry(key).or_insert(item);
            }
        }
        Self(old_items)
    }

    /// Returns the old item with the same keys as `item`.
    pub fn counterpart(&self, node: &Node, item: &Value) -> Option<&'a Value> {
        if self.0.is_empty() { None } else { self.0.get(&key_of(node, item)?).copied() }
    }
}

/// Returns `None` if the item lacks a key.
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

fn check_enum(checks: &Checks, value: &Value, path: &Location<'_>, out: &mut Outcome) {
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

fn check_fields(
    node: &Node,
    checks: &Checks,
    object: &Map,
    old: Option<&Value>,
    path: &Location<'_>,
    out: &mut Outcome,
) {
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
            Some(Additional::Schema(inner)) => check(inner, value, old_field(key), &Location::Entry(path, key), out),
            Some(Additional::Allowed(false)) => {
                let kind = FieldErrorKind::Invalid;
                out.push(path, kind, "", format_args!("{path}.{key} in body is a forbidden property"));
            }
            _ => {}
        }
    }
    for (name, property) in &node.properties {
        if let Some(value) = object.get(name) {
            check(property, value, old_field(name), &Location::Property(path, name), out);
        }
    }
    for name in checks.required.iter().filter(|name| !object.contains_key(*name)) {
        out.push(&Location::Entry(path, name), FieldErrorKind::Required, "", "");
    }
    out.checks += 1;
}
