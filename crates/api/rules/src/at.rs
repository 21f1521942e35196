//! A read-only cursor into an object. It tracks its field path, so validation code can report errors without passing
//! paths around.

use std::rc::Rc;

use coracle_api_meta::{FieldError, FieldPath, Value};

/// Validation errors, in the order upstream reports them.
pub type Errors = Vec<FieldError>;

static NULL: Value = Value::Null;

#[derive(Debug, Clone)]
enum Step<'v> {
    Root(Rc<FieldPath>),
    Field(&'v str),
    Index(usize),
    Key(&'v str),
}

/// A node of a field path: its parent and the segment that leads here.
#[derive(Debug, Clone)]
struct Place<'v> {
    above: Option<Rc<Place<'v>>>,
    step: Step<'v>,
}

/// Only lists and maps have children, so only their path nodes are allocated for sharing.
#[derive(Debug, Clone)]
enum Link<'v> {
    Leaf(Place<'v>),
    Inner(Rc<Place<'v>>),
}

/// A value and its field path. A missing field is treated as `null`.
#[derive(Debug, Clone)]
pub struct At<'v> {
    value: &'v Value,
    link: Link<'v>,
}

impl<'v> At<'v> {
    /// Creates a cursor at the root of an object, with an empty path.
    #[must_use]
    pub fn root(value: &'v Value) -> Self {
        Self::placed(value, FieldPath::default())
    }

    /// Creates a cursor for a value located at `path`.
    #[must_use]
    pub fn placed(value: &'v Value, path: FieldPath) -> Self {
        Self::new(value, Place { above: None, step: Step::Root(Rc::new(path)) })
    }

    fn new(value: &'v Value, place: Place<'v>) -> Self {
        let is_inner = matches!(value, Value::Array(_) | Value::Object(_));
        Self { value, link: if is_inner { Link::Inner(Rc::new(place)) } else { Link::Leaf(place) } }
    }

    fn place(&self) -> &Place<'v> {
        match &self.link {
            Link::Leaf(place) => place,
            Link::Inner(place) => place,
        }
    }

    fn to(&self, value: &'v Value, step: Step<'v>) -> Self {
        let above = match &self.link {
            Link::Leaf(place) => Rc::new(place.clone()),
            Link::Inner(place) => Rc::clone(place),
        };
        Self::new(value, Place { above: Some(above), step })
    }

    /// Moves to a field.
    #[must_use]
    pub fn get(&self, field: &'v str) -> Self {
        self.to(self.value.get(field).unwrap_or(&NULL), Step::Field(field))
    }

    /// Moves along a dotted path of fields, such as `spec.template.spec`.
    #[must_use]
    pub fn dig(&self, fields: &'static str) -> Self {
        match fields.bytes().position(|byte| byte == b'.') {
            Some(dot) => self.get(&fields[..dot]).dig(&fields[dot + 1..]),
            None => self.get(fields),
        }
    }

    /// Returns a cursor with the same path and another value, for errors that upstream reports under a different path.
    #[must_use]
    pub fn with(&self, value: &'v Value) -> Self {
        Self { value, ..self.clone() }
    }

    /// Returns a cursor with the same value and the path of a sibling field.
    #[must_use]
    pub fn parent_field(&self, field: &'v str) -> Self {
        match &self.place().above {
            Some(above) => Self::new(self.value, Place { above: Some(Rc::clone(above)), step: Step::Field(field) }),
            None => self.clone(),
        }
    }

    /// Moves to the map entry `key`, with path `path[key]`.
    #[must_use]
    pub fn key(&self, key: &'v str) -> Self {
        self.to(self.value.get(key).unwrap_or(&NULL), Step::Key(key))
    }

    /// Moves to the list element `index`.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        self.to(self.value.get(index).unwrap_or(&NULL), Step::Index(index))
    }

    #[must_use]
    pub fn value(&self) -> &'v Value {
        self.value
    }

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
    pub fn text(&self, field: &str) -> &'v str {
        self.value.get(field).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the value as an integer, or 0.
    #[must_use]
    pub fn int(&self) -> i64 {
        self.value.as_i64().unwrap_or_default()
    }

    #[must_use]
    pub fn opt_int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    #[must_use]
    pub fn number(&self, field: &str) -> i64 {
        self.value.get(field).and_then(Value::as_i64).unwrap_or_default()
    }

    #[must_use]
    pub fn bool(&self) -> bool {
        self.value.as_bool().unwrap_or_default()
    }

    #[must_use]
    pub fn flag(&self, field: &str) -> bool {
        self.value.get(field).and_then(Value::as_bool).unwrap_or_default()
    }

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
        items.iter().enumerate().map(|(index, item)| self.to(item, Step::Index(index))).collect()
    }

    /// Returns the entries of a map, each at `path[key]`.
    #[must_use]
    pub fn entries(&self) -> Vec<(&'v str, Self)> {
        let Some(fields) = self.value.as_object() else { return Vec::new() };
        fields.iter().map(|(key, value)| (key.as_str(), self.to(value, Step::Key(key.as_str())))).collect()
    }

    /// Returns the entries of a map, sorted by key.
    #[must_use]
    pub fn sorted_entries(&self) -> Vec<(&'v str, Self)> {
        let mut entries = self.entries();
        entries.sort_by_key(|(key, _)| *key);
        entries
    }

    #[must_use]
    pub fn strings(&self) -> Vec<&'v str> {
        self.value.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }

    #[must_use]
    pub fn path(&self) -> FieldPath {
        self.place().path()
    }

    pub fn invalid(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.push(FieldError::invalid(&self.path(), self.shown(errors), detail));
    }

    pub fn invalid_as(&self, errors: &mut Errors, shown: impl Into<Value>, detail: impl Into<String>) {
        errors.push(FieldError::invalid(&self.path(), shown, detail));
    }

    pub fn invalid_unshown(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.push(FieldError::invalid_unshown(&self.path(), detail));
    }

    /// Reports one `Invalid value` error for each of `details`.
    pub fn invalid_all(&self, errors: &mut Errors, details: Vec<String>) {
        for detail in details {
            self.invalid(errors, detail);
        }
    }

    pub fn required(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.push(FieldError::required(&self.path(), detail));
    }

    pub fn forbidden(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.push(FieldError::forbidden(&self.path(), detail));
    }

    pub fn unsupported(&self, errors: &mut Errors, supported: &[&str]) {
        errors.push(FieldError::not_supported(&self.path(), self.shown(errors), supported));
    }

    pub fn duplicate(&self, errors: &mut Errors) {
        errors.push(FieldError::duplicate(&self.path(), self.shown(errors)));
    }

    pub fn duplicate_as(&self, errors: &mut Errors, shown: impl Into<Value>) {
        errors.push(FieldError::duplicate(&self.path(), shown));
    }

    pub fn not_found(&self, errors: &mut Errors) {
        errors.push(FieldError::not_found(&self.path(), self.shown(errors)));
    }

    pub fn too_long(&self, errors: &mut Errors, max: usize) {
        errors.push(FieldError::too_long(&self.path(), max));
    }

    pub fn too_many(&self, errors: &mut Errors, max: usize) {
        errors.push(FieldError::too_many(&self.path(), self.len(), max));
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

    pub fn non_negative(&self, errors: &mut Errors) {
        if self.int() < 0 {
            self.invalid(errors, NON_NEGATIVE);
        }
    }

    pub fn positive(&self, errors: &mut Errors) {
        if self.int() <= 0 {
            self.invalid_as(errors, self.int(), "must be greater than zero");
        }
    }

    /// Reports `field is immutable` unless the value is semantically equal to `old`.
    pub fn immutable(&self, errors: &mut Errors, old: &Self) {
        if !crate::same::same(self.value, old.value) {
            self.invalid(errors, IMMUTABLE);
        }
    }

    /// Returns a copy of the value for an error. Large values are omitted after the first few errors, because copying a
    /// long list once per element would exhaust memory.
    fn shown(&self, errors: &Errors) -> Value {
        let mut left = SHOWN_BYTES_MAX;
        if errors.len() >= LONG_FINDINGS_MAX && is_longer(self.value, &mut left) {
            return "<value omitted>".into();
        }
        if self.value.is_null() { Value::from("") } else { self.value.clone() }
    }
}

