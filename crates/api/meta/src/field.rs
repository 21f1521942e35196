//! Field validation errors, with upstream's messages (`k8s.io/apimachinery/pkg/util/validation/field`).

use std::fmt;

use crate::{Cause, Value, go_json, go_quote};

/// Limit for a path and for each name in it. Clients choose map keys, and a long key is repeated in the path of every
/// field below it.
const PATH_BYTES_MAX: usize = 4096;

/// The path of a field: `spec.containers[0].image`, `metadata.labels[app]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FieldPath(String);

impl FieldPath {
    /// Starts a path at a top-level field, such as `spec`.
    #[must_use]
    pub fn new(root: &str) -> Self {
        Self(root.to_owned())
    }

    /// Returns `path.name`.
    #[must_use]
    pub fn child(&self, name: &str) -> Self {
        self.join_segment(if self.0.is_empty() { "" } else { "." }, name, "")
    }

    /// Returns `path[index]`, for an item of a list.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        self.join_segment("[", &index.to_string(), "]")
    }

    /// Returns `path[key]`, for an entry of a map.
    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        self.join_segment("[", key, "]")
    }

    /// Returns the path with one more segment. An overlong name is truncated, and later segments are dropped.
    #[must_use]
    pub fn join_segment(&self, before: &str, name: &str, after: &str) -> Self {
        if self.0.len() > PATH_BYTES_MAX {
            return self.clone();
        }
        if name.len() <= PATH_BYTES_MAX {
            return Self([self.0.as_str(), before, name, after].concat());
        }
        let end = (0..=PATH_BYTES_MAX).rev().find(|end| name.is_char_boundary(*end)).unwrap_or_default();
        Self([self.0.as_str(), before, &name[..end], "...", after].concat())
    }

    /// Returns the path as messages show it, such as `spec.containers[0].name`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "<nil>" } else { &self.0 })
    }
}

/// The type of a field error. See [`FieldErrorKind::reason`] for the wire names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldErrorKind {
    /// The value refers to something that does not exist.
    NotFound,
    /// The field is missing or empty.
    Required,
    /// The value must be unique, and is not.
    Duplicate,
    /// The value is malformed or out of range.
    Invalid,
    /// Like `Invalid`, but the message omits the value.
    InvalidWithoutValue,
    /// The value is not one of an enumeration.
    NotSupported,
    /// The value is well formed, but not allowed here.
    Forbidden,
    /// A string exceeds its maximum length.
    TooLong,
    /// A list or map has too many items.
    TooMany,
    /// Validation itself failed, whatever the input.
    Internal,
    /// The value has the wrong JSON type.
    TypeInvalid,
}

impl FieldErrorKind {
    /// Returns the `CauseType` used on the wire.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::NotFound => "FieldValueNotFound",
            Self::Required => "FieldValueRequired",
            Self::Duplicate => "FieldValueDuplicate",
            Self::Invalid | Self::InvalidWithoutValue => "FieldValueInvalid",
            Self::NotSupported => "FieldValueNotSupported",
            Self::Forbidden => "FieldValueForbidden",
            Self::TooLong => "FieldValueTooLong",
            Self::TooMany => "FieldValueTooMany",
            Self::Internal => "InternalError",
            Self::TypeInvalid => "FieldValueTypeInvalid",
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::NotFound => "Not found",
            Self::Required => "Required value",
            Self::Duplicate => "Duplicate value",
            Self::Invalid | Self::InvalidWithoutValue | Self::TypeInvalid => "Invalid value",
            Self::NotSupported => "Unsupported value",
            Self::Forbidden => "Forbidden",
            Self::TooLong => "Too long",
            Self::TooMany => "Too many",
            Self::Internal => "Internal error",
        }
    }

    fn shows_value(self) -> bool {
        !matches!(self, Self::InvalidWithoutValue | Self::Required | Self::Forbidden | Self::TooLong | Self::Internal)
    }
}

/// A validation error for one field.
#[derive(Debug, Clone, PartialEq)]
pub struct FieldError {
    /// The field at fault.
    pub path: FieldPath,
    /// Determines the reason and the wording of the message.
    pub kind: FieldErrorKind,
    /// The offending value, which only some kinds show.
    pub value: Value,
    /// Ends the message; may be empty.
    pub detail: String,
}

impl FieldError {
    /// Reports a malformed value, which the message quotes.
    pub fn invalid(path: &FieldPath, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::with(FieldErrorKind::Invalid, path, value.into(), detail.into())
    }

