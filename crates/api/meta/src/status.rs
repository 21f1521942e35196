//! API errors as `metav1.Status`, with upstream's codes, reasons and messages (`k8s.io/apimachinery/pkg/api/errors`).

use std::collections::HashSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{FieldError, Gvk, Gvr, go_quote};

/// Maximum number of validation errors in a response. Each appears twice and can be 100 times the size of its input.
const CAUSES_MAX: usize = 1000;

/// Values of `Status.reason`.
pub mod reason {
    /// 401: the credentials are missing or invalid.
    pub const UNAUTHORIZED: &str = "Unauthorized";
    /// 403: authorization or admission denied the request.
    pub const FORBIDDEN: &str = "Forbidden";
    /// 404: the object or the path does not exist.
    pub const NOT_FOUND: &str = "NotFound";
    /// 409: the name is taken.
    pub const ALREADY_EXISTS: &str = "AlreadyExists";
    /// 409: the object has changed since it was read, or a precondition failed.
    pub const CONFLICT: &str = "Conflict";
    /// 410: the resource is no longer available.
    pub const GONE: &str = "Gone";
    /// 422: the object failed validation; the causes name the fields.
    pub const INVALID: &str = "Invalid";
    /// 504: the request timed out, and may still take effect.
    pub const TIMEOUT: &str = "Timeout";
    /// 429: the client should wait and retry.
    pub const TOO_MANY_REQUESTS: &str = "TooManyRequests";
    /// 400: the request is malformed.
    pub const BAD_REQUEST: &str = "BadRequest";
    /// 405: the resource does not support the verb.
    pub const METHOD_NOT_ALLOWED: &str = "MethodNotAllowed";
    /// 406: none of the types in `Accept` is available.
    pub const NOT_ACCEPTABLE: &str = "NotAcceptable";
    /// 413: the body exceeds a limit.
    pub const REQUEST_ENTITY_TOO_LARGE: &str = "RequestEntityTooLarge";
    /// 415: the body's `Content-Type` is not supported.
    pub const UNSUPPORTED_MEDIA_TYPE: &str = "UnsupportedMediaType";
    /// 500: the server failed unexpectedly.
    pub const INTERNAL_ERROR: &str = "InternalError";
    /// 410: the resource version or continue token is too old, so the client must list again.
    pub const EXPIRED: &str = "Expired";
    /// 503: the server or a backend cannot serve the request now.
    pub const SERVICE_UNAVAILABLE: &str = "ServiceUnavailable";
}

/// The result of a failed request or a successful deletion. Serializes with `apiVersion: v1, kind: Status`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// Always `Status`.
    pub kind: StatusKind,
    /// Always `v1`.
    pub api_version: StatusApiVersion,
    /// Has the token with which an expired list can continue.
    pub metadata: StatusListMeta,
    /// `Failure` or `Success`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub status: String,
    /// For people; programs should use `reason`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// One of the constants in [`reason`]; may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The object concerned, the causes and the retry delay, where they apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<StatusDetails>,
    /// The HTTP status code.
    pub code: u16,
}

/// Always `Status` on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusKind(String);
impl Default for StatusKind {
    fn default() -> Self {
        Self("Status".to_owned())
    }
}

/// Always `v1` on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusApiVersion(String);
impl Default for StatusApiVersion {
    fn default() -> Self {
        Self("v1".to_owned())
    }
}

/// List metadata of a Status; only `continue` is ever set (with `Expired` lists).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusListMeta {
    /// Part of the wire format, and empty in practice.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource_version: String,
    /// Continues an expired list at the current resource version, so the result is no longer consistent.
    #[serde(rename = "continue", skip_serializing_if = "String::is_empty")]
    pub continue_: String,
}

/// What a [`Status`] is about. Any field may be empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusDetails {
    /// The name of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The API group of `kind`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// The kind for invalid objects, the resource elsewhere.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The UID of the object, in the response to a deletion.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The separate problems, such as one per invalid field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Cause>,
    /// How long the client should wait before a retry; 0 for no advice.
    #[serde(skip_serializing_if = "is_zero")]
    pub retry_after_seconds: i32,
}

/// One of the problems behind a [`Status`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cause {
    /// Such as `FieldValueInvalid`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The problem in words, without the field's path.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The path of the field at fault, if there is one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub field: String,
}

#[allow(clippy::trivially_copy_pass_by_ref)]
fn is_zero(seconds: &i32) -> bool {
    *seconds == 0
}

impl Status {
    /// Creates a failure without details.
    pub fn failure(code: u16, reason: &str, message: impl Into<String>) -> Self {
        Self {
            status: "Failure".to_owned(),
            code,
            reason: reason.to_owned(),
            message: message.into(),
            ..Self::default()
        }
    }

