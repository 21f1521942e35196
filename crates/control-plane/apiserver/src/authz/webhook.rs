//! Authorizes requests through a SubjectAccessReview webhook.
//! Source: `k8s.io/apiserver/plugin/pkg/authorizer/webhook`.

use std::time::Duration;

use coracle_api_access::{Attributes, Requirement};
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::{Map, json};

use super::Verdict;
use crate::cache::Cache;
use crate::config::access::{OnFailure, WebhookMode};
use crate::identity::sha256;
use crate::outgoing::webhook_client::WebhookClient;

/// Limits on the number of cached decisions and on the size of a cacheable request.
/// Source: `maxControllerCacheSize` and others.
const CACHED_MAX: usize = 8192;
const CACHED_ATTRIBUTES_BYTES_MAX: usize = 10_000;

pub(super) struct Webhook {
    mode: WebhookMode,
    client: WebhookClient,
    /// Keyed by a digest of the review's spec, which can be large.
    cache: Cache<[u8; 32], Verdict>,
}

impl Webhook {
    pub(super) fn new(mode: &WebhookMode) -> Result<Self, String> {
        let callee = format!("the authorization webhook {}", mode.name);
        let client = WebhookClient::new(&mode.server, "kube-apiserver", &callee)?;
        Ok(Self { mode: mode.clone(), client, cache: Cache::new(CACHED_MAX) })
    }

    pub(super) async fn decide(&self, attributes: &Attributes<'_>) -> Verdict {
        let spec = spec(attributes, false);
        if let Some(verdict) = self.local_verdict(attributes, &spec) {
            return verdict;
        }
        let response = self.client.post_with_retries(&self.review(&spec), self.mode.times.timeout).await;
        self.handle_response(&spec, response)
    }

    /// Like [`Webhook::decide`], for synchronous callers.
    pub(super) fn decide_blocking(&self, attributes: &Attributes<'_>) -> Verdict {
        let spec = spec(attributes, false);
        if let Some(verdict) = self.local_verdict(attributes, &spec) {
            return verdict;
        }
        let response = self.client.post_blocking(&self.review(&spec), self.mode.times.timeout);
        self.handle_response(&spec, response)
    }

    /// Returns a verdict from the match conditions or the cache, if no call is needed.
    fn local_verdict(&self, attributes: &Attributes<'_>, spec: &Value) -> Option<Verdict> {
        match self.matches(attributes) {
            Ok(true) => self.cache.get(&digest(spec)),
            Ok(false) => Some(Verdict::NoOpinion { reason: String::new(), error: None }),
            Err(error) => Some(self.on_failure(error)),
        }
    }

    /// Evaluates the match conditions. One false condition outweighs errors in the others.
    fn matches(&self, attributes: &Attributes<'_>) -> Result<bool, String> {
        if self.mode.conditions.0.is_empty() {
            return Ok(true);
        }
        let spec = spec(attributes, true);
        let mut failure = None;
        for condition in &self.mode.conditions.0 {
            match condition.holds(&spec) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(true), Err)
    }

    fn on_failure(&self, error: String) -> Verdict {
        tracing::warn!(authorizer = %self.mode.name, %error, "authorization webhook failed");
        match self.mode.on_failure {
            OnFailure::NoOpinion => Verdict::NoOpinion { reason: String::new(), error: Some(error) },
            OnFailure::Deny => Verdict::Deny { reason: String::new(), error: Some(error) },
        }
    }

    fn review(&self, spec: &Value) -> Value {
        let mut spec = spec.clone();
        // v1beta1 names the field `group`.
        if self.mode.version == "v1beta1"
            && let Some(groups) = spec.as_object_mut().and_then(|spec| spec.shift_remove("groups"))
        {
            spec["group"] = groups;
        }
        json!({"kind": "SubjectAccessReview", "apiVersion": format!("authorization.k8s.io/{}", self.mode.version),
            "metadata": {}, "spec": spec, "status": {"allowed": false}})
    }

    fn handle_response(&self, spec: &Value, response: Result<Value, String>) -> Verdict {
        let status = match response.and_then(|response| status_of(&response)) {
            Ok(status) => status,
            Err(error) => return self.on_failure(error),
        };
        let reason = status.str_at(&["reason"]).to_owned();
        let flag = |field: &str| status.get(field).and_then(Value::as_bool).unwrap_or(false);
        let error = Some(status.str_at(&["evaluationError"]).to_owned()).filter(|error| !error.is_empty());
        if let Some(error) = &error {
            tracing::debug!(authorizer = %self.mode.name, %error, "authorization webhook reported an evaluation error");
        }
        let (verdict, cached, ttl) = match (flag("allowed"), flag("denied")) {
            (true, false) => (Verdict::Allow(reason), self.mode.cache_authorized, self.mode.times.authorized_ttl),
            (false, true) => {
                let denied = Verdict::Deny { reason, error: None };
                (denied, self.mode.cache_unauthorized, self.mode.times.unauthorized_ttl)
            }
            (false, false) => {
                let no_opinion = Verdict::NoOpinion { reason, error: None };
                (no_opinion, self.mode.cache_unauthorized, self.mode.times.unauthorized_ttl)
            }
            (true, true) => {
                let error = "webhook subject access review returned both allow and deny response".to_owned();
                let denied = Verdict::Deny { reason, error: Some(error) };
                (denied, self.mode.cache_authorized, self.mode.times.authorized_ttl)
            }
        };
        // Only client-controlled attributes count toward the size limit: a user may have many groups.
        let attributes = spec.get("resourceAttributes").or_else(|| spec.get("nonResourceAttributes"));
        let attributes_bytes = attributes.map_or(0, |attributes| attributes.to_string().len());
        if cached && ttl > Duration::ZERO && attributes_bytes < CACHED_ATTRIBUTES_BYTES_MAX {
            self.cache.put(digest(spec), verdict.clone(), ttl);
        }
        verdict
    }
}