    /// Creates an `Invalid value` error that omits the value.
    pub fn invalid_without_value(path: &FieldPath, detail: impl Into<String>) -> Self {
        Self::with(FieldErrorKind::InvalidWithoutValue, path, Value::Null, detail.into())
    }

    /// Reports a missing field. `detail` may be empty.
    pub fn required(path: &FieldPath, detail: impl Into<String>) -> Self {
        Self::with(FieldErrorKind::Required, path, Value::from(""), detail.into())
    }

    /// Reports the repetition of a value that must be unique.
    pub fn duplicate(path: &FieldPath, value: impl Into<Value>) -> Self {
        Self::with(FieldErrorKind::Duplicate, path, value.into(), String::new())
    }

    /// Reports a field that may not be set here. The message omits the value.
    pub fn forbidden(path: &FieldPath, detail: impl Into<String>) -> Self {
        Self::with(FieldErrorKind::Forbidden, path, Value::from(""), detail.into())
    }

    /// Reports a reference to something that does not exist.
    pub fn not_found(path: &FieldPath, value: impl Into<Value>) -> Self {
        Self::with(FieldErrorKind::NotFound, path, value.into(), String::new())
    }

    /// Lists `supported` in the given order: pass it sorted where upstream uses a set, as declared where it uses a
    /// list.
    pub fn not_supported(path: &FieldPath, value: impl Into<Value>, supported: &[&str]) -> Self {
        let names: Vec<String> = supported.iter().map(|name| go_quote(name)).collect();
        let detail = if names.is_empty() { String::new() } else { format!("supported values: {}", names.join(", ")) };
        Self::with(FieldErrorKind::NotSupported, path, value.into(), detail)
    }

    /// Reports a string of more than `max` bytes.
    pub fn too_long(path: &FieldPath, max: usize) -> Self {
        let detail = format!("may not be more than {max} {}", if max == 1 { "byte" } else { "bytes" });
        Self::with(FieldErrorKind::TooLong, path, Value::from(""), detail)
    }

    /// Reports `actual` items where `max` are allowed.
    pub fn too_many(path: &FieldPath, actual: usize, max: usize) -> Self {
        let detail = format!("must have at most {max} {}", if max == 1 { "item" } else { "items" });
        Self::with(FieldErrorKind::TooMany, path, Value::from(actual), detail)
    }

    /// Reports a failure of validation itself.
    pub fn internal(path: &FieldPath, detail: impl Into<String>) -> Self {
        Self::with(FieldErrorKind::Internal, path, Value::Null, detail.into())
    }

    fn with(kind: FieldErrorKind, path: &FieldPath, value: Value, detail: String) -> Self {
        Self { path: path.clone(), kind, value, detail }
    }

    /// Returns the message without the path: `Invalid value: "x": must be ...`.
    #[must_use]
    pub fn body(&self) -> String {
        let mut text = self.kind.text().to_owned();
        if self.kind.shows_value() {
            text.push_str(": ");
            text.push_str(&format_value(&self.value));
        }
        if !self.detail.is_empty() {
            text.push_str(": ");
            text.push_str(&self.detail);
        }
        text
    }

    /// Converts the error to an entry of a Status's `details.causes`.
    #[must_use]
    pub fn cause(&self) -> Cause {
        Cause { reason: self.kind.reason().to_owned(), message: self.body(), field: self.path.to_string() }
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.body())
    }
}

/// Formats strings Go-quoted and other values as JSON.
fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => go_quote(text),
        Value::Null => "null".to_owned(),
        other => go_json(&other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_long_paths() {
        let path = FieldPath::new("data").key(&"ä".repeat(1_000_000));
        assert!(path.as_str().ends_with("ä...]") && path.as_str().len() < 5000);
        assert_eq!(path.child("more").index(1), path);
    }

    #[test]
    fn messages_match_upstream() {
        let path = FieldPath::new("spec").child("containers").index(0).child("image");
        assert_eq!(FieldError::required(&path, "").to_string(), "spec.containers[0].image: Required value");
        assert_eq!(
            FieldError::not_supported(&path, "x", &["B", "A"]).to_string(),
            r#"spec.containers[0].image: Unsupported value: "x": supported values: "B", "A""#
        );
        assert_eq!(
            FieldError::invalid(&path, -1, "must be greater than or equal to 0").to_string(),
            "spec.containers[0].image: Invalid value: -1: must be greater than or equal to 0"
        );
        assert_eq!(
            FieldError::too_many(&path, 3, 1).to_string(),
            "spec.containers[0].image: Too many: 3: must have at most 1 item"
        );
    }
}