    fn with_details(mut self, gvr: &Gvr, name: &str) -> Self {
        self.details = Some(StatusDetails {
            name: name.to_owned(),
            group: gvr.group.clone(),
            kind: gvr.resource.clone(),
            ..StatusDetails::default()
        });
        self
    }

    /// 404, for an object that does not exist.
    #[must_use]
    pub fn not_found(gvr: &Gvr, name: &str) -> Self {
        let message = format!("{} {} not found", gvr.group_resource(), go_quote(name));
        Self::failure(404, reason::NOT_FOUND, message).with_details(gvr, name)
    }

    /// 404 for a path that is not served.
    #[must_use]
    pub fn no_such_path() -> Self {
        let mut status = Self::failure(404, reason::NOT_FOUND, "the server could not find the requested resource");
        status.details = Some(StatusDetails::default());
        status
    }

    /// 409, for the creation of an object whose name is taken.
    #[must_use]
    pub fn already_exists(gvr: &Gvr, name: &str) -> Self {
        let message = format!("{} {} already exists", gvr.group_resource(), go_quote(name));
        Self::failure(409, reason::ALREADY_EXISTS, message).with_details(gvr, name)
    }

    /// 409 Conflict. `detail` follows the colon in the message.
    #[must_use]
    pub fn conflict(gvr: &Gvr, name: &str, detail: &str) -> Self {
        let message = format!("Operation cannot be fulfilled on {} {}: {detail}", gvr.group_resource(), go_quote(name));
        Self::failure(409, reason::CONFLICT, message).with_details(gvr, name)
    }

    /// 409 Conflict for an object that changed since the client read it.
    #[must_use]
    pub fn stale(gvr: &Gvr, name: &str) -> Self {
        Self::conflict(
            gvr,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// 422 Invalid. `errors` must not be empty.
    #[must_use]
    pub fn invalid(gvk: &Gvk, name: &str, errors: &[FieldError]) -> Self {
        let errors = errors.get(..CAUSES_MAX).unwrap_or(errors);
        let text = match unique(errors.iter().map(ToString::to_string)).as_slice() {
            [one] => one.clone(),
            many => format!("[{}]", many.join(", ")),
        };
        let message = format!("{} {} is invalid: {text}", gvk.group_kind(), go_quote(name));
        let mut status = Self::failure(422, reason::INVALID, message);
        status.details = Some(StatusDetails {
            name: name.to_owned(),
            group: gvk.group.clone(),
            kind: gvk.kind.clone(),
            causes: errors.iter().map(FieldError::cause).collect(),
            ..StatusDetails::default()
        });
        status
    }

    /// 400, for a malformed request.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::failure(400, reason::BAD_REQUEST, message)
    }

    /// 401, which does not say what was wrong with the credentials.
    #[must_use]
    pub fn unauthorized() -> Self {
        Self::failure(401, reason::UNAUTHORIZED, "Unauthorized")
    }

    /// 403 Forbidden. `detail` follows the colon in the message.
    #[must_use]
    pub fn forbidden(gvr: &Gvr, name: &str, detail: &str) -> Self {
        let message = if name.is_empty() {
            format!("{} is forbidden: {detail}", gvr.group_resource())
        } else {
            format!("{} {} is forbidden: {detail}", gvr.group_resource(), go_quote(name))
        };
        Self::failure(403, reason::FORBIDDEN, message).with_details(gvr, name)
    }

    /// 405, for a verb that the resource does not support.
    #[must_use]
    pub fn method_not_allowed(gvr: &Gvr, verb: &str) -> Self {
        let message = format!("{verb} is not supported on resources of kind {:?}", gvr.group_resource());
        Self::failure(405, reason::METHOD_NOT_ALLOWED, message).with_details(gvr, "")
    }

    /// 405 for a method without a route. Upstream's router sends this, so it names no resource.
    #[must_use]
    pub fn no_such_method() -> Self {
        let message = "the server does not allow this method on the requested resource";
        let mut status = Self::failure(405, reason::METHOD_NOT_ALLOWED, message);
        status.details = Some(StatusDetails::default());
        status
    }

    /// 410 for a `resourceVersion` or continue token that has been compacted.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::failure(410, reason::EXPIRED, message)
    }

    /// 406, listing the media types that the server can produce.
    #[must_use]
    pub fn not_acceptable(accepted: &[&str]) -> Self {
        let message = format!("only the following media types are accepted: {}", accepted.join(", "));
        Self::failure(406, reason::NOT_ACCEPTABLE, message)
    }

