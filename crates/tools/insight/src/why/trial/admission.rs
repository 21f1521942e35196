//! Tells a denial of a dry run from an error.
//!
//! A webhook chooses the code of its denial, and a policy has the same code for both. So only the message, whose wording
//! is upstream's, tells them apart.

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Error;
use coracle_problems::{Code, Problem, Severity};

/// Source: `k8s.io/apiserver/pkg/admission/plugin/policy`, and `pkg/admission/plugin/cel`.
const POLICY_ERRORS: [&str; 4] =
    ["' resulted in error: ", "failed to configure ", "compilation failed", "running out of cost budget"];
/// The second and third are errors of the image policy webhook.
const WEBHOOK_ERRORS: [&str; 3] =
    ["failed calling webhook", "is forbidden: Post \"", "is forbidden: the webhook answered"];
/// A plain pod names neither of these, so admission has added one that does not exist.
const MISSING_CLASSES: [&str; 2] = ["no PriorityClass with name", "pod rejected: RuntimeClass"];

/// Why a dry run has returned no object.
#[derive(Debug)]
pub(super) enum Refusal {
    /// Admission works, and does not want this object.
    Denial,
    /// Admission has failed, or the request did not reach it.
    Failure(Box<Problem>),
}

impl Refusal {
    /// `kind` is `pod` or `PVC`.
    pub(super) fn of(kind: &str, error: &Error) -> Self {
        let Some(status) = error.status() else { return Self::unchecked(kind, &error.with_causes()) };
        let message = status.message.as_str();
        let has = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
        let failure = |code: Code| code.because(format!("a new {kind} is rejected: {message}")).about(kind);

        let is_validating = message.contains("ValidatingAdmissionPolicy '");
        // A mutating policy cannot deny, except by an error.
        let is_mutating = message.starts_with("policy '");
        Self::Failure(Box::new(match status.code {
            _ if message.starts_with("admission webhook \"") && message.contains("\" denied the request") => {
                return Self::Denial;
            }
            _ if has(&WEBHOOK_ERRORS) => failure(Code::WebhookDown),
            _ if is_mutating || has(&POLICY_ERRORS) => with_binding(failure(Code::PolicyBroken), message, is_mutating),
            _ if is_validating => return Self::Denial,
            403 if message.contains("cannot create resource") => {
                return Self::unchecked(kind, "no right to create one");
            }
            403 if !has(&MISSING_CLASSES) => return Self::Denial,
            401 | 429 | 503 => return Self::unchecked(kind, message),
            _ => failure(Code::AdmissionFailing),
        }))
    }

    pub(super) fn unchecked(kind: &str, reason: &str) -> Self {
        let cause = format!("the admission of a new {kind} was not checked: {reason}");
        Self::Failure(Box::new(Code::NotChecked.because(cause)))
    }

    pub(super) fn is_error(&self) -> bool {
        matches!(self, Self::Failure(problem) if problem.severity == Severity::Error)
    }
}

/// Returns the name of the ValidatingAdmissionPolicy, if the message says that one has read a key that the object lacks.
pub(super) fn policy_that_misses_a_key(message: &str) -> Option<&str> {
    let (name, rest) = message.split_once("ValidatingAdmissionPolicy '")?.1.split_once('\'')?;
    let is_name = coracle_api_meta::names::is_dns1123_subdomain(name).is_empty();
    (is_name && rest.contains("no such key: ")).then_some(name)
}

/// Returns whether the API server has checked this version of a policy, and knows all fields that it reads.
pub(super) fn is_well_typed(policy: &Value) -> bool {
    let is_checked = policy.at(&["status", "observedGeneration"]) == Some(&policy["metadata"]["generation"]);
    is_checked && policy["status"]["typeChecking"]["expressionWarnings"].items().is_empty()
}

/// Names the binding in the remedy, if the message has it.
fn with_binding(problem: Problem, message: &str, is_mutating: bool) -> Problem {
    let binding = message.split_once("' with binding '").and_then(|(_, rest)| rest.split_once('\''));
    let Some((binding, _)) = binding.filter(|(name, _)| coracle_api_meta::names::is_dns1123_subdomain(name).is_empty())
    else {
        return problem;
    };

    let kind = if is_mutating { "mutating" } else { "validating" };
    let command = format!("kubectl delete {kind}admissionpolicybinding/{binding}");
    problem.with_remedy(format!("correct the policy or its parameters, or run `{command}`"))
}

#[cfg(test)]
mod tests {
    use coracle_api_meta::Status;

    use super::*;

    #[test]
    fn an_error_is_a_problem_and_a_denial_is_not() {
        let policy = |rest: &str| {
            format!("pods \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: {rest}")
        };
        let forbidden = |rest: &str| format!("pods \"a\" is forbidden: {rest}");
        for (code, message, expected) in [
            (422, policy("failed expression: false"), "denial"),
            (401, policy("not for you"), "denial"),
            (500, "admission webhook \"a\" denied the request: failed calling webhook".to_owned(), "denial"),
            (403, forbidden("exceeded quota: pods"), "denial"),
            (422, policy("expression 'object.a' resulted in error: no such key: a"), "PolicyBroken"),
            (422, policy("failed to configure binding: no params found"), "PolicyBroken"),
            (403, "policy 'p' with binding 'b' denied request: JSON Patch: no path".to_owned(), "PolicyBroken"),
            (500, "Internal error occurred: failed calling webhook \"a\": EOF".to_owned(), "WebhookDown"),
            (403, forbidden("Post \"https://a\": context deadline exceeded"), "WebhookDown"),
            (403, forbidden("no PriorityClass with name gone was found"), "AdmissionFailing"),
            (422, "Pod \"a\" is invalid: spec.containers[1].name: Required value".to_owned(), "AdmissionFailing"),
            (403, "pods is forbidden: User \"a\" cannot create resource \"pods\"".to_owned(), "NotChecked"),
            (429, "too many requests".to_owned(), "NotChecked"),
        ] {
            let error = Error::Api(Box::new(Status { code, message: message.clone(), ..Status::internal("") }));
            let found = match Refusal::of("pod", &error) {
                Refusal::Denial => "denial".to_owned(),
                Refusal::Failure(problem) => problem.code,
            };
            assert_eq!(found, expected, "{message}");
        }
    }
}
