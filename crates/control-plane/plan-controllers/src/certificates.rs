//! Approval, signing and cleanup of CertificateSigningRequests. Source: `pkg/controller/certificates`,
//! `pkg/apis/certificates`.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_plan_core::time::{from_seconds, left, seconds, since};
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};

/// Why a signer refuses an approved request: the message of its `Failed` condition.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidRequest(pub String);

/// The minimum validity. Source: `spec.expirationSeconds`.
const VALID_SECONDS_MIN: i64 = 600;
/// The bounds of the wait before a requester's permission is checked again. Source: `NewCertificateController`.
const REVIEW_DELAY_MIN: Duration = Duration::from_secs(1);
const REVIEW_DELAY_MAX: Duration = Duration::from_secs(1000);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
const LEGACY: &str = "kubernetes.io/legacy-unknown";

/// The subject and SAN types of a parsed CSR.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CsrInfo {
    /// The subject's common name, which is the user name of a client.
    pub common_name: String,
    /// The subject's organizations, which are the groups of a client.
    pub organizations: Vec<String>,
    /// Whether there are DNS names among the subject alternative names.
    pub dns_names: bool,
    /// Whether there are IP addresses among the subject alternative names.
    pub ip_addresses: bool,
    /// Whether there are email addresses among the subject alternative names.
    pub email_addresses: bool,
    /// Whether there are URIs among the subject alternative names.
    pub uris: bool,
}

/// A permission that allows a request to be approved automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Approval {
    /// The `certificatesigningrequests` subresource that the requester must be allowed to create.
    pub subresource: &'static str,
    /// The message of the `Approved` condition.
    pub message: &'static str,
}

const SELF_NODE_CLIENT: Approval = Approval {
    subresource: "selfnodeclient",
    message: "Auto approving self kubelet client certificate after SubjectAccessReview.",
};
const NODE_CLIENT: Approval = Approval {
    subresource: "nodeclient",
    message: "Auto approving kubelet client certificate after SubjectAccessReview.",
};

