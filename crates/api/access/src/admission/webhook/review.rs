//! AdmissionReview requests and responses.
//! Source: `admission.k8s.io`, `webhook/request/admissionreview.go`, `webhook/errors/statuserror.go`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvk, Gvr, Status, Value};
use coracle_json::json;

use super::super::Request;

/// Why a webhook's response is invalid, in upstream's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ResponseError(String);

/// The parameters of an AdmissionReview that the admission request does not carry.
#[derive(Debug, Clone, Copy)]
pub struct ReviewParams<'a> {
    /// The UID of this review.
    pub uid: &'a str,
    /// `v1` or `v1beta1`.
    pub version: &'a str,
    /// The resource that the rule matched.
    pub gvr: &'a Gvr,
    /// The kind in which the webhook gets the objects.
    pub gvk: &'a Gvk,
    /// The kind in the client's request.
    pub request_kind: &'a Gvk,
    /// The new object; null for a deletion.
    pub object: &'a Value,
    /// The stored object; null for a creation.
    pub old: &'a Value,
    /// The request's `CreateOptions`, `UpdateOptions` or `DeleteOptions`.
    pub options: &'a Value,
    /// Whether the request will not be persisted.
    pub dry_run: bool,
}

/// Builds the AdmissionReview to send to a webhook.
#[must_use]
pub fn review(request: &Request<'_>, params: &ReviewParams<'_>) -> Value {
    let kind = |gvk: &Gvk| json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind});
    let resource = |gvr: &Gvr| json!({"group": gvr.group, "version": gvr.version, "resource": gvr.resource});
    let mut fields = json!({
        "uid": params.uid,
        "kind": kind(params.gvk),
        "resource": resource(params.gvr),
        "requestKind": kind(params.request_kind),
        "requestResource": resource(request.gvr),
        "operation": request.operation.as_str(),
        "userInfo": request.user,
        "object": params.object,
        "oldObject": params.old,
        "dryRun": params.dry_run,
        "options": params.options,
    });
    // For a Namespace, the request's namespace is its own name. Source: `ContextBasedNaming`, `createHandler`.
    let namespace = if request.is_or_subresource_of("", "namespaces") { request.name } else { request.namespace };
    let optional = [
        ("subResource", request.subresource),
        ("requestSubResource", request.subresource),
        ("name", request.name),
        ("namespace", namespace),
    ];
    for (field, text) in optional {
        if !text.is_empty() {
            fields[field] = text.into();
        }
    }
    json!({"kind": "AdmissionReview", "apiVersion": format!("admission.k8s.io/{}", params.version), "request": fields})
}

/// A webhook's response.
#[derive(Debug, Clone, PartialEq)]
pub struct ReviewResponse {
    /// False denies the request, for the reason in `status`.
    pub allowed: bool,
    /// Passed on to the client, whether or not the request is allowed.
    pub warnings: Vec<String>,
    /// A base64-encoded JSON patch. Only mutating webhooks return one.
    pub patch: Option<String>,
    /// The webhook's `Status`, which explains a denial.
    pub status: Value,
    /// Audit annotations, with keys as the webhook sent them.
    pub annotations: Vec<(String, String)>,
}

