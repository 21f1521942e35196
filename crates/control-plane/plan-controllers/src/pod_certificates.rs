//! Deletes old PodCertificateRequests. Source: `pkg/controller/certificates/cleaner/pcrcleaner.go`.

use std::time::Duration;

use coracle_api_types::Object;
use coracle_plan_core::time::left;
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;

/// By this age a kubelet has its certificate, or has given up on the request.
const AGE_MAX: Duration = Duration::from_secs(15 * 60);

/// Deletes the request once it is old enough, whatever its status.
#[must_use]
pub fn plan(request: &PodCertificateRequest, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(created) = request.metadata.creation_timestamp.as_ref().filter(|_| !request.is_deleting()) else {
        return plan;
    };

    match left(created.0, AGE_MAX, now) {
        Some(wait) => plan.requeue(wait),
        None => plan.push(Action::delete(request)),
    }
    plan
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn deletes_after_fifteen_minutes() {
        let metadata = json!({"namespace": "d", "name": "r", "creationTimestamp": "2026-01-01T00:00:00Z"});
        let request = PodCertificateRequest::from_value(&json!({"metadata": metadata})).expect("a request");
        let at = |time: &str| plan(&request, time.parse().expect("a time")).to_string();

        assert_eq!(at("2026-01-01T00:14:00Z"), "again after 60s\n");
        assert_eq!(at("2026-01-01T00:15:00Z"), "delete podcertificaterequests.certificates.k8s.io d/r\n");
    }
}
