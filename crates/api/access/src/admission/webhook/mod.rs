//! Admission webhooks: matching, building the AdmissionReview and interpreting the response. The API server makes the
//! call.
//! Source: `k8s.io/apiserver/pkg/admission/plugin/webhook`.

mod matching;
mod review;
#[cfg(test)]
mod tests;

pub use matching::{Matched, matches};
pub use review::{ResponseError, ReviewParams, ReviewResponse, denied, dry_run_unsupported, parse_response, review};

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::list;

/// Source: `SetDefaults_ValidatingWebhook`.
const TIMEOUT_SECONDS: u64 = 10;
const TIMEOUT_SECONDS_MAX: u64 = 30;

/// One webhook of a configuration.
#[derive(Debug, Clone, Copy)]
pub struct AdmissionWebhook<'a>(&'a Value);

/// Returns the webhooks of a configuration, in order.
pub fn hooks(configuration: &Value) -> impl Iterator<Item = AdmissionWebhook<'_>> {
    list(configuration, &["webhooks"]).map(AdmissionWebhook)
}

impl<'a> AdmissionWebhook<'a> {
    /// Returns the name by which errors and audit annotations refer to the webhook.
    #[must_use]
    pub fn name(&self) -> &'a str {
        self.0.str_at(&["name"])
    }

    /// Returns `clientConfig`, which has the URL or Service and the CA bundle; null if it is missing.
    #[must_use]
    pub fn client_config(&self) -> &'a Value {
        self.0.get("clientConfig").unwrap_or(&Value::Null)
    }

    /// Returns the CEL conditions that must hold for the webhook to be called, if any.
    #[must_use]
    pub fn match_conditions(&self) -> Option<&'a Value> {
        self.0.get("matchConditions").filter(|conditions| conditions.as_array().is_some_and(|all| !all.is_empty()))
    }

    /// Returns true if the failure policy is `Ignore`.
    #[must_use]
    pub fn ignores_failures(&self) -> bool {
        self.0.str_at(&["failurePolicy"]) == "Ignore"
    }

    /// Returns the call timeout, defaulted and clamped to 1 to 30 seconds.
    #[must_use]
    pub fn timeout_seconds(&self) -> u64 {
        let requested = self.0.get("timeoutSeconds").and_then(Value::as_u64).unwrap_or(TIMEOUT_SECONDS);
        requested.clamp(1, TIMEOUT_SECONDS_MAX)
    }

    /// Returns true if the webhook may be called for dry-run requests.
    #[must_use]
    pub fn is_free_of_side_effects(&self) -> bool {
        matches!(self.0.str_at(&["sideEffects"]), "None" | "NoneOnDryRun")
    }

    /// Returns true if the webhook is called again when later plugins change the object.
    #[must_use]
    pub fn is_reinvoked(&self) -> bool {
        self.0.str_at(&["reinvocationPolicy"]) == "IfNeeded"
    }

    /// Returns the AdmissionReview version to send: the first supported one. Source: `admissionReviewVersions`.
    #[must_use]
    pub fn review_version(&self) -> Option<&'a str> {
        let mut versions = list(self.0, &["admissionReviewVersions"]).filter_map(Value::as_str);
        versions.find(|version| matches!(*version, "v1" | "v1beta1"))
    }
}
