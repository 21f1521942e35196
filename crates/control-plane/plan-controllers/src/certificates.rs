//! Who may have which certificate, and when requests go. Source: `pkg/controller/certificates`, `pkg/apis/certificates`.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_plan_core::time::{from_seconds, left, since};
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};

/// Validity when the request names none, in seconds: a year.
const VALID_SECONDS: i64 = 365 * 24 * 3600;
/// Shortest validity that may be asked for. Source: `spec.expirationSeconds`.
const VALID_SECONDS_MIN: i64 = 600;
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
const LEGACY: &str = "kubernetes.io/legacy-unknown";

/// What a request asks for, read from its PEM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Asked {
    pub common_name: String,
    pub organizations: Vec<String>,
    pub dns_names: bool,
    pub ip_addresses: bool,
    pub email_addresses: bool,
    pub uris: bool,
}

/// A permission by which a request may be approved without anybody's word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Approval {
    /// Of `certificatesigningrequests`, to be created by who made the request.
    pub subresource: &'static str,
    pub message: &'static str,
}

const OWN: Approval = Approval {
    subresource: "selfnodeclient",
    message: "Auto approving self kubelet client certificate after SubjectAccessReview.",
};
const ANY: Approval = Approval {
    subresource: "nodeclient",
    message: "Auto approving kubelet client certificate after SubjectAccessReview.",
};

