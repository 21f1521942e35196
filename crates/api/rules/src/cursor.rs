//! A read-only cursor into an object. It tracks its field path, so validation code can report errors without passing
//! paths around.

use std::rc::Rc;

use coracle_api_meta::{FieldError, FieldPath, Gate, KubeVersion, Value};

pub use crate::errors::Errors;

static NULL: Value = Value::Null;

#[derive(Debug, Clone)]
enum Segment<'v> {
    Root(Rc<FieldPath>),
    Field(&'v str),
    Index(usize),
    Key(&'v str),
}

/// A node of a field path: its parent and the segment that leads here.
#[derive(Debug, Clone)]
struct PathNode<'v> {
    parent: Option<Rc<PathNode<'v>>>,
    segment: Segment<'v>,
}

/// Only lists and maps have children, so only their path nodes are allocated for sharing.
#[derive(Debug, Clone)]
enum NodeRef<'v> {
    Leaf(PathNode<'v>),
    Inner(Rc<PathNode<'v>>),
}

/// A value and its field path. A missing field is treated as `null`.
#[derive(Debug, Clone)]
pub struct Cursor<'v> {
    value: &'v Value,
    node: NodeRef<'v>,
    version: KubeVersion,
}

impl<'v> Cursor<'v> {
    /// Creates a cursor at the root of an object, with an empty path.
    #[must_use]
    pub fn root(value: &'v Value) -> Self {
        Self::at_path(value, FieldPath::default())
    }

    /// Creates a cursor for a value located at `path`.
    #[must_use]
    pub fn at_path(value: &'v Value, path: FieldPath) -> Self {
        Self::new(value, PathNode { parent: None, segment: Segment::Root(Rc::new(path)) }, KubeVersion::DEFAULT)
    }

    /// Sets the Kubernetes version whose rules apply. Cursors that are derived from this one inherit it.
    #[must_use]
    pub fn in_version(self, version: KubeVersion) -> Self {
        Self { version, ..self }
    }

    /// Returns the Kubernetes version whose rules apply.
    #[must_use]
    pub fn version(&self) -> KubeVersion {
        self.version
    }

    /// Returns whether a gate is on in that version.
    #[must_use]
    pub fn has_gate(&self, gate: Gate) -> bool {
        self.version.has(gate)
    }

    fn new(value: &'v Value, node: PathNode<'v>, version: KubeVersion) -> Self {
        let is_inner = matches!(value, Value::Array(_) | Value::Object(_));
        Self { value, node: if is_inner { NodeRef::Inner(Rc::new(node)) } else { NodeRef::Leaf(node) }, version }
    }

