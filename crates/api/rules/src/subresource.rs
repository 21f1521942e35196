//! Kinds that are sent to a subresource or a review endpoint and never stored.

use coracle_api_meta::{FieldError, ObjectExt, Value};

use crate::{
    cursor::{Cursor, Errors},
    meta,
};

/// Validates a `Binding` of a pod to a node.
#[must_use]
pub fn validate_binding(binding: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let target = Cursor::root(binding).get("target");
    if !matches!(target.str_field("kind"), "" | "Node") {
        target.get("kind").unsupported(&mut errors, &["Node", "<empty>"]);
    }
    let name = target.get("name");
    if name.is_empty() {
        name.required(&mut errors, "");
    } else {
        name.invalid_all(&mut errors, coracle_api_meta::names::is_dns1123_subdomain(name.str()));
    }
    errors.into_vec()
}

/// Defaults `expirationSeconds` of an `authentication.k8s.io/v1` TokenRequest.
pub fn default_token_request(request: &mut Value) {
    if let Some(spec) = crate::edit::ensure_object(request, "spec") {
        crate::edit::set_default(spec, "expirationSeconds", 3600);
    }
}

const TOKEN_SECONDS_MIN: i64 = 600;
const TOKEN_SECONDS_MAX: i64 = 1 << 32;

/// Validates `expirationSeconds` of a TokenRequest.
#[must_use]
pub fn validate_token_request(request: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let seconds = Cursor::root(request).get_path("spec.expirationSeconds");
    if seconds.int() < TOKEN_SECONDS_MIN {
        seconds.invalid(&mut errors, "may not specify a duration less than 10 minutes");
    } else if seconds.int() > TOKEN_SECONDS_MAX {
        seconds.invalid(&mut errors, "may not specify a duration larger than 2^32 seconds");
    }
    errors.into_vec()
}

/// The kind of an `authorization.k8s.io/v1` access review.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReviewKind<'a> {
    /// `SelfSubjectAccessReview`: about the caller.
    SelfSubject,
    /// `SubjectAccessReview`: about any user or group.
    Subject,
    /// `LocalSubjectAccessReview`: about any user or group, in the given namespace.
    LocalSubject(&'a str),
}

/// Validates an `authorization.k8s.io/v1` access review.
#[must_use]
pub fn validate_access_review(review: &Value, kind: ReviewKind<'_>) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let spec = Cursor::root(review).get("spec");
    let resource = spec.get("resourceAttributes");
    let non_resource = spec.get("nonResourceAttributes");
    if resource.exists() && non_resource.exists() {
        let value =
            coracle_json::json!({"Path": non_resource.str_field("path"), "Verb": non_resource.str_field("verb")});
        non_resource.invalid_as(&mut errors, value, "cannot be specified in combination with resourceAttributes");
    }
    if !resource.exists() && !non_resource.exists() {
        resource.invalid_as(
            &mut errors,
            Value::Null,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        );
    }
    if kind != ReviewKind::SelfSubject && review.str_at(&["spec", "user"]).is_empty() && spec.get("groups").is_empty() {
        spec.get("user").invalid(&mut errors, "at least one of user or group must be specified");
    }
    for (name, is_label) in [("fieldSelector", false), ("labelSelector", true)] {
        review_selector(&resource.get(name), is_label, &mut errors);
    }
    if let Some(metadata) = unexpected_metadata(review, kind) {
        let detail = if matches!(kind, ReviewKind::LocalSubject(_)) {
            "must be empty except for namespace"
        } else {
            "must be empty"
        };
        Cursor::root(review).get("metadata").invalid_as(&mut errors, metadata, detail);
    }
    if let ReviewKind::LocalSubject(namespace) = kind {
        let requested = resource.get("namespace");
        if resource.exists() && requested.str() != namespace {
            requested.invalid(&mut errors, "must match metadata.namespace");
        }
        if non_resource.exists() {
            // Upstream prints its internal type.
            let value =
                coracle_json::json!({"Path": non_resource.str_field("path"), "Verb": non_resource.str_field("verb")});
            non_resource.invalid_as(&mut errors, value, "disallowed on this kind of request");
        }
    }
    errors.into_vec()
}

/// Validates a field or label selector of an access review. Unknown operators are allowed, for forward compatibility.
fn review_selector(selector: &Cursor<'_>, is_label: bool, errors: &mut Errors) {
    if !selector.exists() {
        return;
    }
    let raw = selector.get("rawSelector");
    let requirements = selector.get("requirements");
    match (raw.str().is_empty(), requirements.is_empty()) {
        (false, false) => raw.invalid(errors, "may not specified at the same time as requirements"),
        (true, true) => {
            let path = selector.path();
            requirements.required(errors, format!("when {path} is specified, requirements or rawSelector is required"));
        }
        _ => {}
    }
    for term in requirements.items() {
        if !is_label && term.str_field("key").is_empty() {
            term.get("key").required(errors, "must be specified");
        }
        meta::operator_values(&term, errors);
        if is_label {
            meta::label_term(&term, errors);
        }
    }
}

/// Returns the review's metadata if it has fields that must be empty.
fn unexpected_metadata(review: &Value, kind: ReviewKind<'_>) -> Option<Value> {
    let mut metadata = review.get("metadata")?.as_object()?.clone();
    metadata.shift_remove("managedFields");
    if matches!(kind, ReviewKind::LocalSubject(_)) {
        metadata.shift_remove("namespace");
    }
    metadata.retain(|_, value| !value.is_null());
    (!metadata.is_empty()).then_some(Value::Object(metadata))
}