fn conditions(request: &CertificateSigningRequest) -> &[CertificateSigningRequestCondition] {
    request.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn has(request: &CertificateSigningRequest, kind: &str) -> bool {
    conditions(request).iter().any(|condition| condition.type_ == kind)
}

/// Returns whether `status.certificate` has been filled in.
#[must_use]
pub fn is_signed(request: &CertificateSigningRequest) -> bool {
    request.status.as_ref().and_then(|status| status.certificate.as_ref()).is_some_and(|pem| !pem.0.is_empty())
}

/// Checks that the usages are exactly `expected`, with key encipherment optional.
fn check_usages(request: &CertificateSigningRequest, expected: [&str; 3]) -> Result<(), String> {
    let usages: BTreeSet<&str> = request.spec.usages.iter().flatten().map(String::as_str).collect();
    let all = BTreeSet::from(expected);
    let without: BTreeSet<&str> = expected.into_iter().filter(|name| *name != "key encipherment").collect();
    if usages == all || usages == without {
        return Ok(());
    }
    Err(format!("usages did not match [{}]", all.into_iter().collect::<Vec<_>>().join(" ")))
}

fn forbid(names: [(bool, &str); 4]) -> Result<(), String> {
    match names.into_iter().find(|(present, _)| *present) {
        Some((_, kind)) => Err(format!("{kind} subjectAltNames are not allowed")),
        None => Ok(()),
    }
}

fn check_node(csr: &CsrInfo) -> Result<(), String> {
    if csr.common_name.starts_with("system:node:") {
        return Ok(());
    }
    Err("subject common name does not begin with system:node:".to_owned())
}

fn check_nodes(csr: &CsrInfo) -> Result<(), String> {
    if csr.organizations == ["system:nodes"] {
        return Ok(());
    }
    Err("subject organization is not system:nodes".to_owned())
}

/// Source: `ValidateKubeletClientCSR`.
fn check_kubelet_client(request: &CertificateSigningRequest, csr: &CsrInfo) -> Result<(), String> {
    check_nodes(csr)?;
    forbid([(csr.dns_names, "DNS"), (csr.email_addresses, "Email"), (csr.ip_addresses, "IP"), (csr.uris, "URI")])?;
    check_node(csr)?;
    check_usages(request, ["client auth", "digital signature", "key encipherment"])
}

/// Source: `ValidateKubeletServingCSR`.
fn check_kubelet_serving(request: &CertificateSigningRequest, csr: &CsrInfo) -> Result<(), String> {
    check_nodes(csr)?;
    if !csr.dns_names && !csr.ip_addresses {
        return Err("DNS or IP subjectAltName is required".to_owned());
    }
    forbid([(csr.email_addresses, "Email"), (csr.uris, "URI"), (false, ""), (false, "")])?;
    check_usages(request, ["digital signature", "key encipherment", "server auth"])?;
    check_node(csr)
}

/// Source: `validAPIServerClientUsages`.
fn check_client(request: &CertificateSigningRequest) -> Result<(), String> {
    let usages = request.spec.usages.as_deref().unwrap_or_default();
    let allowed = |name: &&String| matches!(name.as_str(), "digital signature" | "key encipherment" | "client auth");
    if let Some(other) = usages.iter().find(|name| !allowed(name)) {
        return Err(format!("invalid usage for client certificate: {other}"));
    }
    if usages.iter().any(|name| name == "client auth") {
        return Ok(());
    }
    Err("missing required usage for client certificate: client auth".to_owned())
}

/// Returns the permissions, any one of which auto-approves a kubelet's request. Empty if it cannot be auto-approved.
#[must_use]
pub fn approvals(request: &CertificateSigningRequest, csr: &CsrInfo) -> Vec<Approval> {
    let is_pending = !has(request, "Approved") && !has(request, "Denied") && !is_signed(request);
    if !is_pending || request.spec.signer_name != KUBELET_CLIENT || check_kubelet_client(request, csr).is_err() {
        return Vec::new();
    }
    let is_self = request.spec.username.as_deref() == Some(csr.common_name.as_str());
    if is_self { vec![SELF_NODE_CLIENT, NODE_CLIENT] } else { vec![NODE_CLIENT] }
}

/// Returns the validity in seconds to sign with, or why an approved request is invalid. `None` if there is nothing to
/// sign. `seconds_max` is also the default.
#[must_use]
pub fn to_sign(
    request: &CertificateSigningRequest,
    csr: &CsrInfo,
    seconds_max: i64,
) -> Option<Result<i64, InvalidRequest>> {
    let ready = has(request, "Approved") && !has(request, "Denied") && !has(request, "Failed") && !is_signed(request);
    if !ready {
        return None;
    }
    let checked = match request.spec.signer_name.as_str() {
        CLIENT => check_client(request),
        KUBELET_CLIENT => check_kubelet_client(request, csr),
        KUBELET_SERVING => check_kubelet_serving(request, csr),
        LEGACY => Ok(()),
        _ => return None,
    };
    let desired = request.spec.expiration_seconds.map_or(seconds_max, i64::from);
    Some(checked.map(|()| desired.max(VALID_SECONDS_MIN).min(seconds_max)).map_err(InvalidRequest))
}

/// Returns when to check again for a permission that the requester lacks. The delay doubles with the request's age.
#[must_use]
pub fn review_after(request: &CertificateSigningRequest, now: Timestamp) -> Duration {
    let age = request.metadata.creation_timestamp.as_ref().map_or(Duration::MAX, |created| since(created.0, now));
    age.clamp(REVIEW_DELAY_MIN, REVIEW_DELAY_MAX)
}

/// Returns the request to write to the subresource `approval`.
#[must_use]
pub fn approved(request: &CertificateSigningRequest, approval: Approval, now: Timestamp) -> CertificateSigningRequest {
    with_condition(request, ("Approved", "AutoApproved", approval.message), now)
}

/// Returns the request with the status that says why it is not signed.
#[must_use]
pub fn failed(request: &CertificateSigningRequest, why: &InvalidRequest, now: Timestamp) -> CertificateSigningRequest {
    with_condition(request, ("Failed", "SignerValidationFailure", &why.0), now)
}

/// Returns the request with its certificate in the status.
#[must_use]
pub fn signed(request: &CertificateSigningRequest, pem: String) -> CertificateSigningRequest {
    let mut request = request.clone();
    request.status.get_or_insert_default().certificate = Some(ByteString(pem.into_bytes()));
    request
}

/// The request with one more condition.
fn with_condition(
    request: &CertificateSigningRequest,
    (kind, reason, message): (&str, &str, &str),
    now: Timestamp,
) -> CertificateSigningRequest {
    let mut request = request.clone();
    let time = seconds(now);
    request.status.get_or_insert_default().conditions.get_or_insert_default().push(
        CertificateSigningRequestCondition {
            type_: kind.to_owned(),
            status: "True".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_update_time: Some(time.clone()),
            last_transition_time: Some(time),
        },
    );
    request
}

/// Plans the deletion of an old request. `expires` is the expiry of its certificate.
#[must_use]
pub fn plan_cleanup(request: &CertificateSigningRequest, expires: Option<Timestamp>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let created = request.metadata.creation_timestamp.as_ref().map(|created| created.0);
    let deadlines = conditions(request).iter().filter_map(|condition| {
        let max = match condition.type_.as_str() {
            "Denied" | "Failed" => HOUR,
            "Approved" if is_signed(request) => HOUR,
            "Approved" => DAY,
            _ => return None,
        };
        Some(left(condition.last_update_time.as_ref()?.0, max + from_seconds(1), now))
    });
    let pending =
        created.filter(|_| conditions(request).is_empty()).map(|created| left(created, DAY + from_seconds(1), now));
    let expired = expires.filter(|_| has(request, "Approved"));
    let expired = expired.map(|end| (end > now).then(|| since(now, end) + from_seconds(1)));
    // `None` means that a deadline has passed.
    match deadlines.chain(pending).chain(expired).min() {
        Some(None) => plan.push(Action::delete(request)),
        Some(Some(left)) => plan.requeue(left),
        None => {}
    }
    plan
}

#[cfg(test)]
mod tests {
    use coracle_json::json;
    use k8s_openapi::ByteString;

    use super::*;

    const VALID_SECONDS: i64 = 86_400;

    fn request(signer: &str, usages: &str, conditions: &[&str]) -> CertificateSigningRequest {
        let usages: Vec<&str> = usages.split(',').collect();
        let conditions: Vec<_> = conditions
            .iter()
            .map(|kind| json!({"type": kind, "status": "True", "lastUpdateTime": "2026-01-01T01:00:00Z"}))
            .collect();
        let object = json!({"metadata": {"name": "r", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"request": "", "signerName": signer, "usages": usages, "username": "system:node:a"},
            "status": {"conditions": conditions}});
        coracle_json::from_value(object).expect("a request")
    }

    fn node() -> CsrInfo {
        CsrInfo {
            common_name: "system:node:a".to_owned(),
            organizations: vec!["system:nodes".to_owned()],
            ..CsrInfo::default()
        }
    }

    /// Cases of upstream's `TestCertCreation`, `TestValidateKubeletServingCSR` and `TestValidateKubeletClientCSR`.
    #[test]
    fn signers_validate_subject_names_and_usages() {
        const CLIENT_USAGES: &str = "digital signature,key encipherment,client auth";
        const SERVER_USAGES: &str = "digital signature,server auth";
        let serving = CsrInfo { dns_names: true, ..node() };
        let ann = CsrInfo { common_name: "ann".to_owned(), ..CsrInfo::default() };
        for (signer, usages, csr, expected) in [
            (KUBELET_CLIENT, CLIENT_USAGES, node(), None),
            (KUBELET_CLIENT, "digital signature,client auth", node(), None),
            (
                KUBELET_CLIENT,
                SERVER_USAGES,
                node(),
                Some("usages did not match [client auth digital signature key encipherment]"),
            ),
            (KUBELET_CLIENT, CLIENT_USAGES, serving.clone(), Some("DNS subjectAltNames are not allowed")),
            (KUBELET_CLIENT, CLIENT_USAGES, ann.clone(), Some("subject organization is not system:nodes")),
            (KUBELET_SERVING, SERVER_USAGES, serving.clone(), None),
            (KUBELET_SERVING, SERVER_USAGES, node(), Some("DNS or IP subjectAltName is required")),
            (
                KUBELET_SERVING,
                SERVER_USAGES,
                CsrInfo { uris: true, ..serving.clone() },
                Some("URI subjectAltNames are not allowed"),
            ),
            (
                KUBELET_SERVING,
                SERVER_USAGES,
                CsrInfo { common_name: "a".to_owned(), ..serving },
                Some("subject common name does not begin with system:node:"),
            ),
            (CLIENT, CLIENT_USAGES, ann.clone(), None),
            (CLIENT, "client auth,server auth", ann.clone(), Some("invalid usage for client certificate: server auth")),
            (
                CLIENT,
                "digital signature",
                ann.clone(),
                Some("missing required usage for client certificate: client auth"),
            ),
            (LEGACY, "server auth,code signing", ann, None),
        ] {
            let result = to_sign(&request(signer, usages, &["Approved"]), &csr, VALID_SECONDS).expect("a known signer");
            assert_eq!(result.err().map(|error| error.0).as_deref(), expected, "{signer} {usages}");
        }
        assert_eq!(to_sign(&request("example.com/own", CLIENT_USAGES, &["Approved"]), &node(), VALID_SECONDS), None);
        assert_eq!(to_sign(&request(LEGACY, CLIENT_USAGES, &["Approved", "Denied"]), &node(), VALID_SECONDS), None);
        let valid = |seconds| {
            let mut request = request(LEGACY, CLIENT_USAGES, &["Approved"]);
            request.spec.expiration_seconds = seconds;
            to_sign(&request, &node(), VALID_SECONDS).expect("a known signer").expect("signed")
        };
        assert_eq!(
            [valid(None), valid(Some(60)), valid(Some(7200)), valid(Some(i32::MAX))],
            [VALID_SECONDS, 600, 7200, VALID_SECONDS]
        );
    }

    #[test]
    fn kubelets_need_a_permission_to_be_approved() {
        let usages = "digital signature,client auth";
        let subresources = |request: &CertificateSigningRequest, csr: &CsrInfo| {
            approvals(request, csr).into_iter().map(|approval| approval.subresource).collect::<Vec<_>>()
        };
        assert_eq!(subresources(&request(KUBELET_CLIENT, usages, &[]), &node()), ["selfnodeclient", "nodeclient"]);
        let other = CsrInfo { common_name: "system:node:b".to_owned(), ..node() };
        assert_eq!(subresources(&request(KUBELET_CLIENT, usages, &[]), &other), ["nodeclient"]);
        assert_eq!(subresources(&request(KUBELET_CLIENT, usages, &["Denied"]), &node()), [""; 0]);
        assert_eq!(subresources(&request(CLIENT, usages, &[]), &node()), [""; 0]);
    }

    /// Cases of upstream's `TestCleanerWithApprovedExpiredCSR`.
    #[test]
    fn deletes_old_requests() {
        let at = |hour: u32| format!("2026-01-{:02}T{:02}:30:00Z", 1 + hour / 24, hour % 24).parse().expect("time");
        let is_deleted = |conditions: &[&str], signed: bool, expires: Option<u32>, hour: u32| {
            let mut request = request(CLIENT, "client auth", conditions);
            if signed {
                request.status.get_or_insert_default().certificate = Some(ByteString(b"x".to_vec()));
            }
            !plan_cleanup(&request, expires.map(at), at(hour)).actions().is_empty()
        };
        assert_eq!([is_deleted(&[], false, None, 23), is_deleted(&[], false, None, 24)], [false, true]);
        assert_eq!([is_deleted(&["Denied"], false, None, 1), is_deleted(&["Denied"], false, None, 2)], [false, true]);
        assert_eq!([is_deleted(&["Approved"], true, None, 1), is_deleted(&["Approved"], true, None, 2)], [false, true]);
        assert_eq!(
            [is_deleted(&["Approved"], false, None, 24), is_deleted(&["Approved"], false, None, 25)],
            [false, true]
        );
        assert!(is_deleted(&["Approved"], true, Some(0), 1), "its certificate has expired");
    }

    #[test]
    fn a_missing_permission_is_checked_ever_less_often() {
        let mut request = CertificateSigningRequest::default();
        request.metadata.creation_timestamp = Some(seconds(Timestamp::UNIX_EPOCH));
        let delay = |second| review_after(&request, Timestamp::from_second(second).expect("time")).as_secs();
        assert_eq!([-5, 0, 8, 5000].map(delay), [1, 1, 8, 1000]);
    }
}
