//! A server that is asked by SubjectAccessReview. Source: `k8s.io/apiserver/plugin/pkg/authorizer/webhook`.

use std::time::Duration;

use coracle_api_access::{Attributes, Requirement};
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::{Map, json};
use sha2::{Digest, Sha256};

use super::Verdict;
use crate::access::{OnFailure, WebhookMode};
use crate::cache::Cache;
use crate::remote::Remote;

/// Answers that are remembered, and how large a question may be for that. Source: `maxControllerCacheSize` and others.
const CACHED_MAX: usize = 8192;
const CACHED_QUESTION_BYTES_MAX: usize = 10_000;

pub(super) struct Webhook {
    mode: WebhookMode,
    remote: Remote,
    /// By the digest of the question, which may be long.
    answers: Cache<[u8; 32], Verdict>,
}

impl Webhook {
    pub(super) fn new(mode: &WebhookMode) -> Result<Self, String> {
        let remote = Remote::new(&mode.server, "kube-apiserver")?;
        Ok(Self { mode: mode.clone(), remote, answers: Cache::new(CACHED_MAX) })
    }

    pub(super) async fn decide(&self, attributes: &Attributes<'_>) -> Verdict {
        let spec = spec(attributes, false);
        if let Some(verdict) = self.known(attributes, &spec) {
            return verdict;
        }
        let answer = self.remote.ask_with_retries(&self.review(&spec), self.mode.times.timeout).await;
        self.learn(&spec, answer)
    }

    /// As [`Webhook::decide`], without waiting on this thread's tasks.
    pub(super) fn decide_now(&self, attributes: &Attributes<'_>) -> Verdict {
        let spec = spec(attributes, false);
        if let Some(verdict) = self.known(attributes, &spec) {
            return verdict;
        }
        let answer = self.remote.ask_from_a_thread(&self.review(&spec), self.mode.times.timeout);
        self.learn(&spec, answer)
    }

    /// What needs no question.
    fn known(&self, attributes: &Attributes<'_>, spec: &Value) -> Option<Verdict> {
        match self.matches(attributes) {
            Ok(true) => self.answers.get(&digest(spec)),
            Ok(false) => Some(Verdict::NoOpinion { reason: String::new(), error: None }),
            Err(error) => Some(self.failed(error)),
        }
    }

    /// One condition that does not hold is enough, whatever becomes of the others.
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

    fn failed(&self, error: String) -> Verdict {
        tracing::warn!(authorizer = %self.mode.name, %error, "ask a webhook whether a request is allowed");
        match self.mode.on_failure {
            OnFailure::NoOpinion => Verdict::NoOpinion { reason: String::new(), error: Some(error) },
            OnFailure::Deny => Verdict::Deny { reason: String::new(), error: Some(error) },
        }
    }

    fn review(&self, spec: &Value) -> Value {
        let mut spec = spec.clone();
        // The beta called groups by the singular.
        if self.mode.version == "v1beta1"
            && let Some(groups) = spec.as_object_mut().and_then(|spec| spec.shift_remove("groups"))
        {
            spec["group"] = groups;
        }
        json!({"kind": "SubjectAccessReview", "apiVersion": format!("authorization.k8s.io/{}", self.mode.version),
            "metadata": {}, "spec": spec, "status": {"allowed": false}})
    }

    fn learn(&self, spec: &Value, answer: Result<Value, String>) -> Verdict {
        let status = match answer.and_then(|answer| status_of(&answer)) {
            Ok(status) => status,
            Err(error) => return self.failed(error),
        };
        let reason = status.str_at(&["reason"]).to_owned();
        let flag = |field: &str| status.get(field).and_then(Value::as_bool).unwrap_or(false);
        let error = Some(status.str_at(&["evaluationError"]).to_owned()).filter(|error| !error.is_empty());
        if let Some(error) = &error {
            tracing::debug!(authorizer = %self.mode.name, %error, "a webhook answered in part");
        }
        let (verdict, cached, ttl) = match (flag("allowed"), flag("denied")) {
            (true, false) => (Verdict::Allow(reason), self.mode.cache_authorized, self.mode.times.authorized_ttl),
            (false, true) => {
                let denied = Verdict::Deny { reason, error: None };
                (denied, self.mode.cache_unauthorized, self.mode.times.unauthorized_ttl)
            }
            (false, false) => {
                let quiet = Verdict::NoOpinion { reason, error: None };
                (quiet, self.mode.cache_unauthorized, self.mode.times.unauthorized_ttl)
            }
            (true, true) => {
                let error = "webhook subject access review returned both allow and deny response".to_owned();
                let denied = Verdict::Deny { reason, error: Some(error) };
                (denied, self.mode.cache_authorized, self.mode.times.authorized_ttl)
            }
        };
        // Only what the client chooses counts: somebody may be in many groups.
        let asked = spec.get("resourceAttributes").or_else(|| spec.get("nonResourceAttributes"));
        let asked_bytes = asked.map_or(0, |asked| asked.to_string().len());
        if cached && ttl > Duration::ZERO && asked_bytes < CACHED_QUESTION_BYTES_MAX {
            self.answers.put(digest(spec), verdict.clone(), ttl);
        }
        verdict
    }
}

fn digest(spec: &Value) -> [u8; 32] {
    Sha256::digest(spec.to_string()).into()
}

/// `SubjectAccessReviewSpec`: on the wire without what is empty, for expressions with all of it.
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

/// The status of a review. What cannot be read is a failure and not "no opinion": it may have been meant as a denial.
fn status_of(answer: &Value) -> Result<Value, String> {
    let status = &answer["status"];
    let is_flag = |field: &str| matches!(status[field], Value::Null | Value::Bool(_));
    let is_text = |field: &str| matches!(status[field], Value::Null | Value::String(_));
    let is_review = answer.is_object()
        && matches!(answer.kind(), "" | "SubjectAccessReview")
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
    fn expressions_see_what_is_empty() {
        let user = UserInfo { username: "ann".to_owned(), ..UserInfo::default() };
        let asked = Attributes::resource(&user, "list", "", "nodes");
        let shown = |all| spec(&asked, all).to_string();
        assert_eq!(shown(false), r#"{"resourceAttributes":{"verb":"list","resource":"nodes"},"user":"ann"}"#);
        assert_eq!(
            shown(true),
            r#"{"resourceAttributes":{"namespace":"","verb":"list","group":"","version":"","resource":"nodes","subresource":"","name":""},"user":"ann","groups":[],"extra":{},"uid":""}"#
        );
    }

    #[test]
    fn an_answer_that_is_wrong_in_part_allows_nothing() {
        assert!(status_of(&json!({"status": {"allowed": true, "reason": null}})).is_ok());
        assert!(status_of(&json!({"status": {"allowed": true, "reason": 5}})).is_err());
        assert!(status_of(&json!({"status": {"allowed": true, "evaluationError": {}}})).is_err());
    }
}