    /// 406 for a client that accepts none of the encodings, as sent by upstream's router.
    #[must_use]
    pub fn no_such_representation(available: &[&str]) -> Self {
        let message = format!("406: Not Acceptable\n\nAvailable representations: {}", available.join(", "));
        let mut status = Self::failure(406, reason::NOT_ACCEPTABLE, message);
        status.details = Some(StatusDetails::default());
        status
    }

    /// 415, listing the media types that the server can read.
    #[must_use]
    pub fn unsupported_media_type(accepted: &[&str]) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            accepted.join(", ")
        );
        Self::failure(415, reason::UNSUPPORTED_MEDIA_TYPE, message)
    }

    /// 413, for a body that exceeds a limit.
    pub fn too_large(message: impl Into<String>) -> Self {
        Self::failure(413, reason::REQUEST_ENTITY_TOO_LARGE, message)
    }

    /// 429, with the time that the client should wait.
    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: i32) -> Self {
        let mut status = Self::failure(429, reason::TOO_MANY_REQUESTS, message);
        status.details = Some(StatusDetails { retry_after_seconds, ..StatusDetails::default() });
        status
    }

    /// 500, whose message gets upstream's prefix and is repeated as the only cause.
    pub fn internal(message: impl fmt::Display) -> Self {
        let mut status = Self::failure(500, reason::INTERNAL_ERROR, format!("Internal error occurred: {message}"));
        let cause = Cause { message: message.to_string(), ..Cause::default() };
        status.details = Some(StatusDetails { causes: vec![cause], ..StatusDetails::default() });
        status
    }

    /// 503, for a server or backend that cannot serve now.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::failure(503, reason::SERVICE_UNAVAILABLE, message)
    }

    /// 504, for a request that timed out.
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::failure(504, reason::TIMEOUT, message)
    }

    /// The response to a deletion that removed the object immediately.
    #[must_use]
    pub fn deleted(gvr: &Gvr, name: &str, uid: &str) -> Self {
        let mut status = Self { status: "Success".to_owned(), code: 200, ..Self::default() };
        status.details = Some(StatusDetails {
            name: name.to_owned(),
            group: gvr.group.clone(),
            kind: gvr.resource.clone(),
            uid: uid.to_owned(),
            ..StatusDetails::default()
        });
        status
    }

    /// Returns whether the status has this one of the [`reason`] constants.
    #[must_use]
    pub fn is(&self, reason: &str) -> bool {
        self.reason == reason
    }

    /// Serializes the status as JSON.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        coracle_json::to_vec(self).expect("a Status has string keys only")
    }
}

fn unique(texts: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = HashSet::new();
    texts.filter(|text| seen.insert(text.clone())).collect()
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Status {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FieldPath;

    #[test]
    fn invalid_lists_kind_name_and_fields() {
        let gvk = Gvk::new("apps", "v1", "Deployment");
        let path = FieldPath::new("spec");
        let one = [FieldError::required(&path, "x")];
        assert_eq!(
            Status::invalid(&gvk, "web", &one).message,
            r#"Deployment.apps "web" is invalid: spec: Required value: x"#
        );
        let two = [FieldError::required(&path, "x"), FieldError::forbidden(&path, "y")];
        assert_eq!(
            Status::invalid(&gvk, "web", &two).message,
            r#"Deployment.apps "web" is invalid: [spec: Required value: x, spec: Forbidden: y]"#
        );
        let many = vec![one[0].clone(); 2 * CAUSES_MAX];
        assert_eq!(Status::invalid(&gvk, "web", &many).details.map(|details| details.causes.len()), Some(CAUSES_MAX));
    }

    #[test]
    fn quotes_names_like_go() {
        let gvr = Gvr::new("", "v1", "pods");
        let name = "\0\u{1b}\u{7f}";
        let invalid =
            Status::invalid(&Gvk::new("", "v1", "Pod"), name, &[FieldError::required(&FieldPath::new("a"), "")]);
        let all =
            [Status::not_found(&gvr, name), Status::already_exists(&gvr, name), Status::stale(&gvr, name), invalid];
        for status in all.into_iter().chain([Status::forbidden(&gvr, name, "no")]) {
            assert!(status.message.contains(r#" "\x00\x1b\x7f""#), "{}", status.message);
        }
    }

    #[test]
    fn wire_form() {
        let gvr = Gvr::new("", "v1", "pods");
        expect_test::expect![[r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"pods \"a\" not found","reason":"NotFound","details":{"name":"a","kind":"pods"},"code":404}"#]]
        .assert_eq(&String::from_utf8(Status::not_found(&gvr, "a").to_vec()).expect("utf-8"));
    }
}