    fn node(&self) -> &PathNode<'v> {
        match &self.node {
            NodeRef::Leaf(node) => node,
            NodeRef::Inner(node) => node,
        }
    }

    fn child(&self, value: &'v Value, segment: Segment<'v>) -> Self {
        // Every rule walks the object through here, so none can loop without paying for it.
        coracle_budget::spend(1);
        let parent = match &self.node {
            NodeRef::Leaf(node) => Rc::new(node.clone()),
            NodeRef::Inner(node) => Rc::clone(node),
        };
        Self::new(value, PathNode { parent: Some(parent), segment }, self.version)
    }

    /// Moves to a field.
    #[must_use]
    pub fn get(&self, field: &'v str) -> Self {
        self.child(self.value.get(field).unwrap_or(&NULL), Segment::Field(field))
    }

    /// Moves along a dotted path of fields, such as `spec.template.spec`.
    #[must_use]
    pub fn get_path(&self, fields: &'static str) -> Self {
        match fields.bytes().position(|byte| byte == b'.') {
            Some(dot) => self.get(&fields[..dot]).get_path(&fields[dot + 1..]),
            None => self.get(fields),
        }
    }

    /// Returns a cursor with the same path and another value, for errors that upstream reports under a different path.
    #[must_use]
    pub fn with_value(&self, value: &'v Value) -> Self {
        Self { value, ..self.clone() }
    }

    /// Returns a cursor with the same value and the path of a sibling field.
    #[must_use]
    pub fn sibling(&self, field: &'v str) -> Self {
        match &self.node().parent {
            Some(parent) => Self::new(
                self.value,
                PathNode { parent: Some(Rc::clone(parent)), segment: Segment::Field(field) },
                self.version,
            ),
            None => self.clone(),
        }
    }

    /// Moves to the map entry `key`, with path `path[key]`.
    #[must_use]
    pub fn key(&self, key: &'v str) -> Self {
        self.child(self.value.get(key).unwrap_or(&NULL), Segment::Key(key))
    }

    /// Moves to the list element `index`.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        self.child(self.value.get(index).unwrap_or(&NULL), Segment::Index(index))
    }

    /// Returns the value at the cursor.
    #[must_use]
    pub fn value(&self) -> &'v Value {
        self.value
    }

    /// Returns true unless the value is missing or `null`.
    #[must_use]
    pub fn exists(&self) -> bool {
        !self.value.is_null()
    }

    /// Returns true for a missing value and for an empty string, list or map.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        match self.value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Array(items) => items.is_empty(),
            Value::Object(fields) => fields.is_empty(),
            _ => false,
        }
    }

    /// Returns true if `field` is present and not `null`.
    #[must_use]
    pub fn has(&self, field: &str) -> bool {
        self.value.get(field).is_some_and(|value| !value.is_null())
    }

    /// Returns the value as a string, or `""`.
    #[must_use]
    pub fn str(&self) -> &'v str {
        self.value.as_str().unwrap_or_default()
    }

    /// Returns the string in `field`, or `""`.
    #[must_use]
    pub fn str_field(&self, field: &str) -> &'v str {
        coracle_budget::spend(1);
        self.value.get(field).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the value as an integer, or 0.
    #[must_use]
    pub fn int(&self) -> i64 {
        self.value.as_i64().unwrap_or_default()
    }

    /// Returns the value if it is an integer.
    #[must_use]
    pub fn opt_int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// Returns the integer in `field`, or 0.
    #[must_use]
    pub fn int_field(&self, field: &str) -> i64 {
        coracle_budget::spend(1);
        self.value.get(field).and_then(Value::as_i64).unwrap_or_default()
    }

    /// Returns the value as a boolean, or false.
    #[must_use]
    pub fn bool(&self) -> bool {
        self.value.as_bool().unwrap_or_default()
    }

    /// Returns the boolean in `field`, or false.
    #[must_use]
    pub fn bool_field(&self, field: &str) -> bool {
        self.value.get(field).and_then(Value::as_bool).unwrap_or_default()
    }

    /// Returns the number of items of a list or map, the bytes of a string, or 0.
    #[must_use]
    pub fn len(&self) -> usize {
        match self.value {
            Value::Array(items) => items.len(),
            Value::Object(fields) => fields.len(),
            Value::String(text) => text.len(),
            _ => 0,
        }
    }

    /// Returns the elements of a list.
    #[must_use]
    pub fn items(&self) -> Vec<Self> {
        let items = self.value.as_array().map(Vec::as_slice).unwrap_or_default();
        items.iter().enumerate().map(|(index, item)| self.child(item, Segment::Index(index))).collect()
    }

    /// Returns the entries of a map, each at `path[key]`.
    #[must_use]
    pub fn entries(&self) -> Vec<(&'v str, Self)> {
        let Some(fields) = self.value.as_object() else { return Vec::new() };
        fields.iter().map(|(key, value)| (key.as_str(), self.child(value, Segment::Key(key.as_str())))).collect()
    }

    /// Returns the entries of a map, sorted by key.
    #[must_use]
    pub fn sorted_entries(&self) -> Vec<(&'v str, Self)> {
        let mut entries = self.entries();
        entries.sort_by_key(|(key, _)| *key);
        entries
    }

    /// Returns the strings of a list, skipping other items.
    #[must_use]
    pub fn strings(&self) -> Vec<&'v str> {
        coracle_budget::spend(self.len());
        self.value.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }

    /// Builds the path from the root to the cursor, for an error.
    #[must_use]
    pub fn path(&self) -> FieldPath {
        self.node().path()
    }

    /// Reports `Invalid value` with the value at the cursor.
    pub fn invalid(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.push_with(|errors| FieldError::invalid(&self.path(), self.error_value(errors), detail));
    }

    /// Reports `Invalid value` with the given value.
    pub fn invalid_as(&self, errors: &mut Errors, value: impl Into<Value>, detail: impl Into<String>) {
        errors.push_with(|_| FieldError::invalid(&self.path(), value, detail));
    }

    /// Reports `Invalid value` without printing the value.
    pub fn invalid_unshown(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.push_with(|_| FieldError::invalid_without_value(&self.path(), detail));
    }

    /// Reports one `Invalid value` error for each of `details`.
    pub fn invalid_all(&self, errors: &mut Errors, details: Vec<String>) {
        for detail in details {
            self.invalid(errors, detail);
        }
    }

    /// Reports `Required value`.
    pub fn required(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.push_with(|_| FieldError::required(&self.path(), detail));
    }

    /// Reports `Forbidden`.
    pub fn forbidden(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.push_with(|_| FieldError::forbidden(&self.path(), detail));
    }

    /// Reports `Unsupported value`.
    pub fn unsupported(&self, errors: &mut Errors, supported: &[&str]) {
        errors.push_with(|errors| FieldError::not_supported(&self.path(), self.error_value(errors), supported));
    }

    /// Reports `Duplicate value` with the value at the cursor.
    pub fn duplicate(&self, errors: &mut Errors) {
        errors.push_with(|errors| FieldError::duplicate(&self.path(), self.error_value(errors)));
    }

    /// Reports `Duplicate value` with the given value.
    pub fn duplicate_as(&self, errors: &mut Errors, value: impl Into<Value>) {
        errors.push_with(|_| FieldError::duplicate(&self.path(), value));
    }

    /// Reports `Not found`.
    pub fn not_found(&self, errors: &mut Errors) {
        errors.push_with(|errors| FieldError::not_found(&self.path(), self.error_value(errors)));
    }

    /// Reports `Too long`, with a limit in bytes.
    pub fn too_long(&self, errors: &mut Errors, max: usize) {
        errors.push_with(|_| FieldError::too_long(&self.path(), max));
    }

    /// Reports `Too many`, with a limit in items.
    pub fn too_many(&self, errors: &mut Errors, max: usize) {
        errors.push_with(|_| FieldError::too_many(&self.path(), self.len(), max));
    }

    /// Reports `Unsupported value` unless the string is one of `supported`. A missing value counts as `""`.
    pub fn one_of(&self, errors: &mut Errors, supported: &[&str]) {
        if !supported.contains(&self.str()) {
            self.unsupported(errors, supported);
        }
    }

    /// Like [`Self::one_of`], for optional fields.
    pub fn one_of_if_set(&self, errors: &mut Errors, supported: &[&str]) {
        if self.exists() {
            self.one_of(errors, supported);
        }
    }

    /// Reports `Required value` for an empty value; otherwise like [`Self::one_of`].
    pub fn required_one_of(&self, errors: &mut Errors, supported: &[&str]) {
        if self.is_empty() {
            self.required(errors, "");
        } else {
            self.one_of(errors, supported);
        }
    }

    /// Reports an integer below zero.
    pub fn non_negative(&self, errors: &mut Errors) {
        if self.int() < 0 {
            self.invalid(errors, NON_NEGATIVE);
        }
    }

    /// Reports an integer that is missing or not above zero.
    pub fn positive(&self, errors: &mut Errors) {
        if self.int() <= 0 {
            self.invalid_as(errors, self.int(), "must be greater than zero");
        }
    }

    /// Reports `field is immutable` unless the value is semantically equal to `old`.
    pub fn immutable(&self, errors: &mut Errors, old: &Self) {
        if !self.is_same(old) {
            self.invalid(errors, IMMUTABLE);
        }
    }

    /// Returns true if the value is semantically equal to `old`, as a value of this field.
    #[must_use]
    pub fn is_same(&self, old: &Self) -> bool {
        match self.node().segment {
            Segment::Field(name) => crate::equality::field_eq(name, self.value, old.value, &|_| false),
            _ => crate::equality::semantic_eq(self.value, old.value),
        }
    }

    /// Returns a copy of the value for an error. Large values are omitted after the first few errors, because copying a
    /// long list once per element would exhaust memory.
    fn error_value(&self, errors: &Errors) -> Value {
        let mut budget = VALUE_BYTES_MAX;
        if errors.len() >= LARGE_VALUE_ERRORS_MAX && exceeds_size(self.value, &mut budget) {
            return "<value omitted>".into();
        }
        if self.value.is_null() { Value::from("") } else { self.value.clone() }
    }
}