/// Truncates a client-supplied string that is repeated in many errors, to bound the size of the response.
#[must_use]
pub(crate) fn brief(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Number of errors after which large values are omitted.
const LONG_FINDINGS_MAX: usize = 8;
const SHOWN_BYTES_MAX: usize = 4096;

/// Subtracts the size of `value` from `budget`, and returns true if the budget is exceeded.
fn is_longer(value: &Value, left: &mut usize) -> bool {
    let own = value.as_str().map_or(1, str::len);
    let Some(rest) = left.checked_sub(own) else { return true };
    *left = rest;
    match value {
        Value::Array(items) => items.iter().any(|item| is_longer(item, left)),
        Value::Object(fields) => fields.iter().any(|(_, field)| is_longer(field, left)),
        _ => false,
    }
}

pub const NON_NEGATIVE: &str = "must be greater than or equal to 0";
pub const IMMUTABLE: &str = "field is immutable";

impl Place<'_> {
    fn path(&self) -> FieldPath {
        let above = self.above.as_ref().map(|above| above.path()).unwrap_or_default();
        match &self.step {
            Step::Root(path) => FieldPath::clone(path),
            Step::Field(name) => above.child(name),
            Step::Index(index) => above.index(*index),
            Step::Key(key) => above.key(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_do_not_fill_the_memory() {
        let object = coracle_json::json!({"list": vec![1; 5000]});
        let (list, mut errors) = (At::root(&object).get("list"), Errors::new());
        list.items().iter().for_each(|_| list.invalid(&mut errors, "bad"));
        assert_eq!(errors.iter().filter(|error| error.value.is_array()).count(), LONG_FINDINGS_MAX);
        assert_eq!(errors.len(), 5000);
    }

    #[test]
    fn findings_carry_the_path() {
        let pod = coracle_json::json!({"spec": {"containers": [{"image": ""}], "nodeSelector": {"a": "b"}}});
        let mut errors = Errors::new();
        let spec = At::root(&pod).get("spec");
        spec.get("containers").items()[0].get("image").required(&mut errors, "");
        spec.get("nodeSelector").entries()[0].1.invalid(&mut errors, "bad");
        spec.get("restartPolicy").one_of(&mut errors, &["Never", "Always"]);
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            [
                "spec.containers[0].image: Required value",
                r#"spec.nodeSelector[a]: Invalid value: "b": bad"#,
                r#"spec.restartPolicy: Unsupported value: "": supported values: "Never", "Always""#,
            ]
        );
    }
}