fn conditions(request: &CertificateSigningRequest) -> &[CertificateSigningRequestCondition] {
    request.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn has(request: &CertificateSigningRequest, kind: &str) -> bool {
    conditions(request).iter().any(|own| own.type_ == kind)
}

#[must_use]
pub fn is_signed(request: &CertificateSigningRequest) -> bool {
    request.status.as_ref().and_then(|status| status.certificate.as_ref()).is_some_and(|own| !own.0.is_empty())
}

/// Whether the usages are these, of which key encipherment may be missing.
fn check_usages(request: &CertificateSigningRequest, wanted: [&str; 3]) -> Result<(), String> {
    let own: BTreeSet<&str> = request.spec.usages.iter().flatten().map(String::as_str).collect();
    let all = BTreeSet::from(wanted);
    let without: BTreeSet<&str> = wanted.into_iter().filter(|name| *name != "key encipherment").collect();
    if own == all || own == without {
        return Ok(());
    }
    Err(format!("usages did not match [{}]", all.into_iter().collect::<Vec<_>>().join(" ")))
}

fn forbid(names: [(bool, &str); 4]) -> Result<(), String> {
    match names.into_iter().find(|(there, _)| *there) {
        Some((_, kind)) => Err(format!("{kind} subjectAltNames are not allowed")),
        None => Ok(()),
    }
}

fn check_node(asked: &Asked) -> Result<(), String> {
    if asked.common_name.starts_with("system:node:") {
        return Ok(());
    }
    Err("subject common name does not begin with system:node:".to_owned())
}

fn check_nodes(asked: &Asked) -> Result<(), String> {
    if asked.organizations == ["system:nodes"] {
        return Ok(());
    }
    Err("subject organization is not system:nodes".to_owned())
}

/// Source: `ValidateKubeletClientCSR`.
fn check_kubelet_client(request: &CertificateSigningRequest, asked: &Asked) -> Result<(), String> {
    check_nodes(asked)?;
    forbid([
        (asked.dns_names, "DNS"),
        (asked.email_addresses, "Email"),
        (asked.ip_addresses, "IP"),
        (asked.uris, "URI"),
    ])?;
    check_node(asked)?;
    check_usages(request, ["client auth", "digital signature", "key encipherment"])
}

/// Source: `ValidateKubeletServingCSR`.
fn check_kubelet_serving(request: &CertificateSigningRequest, asked: &Asked) -> Result<(), String> {
    check_nodes(asked)?;
    if !asked.dns_names && !asked.ip_addresses {
        return Err("DNS or IP subjectAltName is required".to_owned());
    }
    forbid([(asked.email_addresses, "Email"), (asked.uris, "URI"), (false, ""), (false, "")])?;
    check_usages(request, ["digital signature", "key encipherment", "server auth"])?;
    check_node(asked)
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

/// The permissions of which one is enough to approve a request of a kubelet; none when somebody has to look at it.
#[must_use]
pub fn approvals(request: &CertificateSigningRequest, asked: &Asked) -> Vec<Approval> {
    let open = !has(request, "Approved") && !has(request, "Denied") && !is_signed(request);
    if !open || request.spec.signer_name != KUBELET_CLIENT || check_kubelet_client(request, asked).is_err() {
        return Vec::new();
    }
    let own = request.spec.username.as_deref() == Some(asked.common_name.as_str());
    if own { vec![OWN, ANY] } else { vec![ANY] }
}

/// For how many seconds to sign, or why an approved request cannot be signed. `None` when there is nothing to do for us.
#[must_use]
pub fn to_sign(request: &CertificateSigningRequest, asked: &Asked) -> Option<Result<i64, String>> {
    let ready = has(request, "Approved") && !has(request, "Denied") && !has(request, "Failed") && !is_signed(request);
    if !ready {
        return None;
    }
    let checked = match request.spec.signer_name.as_str() {
        CLIENT => check_client(request),
        KUBELET_CLIENT => check_kubelet_client(request, asked),
        KUBELET_SERVING => check_kubelet_serving(request, asked),
        LEGACY => Ok(()),
        _ => return None,
    };
    let wanted = request.spec.expiration_seconds.map_or(VALID_SECONDS, i64::from);
    Some(checked.map(|()| wanted.clamp(VALID_SECONDS_MIN, VALID_SECONDS)))
}

/// Requests do not stay for ever. `expires` is when the certificate does.
#[must_use]
pub fn plan_cleaning(request: &CertificateSigningRequest, expires: Option<Timestamp>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let made = request.metadata.creation_timestamp.as_ref().map(|made| made.0);
    let ends = conditions(request).iter().filter_map(|condition| {
        let max = match condition.type_.as_str() {
            "Denied" | "Failed" => HOUR,
            "Approved" if is_signed(request) => HOUR,
            "Approved" => DAY,
            _ => return None,
        };
        Some(left(condition.last_update_time.as_ref()?.0, max + from_seconds(1), now))
    });
    let pending = made.filter(|_| conditions(request).is_empty()).map(|made| left(made, DAY + from_seconds(1), now));
    let expired = expires.filter(|_| has(request, "Approved"));
    let expired = expired.map(|end| (end > now).then(|| since(now, end) + from_seconds(1)));
    // `None` is over.
    match ends.chain(pending).chain(expired).min() {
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

    fn node() -> Asked {
        Asked {
            common_name: "system:node:a".to_owned(),
            organizations: vec!["system:nodes".to_owned()],
            ..Asked::default()
        }
    }

    /// Cases of upstream's `TestCertCreation`, `TestValidateKubeletServingCSR` and `TestValidateKubeletClientCSR`.
    #[test]
    fn signers_look_at_subject_names_and_usages() {
        const CLIENT_USAGES: &str = "digital signature,key encipherment,client auth";
        const SERVER_USAGES: &str = "digital signature,server auth";
        let serving = Asked { dns_names: true, ..node() };
        let ann = Asked { common_name: "ann".to_owned(), ..Asked::default() };
        for (signer, usages, asked, wanted) in [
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
                Asked { uris: true, ..serving.clone() },
                Some("URI subjectAltNames are not allowed"),
            ),
            (
                KUBELET_SERVING,
                SERVER_USAGES,
                Asked { common_name: "a".to_owned(), ..serving },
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
            let found = to_sign(&request(signer, usages, &["Approved"]), &asked).expect("for us");
            assert_eq!(found.err().as_deref(), wanted, "{signer} {usages}");
        }
        assert_eq!(to_sign(&request("example.com/own", CLIENT_USAGES, &["Approved"]), &node()), None);
        assert_eq!(to_sign(&request(LEGACY, CLIENT_USAGES, &["Approved", "Denied"]), &node()), None);
        let valid = |seconds| {
            let mut request = request(LEGACY, CLIENT_USAGES, &["Approved"]);
            request.spec.expiration_seconds = seconds;
            to_sign(&request, &node()).expect("for us").expect("signed")
        };
        assert_eq!(
            [valid(None), valid(Some(60)), valid(Some(7200)), valid(Some(i32::MAX))],
            [VALID_SECONDS, 600, 7200, VALID_SECONDS]
        );
    }

    #[test]
    fn kubelets_need_a_permission_to_be_approved() {
        let usages = "digital signature,client auth";
        let subresources = |request: &CertificateSigningRequest, asked: &Asked| {
            approvals(request, asked).into_iter().map(|own| own.subresource).collect::<Vec<_>>()
        };
        assert_eq!(subresources(&request(KUBELET_CLIENT, usages, &[]), &node()), ["selfnodeclient", "nodeclient"]);
        let other = Asked { common_name: "system:node:b".to_owned(), ..node() };
        assert_eq!(subresources(&request(KUBELET_CLIENT, usages, &[]), &other), ["nodeclient"]);
        assert_eq!(subresources(&request(KUBELET_CLIENT, usages, &["Denied"]), &node()), [""; 0]);
        assert_eq!(subresources(&request(CLIENT, usages, &[]), &node()), [""; 0]);
    }

    /// Cases of upstream's `TestCleanerWithApprovedExpiredCSR`.
    #[test]
    fn requests_go_after_their_time() {
        let at = |hour: u32| format!("2026-01-{:02}T{:02}:30:00Z", 1 + hour / 24, hour % 24).parse().expect("time");
        let goes = |conditions: &[&str], signed: bool, expires: Option<u32>, hour: u32| {
            let mut request = request(CLIENT, "client auth", conditions);
            if signed {
                request.status.get_or_insert_default().certificate = Some(ByteString(b"x".to_vec()));
            }
            !plan_cleaning(&request, expires.map(at), at(hour)).actions.is_empty()
        };
        assert_eq!([goes(&[], false, None, 23), goes(&[], false, None, 24)], [false, true]);
        assert_eq!([goes(&["Denied"], false, None, 1), goes(&["Denied"], false, None, 2)], [false, true]);
        assert_eq!([goes(&["Approved"], true, None, 1), goes(&["Approved"], true, None, 2)], [false, true]);
        assert_eq!([goes(&["Approved"], false, None, 24), goes(&["Approved"], false, None, 25)], [false, true]);
        assert!(goes(&["Approved"], true, Some(0), 1), "its certificate has expired");
    }
}