/// Parses and validates the response to the review with this `uid` and `version`.
pub fn parse_response(
    review: &Value,
    uid: &str,
    version: &str,
    mutating: bool,
) -> Result<ReviewResponse, ResponseError> {
    let response = review.get("response").filter(|response| response.is_object());
    let response = response.ok_or_else(|| ResponseError("webhook response was absent".to_owned()))?;
    check_types(response).map_err(ResponseError)?;
    let patch = response.str_at(&["patch"]);
    let patch_type = response.get("patchType").and_then(Value::as_str);
    if version == "v1" {
        let response_uid = response.str_at(&["uid"]);
        if response_uid != uid {
            return Err(ResponseError(format!("expected response.uid={uid:?}, got {response_uid:?}")));
        }
        if (review.api_version(), review.kind()) != ("admission.k8s.io/v1", "AdmissionReview") {
            return Err(ResponseError(format!(
                "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got {}, Kind={}",
                review.api_version(),
                review.kind()
            )));
        }
        match (mutating, patch.is_empty(), patch_type) {
            (true, false, None) => {
                return Err(ResponseError("webhook returned response.patch but not response.patchType".to_owned()));
            }
            (true, true, Some(_)) => {
                return Err(ResponseError("webhook returned response.patchType but not response.patch".to_owned()));
            }
            (true, false, Some("")) => {
                return Err(ResponseError("webhook returned invalid response.patchType of \"\"".to_owned()));
            }
            (true, false, Some(kind)) if kind != "JSONPatch" => {
                return Err(ResponseError(format!("unsupported patch type {kind:?}")));
            }
            (false, false, _) => {
                return Err(ResponseError("validating webhook may not return response.patch".to_owned()));
            }
            (false, _, Some(_)) => {
                return Err(ResponseError("validating webhook may not return response.patchType".to_owned()));
            }
            _ => {}
        }
    }
    let warnings = super::list(response, &["warnings"]).filter_map(Value::as_str).map(str::to_owned).collect();
    let annotations = response.get("auditAnnotations").and_then(Value::as_object).into_iter().flatten();
    let annotations = annotations.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect();
    Ok(ReviewResponse {
        annotations,
        allowed: response.get("allowed") == Some(&Value::Bool(true)),
        warnings,
        patch: (mutating && !patch.is_empty()).then(|| patch.to_owned()),
        status: response.get("status").cloned().unwrap_or(Value::Null),
    })
}

/// A response that Go could not decode is a webhook failure, regardless of its contents.
fn check_types(response: &Value) -> Result<(), String> {
    fn is_string(value: &Value) -> bool {
        value.is_string() || value.is_null()
    }
    let fields: [(&str, &str, fn(&Value) -> bool); 5] = [
        ("allowed", "boolean", Value::is_boolean),
        ("patch", "text in base64", Value::is_string),
        ("status", "Status", |status| status.is_object() && (status["code"].is_null() || status["code"].is_i64())),
        ("warnings", "list of texts", |all| all.as_array().is_some_and(|all| all.iter().all(is_string))),
        ("auditAnnotations", "map of texts", |all| all.as_object().is_some_and(|all| all.values().all(is_string))),
    ];
    match fields.iter().find(|(field, _, has_type)| !response[field].is_null() && !has_type(&response[field])) {
        Some((field, what, _)) => Err(format!("response.{field} is no {what}")),
        None => Ok(()),
    }
}

/// Returns the Status for a denied request, based on the webhook's own status.
#[must_use]
pub fn denied(hook: &str, status: &Value) -> Status {
    const BAD_REQUEST: u16 = 400;
    let mut denial: Status = coracle_json::from_value(without_nulls(status)).unwrap_or_default();
    denial.code = denial.code.max(BAD_REQUEST);
    "Failure".clone_into(&mut denial.status);
    let prefix = format!("admission webhook {hook:?} denied the request");
    denial.message = match (denial.message.as_str(), denial.reason.as_str()) {
        ("", "") => format!("{prefix} without explanation"),
        ("", reason) => format!("{prefix}: {reason}"),
        (message, _) => format!("{prefix}: {message}"),
    };
    denial
}

/// Drops null fields, which webhooks written in some languages emit for unset values.
fn without_nulls(value: &Value) -> Value {
    let Value::Object(fields) = value else { return value.clone() };
    let non_null = fields.iter().filter(|(_, value)| !value.is_null());
    Value::Object(non_null.map(|(field, value)| (field.clone(), without_nulls(value))).collect())
}

/// Returns the Status for a dry-run request that matches a webhook with side effects.
#[must_use]
pub fn dry_run_unsupported(hook: &str) -> Status {
    Status::bad_request(format!("admission webhook {hook:?} does not support dry run"))
}
