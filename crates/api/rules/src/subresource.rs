//! Kinds that are sent to a subresource or a review endpoint and never stored.

use coracle_api_meta::{FieldError, ObjectExt, Value};

use crate::{
    at::{At, Errors},
    meta,
};

/// Validates a `Binding` of a pod to a node.
#[must_use]
pub fn validate_binding(binding: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let target = At::root(binding).get("target");
    if !matches!(target.text("kind"), "" | "Node") {
        target.get("kind").unsupported(&mut errors, &["Node", "<empty>"]);
    }
    if target.text("name").is_empty() {
        target.get("name").required(&mut errors, "");
    }
    errors
}

/// Defaults `expirationSeconds` of an `authentication.k8s.io/v1` TokenRequest.
pub fn default_token_request(request: &mut Value) {
    if let Some(spec) = crate::edit::make(request, "spec") {
        crate::edit::fill(spec, "expirationSeconds", 3600);
    }
}

const TOKEN_SECONDS_MIN: i64 = 600;
const TOKEN_SECONDS_MAX: i64 = 1 << 32;

#[must_use]
pub fn validate_token_request(request: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let seconds = At::root(request).dig("spec.expirationSeconds");
    if seconds.int() < TOKEN_SECONDS_MIN {
        seconds.invalid(&mut errors, "may not specify a duration less than 10 minutes");
    } else if seconds.int() > TOKEN_SECONDS_MAX {
        seconds.invalid(&mut errors, "may not specify a duration larger than 2^32 seconds");
    }
    errors
}

/// The kind of an `authorization.k8s.io/v1` access review.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// RENAME: ReviewKind
pub enum Asks<'a> {
    /// `SelfSubjectAccessReview`: about the caller.
    // RENAME: SelfSubject
    Caller,
    /// `SubjectAccessReview`: about any user or group.
    // RENAME: Subject
    Others,
    /// `LocalSubjectAccessReview`: about any user or group, in the given namespace.
    // RENAME: LocalSubject
    Within(&'a str),
}

/// Validates an `authorization.k8s.io/v1` access review.
#[must_use]
pub fn validate_access_review(review: &Value, asks: Asks<'_>) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let spec = At::root(review).get("spec");
    let (resource, other) = (spec.get("resourceAttributes"), spec.get("nonResourceAttributes"));
    if resource.exists() && other.exists() {
        let shown = coracle_json::json!({"Path": other.text("path"), "Verb": other.text("verb")});
        other.invalid_as(&mut errors, shown, "cannot be specified in combination with resourceAttributes");
    }
    if !resource.exists() && !other.exists() {
        resource.invalid_as(
            &mut errors,
            Value::Null,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        );
    }
    if asks != Asks::Caller && review.str_at(&["spec", "user"]).is_empty() && spec.get("groups").is_empty() {
        spec.get("user").invalid(&mut errors, "at least one of user or group must be specified");
    }
    for (name, is_label) in [("fieldSelector", false), ("labelSelector", true)] {
        asked_selector(&resource.get(name), is_label, &mut errors);
    }
    if let Some(metadata) = strange_metadata(review, asks) {
        let detail =
            if matches!(asks, Asks::Within(_)) { "must be empty except for namespace" } else { "must be empty" };
        At::root(review).get("metadata").invalid_as(&mut errors, metadata, detail);
    }
    if let Asks::Within(namespace) = asks {
        let asked = resource.get("namespace");
        if resource.exists() && asked.str() != namespace {
            asked.invalid(&mut errors, "must match metadata.namespace");
        }
        if other.exists() {
            // Upstream prints its internal type.
            let shown = coracle_json::json!({"Path": other.text("path"), "Verb": other.text("verb")});
            other.invalid_as(&mut errors, shown, "disallowed on this kind of request");
        }
    }
    errors
}

/// Validates a field or label selector of an access review. Unknown operators are allowed, for forward compatibility.
fn asked_selector(selector: &At<'_>, is_label: bool, errors: &mut Errors) {
    if !selector.exists() {
        return;
    }
    let (raw, requirements) = (selector.get("rawSelector"), selector.get("requirements"));
    match (raw.str().is_empty(), requirements.is_empty()) {
        (false, false) => raw.invalid(errors, "may not specified at the same time as requirements"),
        (true, true) => {
            let place = selector.path();
            requirements
                .required(errors, format!("when {place} is specified, requirements or rawSelector is required"));
        }
        _ => {}
    }
    for term in requirements.items() {
        if !is_label && term.text("key").is_empty() {
            term.get("key").required(errors, "must be specified");
        }
        meta::operator_values(&term, errors);
        if is_label {
            meta::label_term(&term, errors);
        }
    }
}

/// Returns the review's metadata if it has fields that must be empty.
fn strange_metadata(review: &Value, asks: Asks<'_>) -> Option<Value> {
    let mut metadata = review.get("metadata")?.as_object()?.clone();
    metadata.shift_remove("managedFields");
    if matches!(asks, Asks::Within(_)) {
        metadata.shift_remove("namespace");
    }
    metadata.retain(|_, value| !value.is_null());
    (!metadata.is_empty()).then_some(Value::Object(metadata))
}