fn digest(spec: &Value) -> [u8; 32] {
    sha256(spec.to_string())
}

/// Builds a `SubjectAccessReviewSpec`. Empty fields are omitted on the wire, and included with `all` for CEL.
/// Source: `convertObjectToUnstructured` of `authorization/cel`.
fn spec(attributes: &Attributes<'_>, all: bool) -> Value {
    let text = |fields: &[(&str, &str)]| -> Map<String, Value> {
        let given = fields.iter().filter(|(_, value)| all || !value.is_empty());
        given.map(|(field, value)| ((*field).to_owned(), Value::from(*value))).collect()
    };
    let mut spec = Map::new();
    match attributes.path {
        Some(path) => {
            let fields = text(&[("path", path), ("verb", attributes.verb)]);
            spec.insert("nonResourceAttributes".to_owned(), fields.into());
        }
        None => {
            let mut fields = text(&[
                ("namespace", attributes.namespace),
                ("verb", attributes.verb),
                ("group", attributes.group),
                ("version", attributes.version),
                ("resource", attributes.resource),
                ("subresource", attributes.subresource),
                ("name", attributes.name),
            ]);
            if let Some(selectors) = attributes.selectors {
                for (field, terms) in [("fieldSelector", &selectors.field), ("labelSelector", &selectors.label)] {
                    if !terms.is_empty() {
                        fields.insert(field.to_owned(), json!({"requirements": requirements(terms)}));
                    }
                }
            }
            spec.insert("resourceAttributes".to_owned(), fields.into());
        }
    }
    let user = attributes.user;
    spec.extend(text(&[("user", &user.username)]));
    if all || !user.groups.is_empty() {
        spec.insert("groups".to_owned(), json!(user.groups));
    }
    if all || !user.extra.is_empty() {
        spec.insert("extra".to_owned(), json!(user.extra));
    }
    spec.extend(text(&[("uid", &user.uid)]));
    spec.into()
}

fn requirements(terms: &[Requirement]) -> Vec<Value> {
    let term = |term: &Requirement| {
        let mut value = json!({"key": term.key, "operator": term.operator});
        if !term.values.is_empty() {
            value["values"] = json!(term.values);
        }
        value
    };
    terms.iter().map(term).collect()
}

/// Returns the status of a review. A malformed one is a failure rather than no opinion, because it may be a denial.
fn status_of(response: &Value) -> Result<Value, String> {
    let status = &response["status"];
    let is_flag = |field: &str| matches!(status[field], Value::Null | Value::Bool(_));
    let is_text = |field: &str| matches!(status[field], Value::Null | Value::String(_));
    let is_review = response.is_object()
        && matches!(response.kind(), "" | "SubjectAccessReview")
        && (status.is_object() || status.is_null());
    if is_review && is_flag("allowed") && is_flag("denied") && is_text("reason") && is_text("evaluationError") {
        return Ok(status.clone());
    }
    Err("the answer of the webhook is no SubjectAccessReview".to_owned())
}

#[cfg(test)]
mod tests {
    use coracle_api_meta::UserInfo;

    use super::*;

    #[test]
    fn match_conditions_see_empty_fields() {
        let user = UserInfo { username: "ann".to_owned(), ..UserInfo::default() };
        let attributes = Attributes::resource(&user, "list", "", "nodes");
        let render = |all| spec(&attributes, all).to_string();
        assert_eq!(render(false), r#"{"resourceAttributes":{"verb":"list","resource":"nodes"},"user":"ann"}"#);
        assert_eq!(
            render(true),
            r#"{"resourceAttributes":{"namespace":"","verb":"list","group":"","version":"","resource":"nodes","subresource":"","name":""},"user":"ann","groups":[],"extra":{},"uid":""}"#
        );
    }

    #[test]
    fn rejects_partly_malformed_responses() {
        assert!(status_of(&json!({"status": {"allowed": true, "reason": null}})).is_ok());
        assert!(status_of(&json!({"status": {"allowed": true, "reason": 5}})).is_err());
        assert!(status_of(&json!({"status": {"allowed": true, "evaluationError": {}}})).is_err());
    }
}