/// Truncates a client-supplied string that is repeated in many errors, to bound the size of the response.
#[must_use]
pub(crate) fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Number of errors after which large values are omitted.
const LARGE_VALUE_ERRORS_MAX: usize = 8;
const VALUE_BYTES_MAX: usize = 4096;

/// Subtracts the size of `value` from `budget`, and returns true if the budget is exceeded.
fn exceeds_size(value: &Value, budget: &mut usize) -> bool {
    let size = value.as_str().map_or(1, str::len);
    let Some(rest) = budget.checked_sub(size) else { return true };
    *budget = rest;
    match value {
        Value::Array(items) => items.iter().any(|item| exceeds_size(item, budget)),
        Value::Object(fields) => fields.iter().any(|(_, field)| exceeds_size(field, budget)),
        _ => false,
    }
}

/// Upstream's detail for a negative number.
pub const NON_NEGATIVE: &str = "must be greater than or equal to 0";
/// Upstream's detail for a field that an update may not change.
pub const IMMUTABLE: &str = "field is immutable";

impl PathNode<'_> {
    fn path(&self) -> FieldPath {
        let parent = self.parent.as_ref().map(|parent| parent.path()).unwrap_or_default();
        match &self.segment {
            Segment::Root(path) => FieldPath::clone(path),
            Segment::Field(name) => parent.child(name),
            Segment::Index(index) => parent.index(*index),
            Segment::Key(key) => parent.key(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_large_values_after_the_first_errors() {
        let object = coracle_json::json!({"list": vec![1; 5000]});
        let list = Cursor::root(&object).get("list");
        let mut errors = Errors::new();
        list.items().iter().for_each(|_| list.invalid(&mut errors, "bad"));
        assert_eq!(errors.iter().filter(|error| error.value.is_array()).count(), LARGE_VALUE_ERRORS_MAX);
        assert_eq!(errors.len(), 5000);
    }

    #[test]
    fn errors_have_field_paths() {
        let pod = coracle_json::json!({"spec": {"containers": [{"image": ""}], "nodeSelector": {"a": "b"}}});
        let mut errors = Errors::new();
        let spec = Cursor::root(&pod).get("spec");
        spec.get("containers").items()[0].get("image").required(&mut errors, "");
        spec.get("nodeSelector").entries()[0].1.invalid(&mut errors, "bad");
        spec.get("restartPolicy").one_of(&mut errors, &["Never", "Always"]);
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            messages,
            [
                "spec.containers[0].image: Required value",
                r#"spec.nodeSelector[a]: Invalid value: "b": bad"#,
                r#"spec.restartPolicy: Unsupported value: "": supported values: "Never", "Always""#,
            ]
        );
    }
}
