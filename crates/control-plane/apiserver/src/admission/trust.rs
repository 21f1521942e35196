//! The checks of ClusterTrustBundles and PodCertificateRequests that need cryptography, the clock or the authorizer.
//! Source: `plugin/pkg/admission/certificates/ctbattest`, `pkg/registry/certificates/podcertificaterequest`.

use base64::Engine as _;
use coracle_api_access::admission::Plugin;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};
use coracle_pki::workload;
use jiff::{SignedDuration, Timestamp};

use super::certificates::may_use_signer;
use super::{Attempt, Operation, is_on};

const GROUP: &str = "certificates.k8s.io";
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);
const LIFETIME_MIN: SignedDuration = SignedDuration::from_hours(1);
/// The least time between `beginRefreshAt` and either end of the lifetime.
const REFRESH_MARGIN: SignedDuration = SignedDuration::from_mins(10);

pub(super) fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let resource = &attempt.target.resource;
    if resource.group != GROUP || resource.custom.is_some() || attempt.operation == Operation::Delete {
        return Ok(());
    }
    let is_changed = |path: &[&str]| attempt.old.is_none_or(|old| old.at(path) != object.at(path));
    let signer = object.str_at(&["spec", "signerName"]);

    let checked = match (resource.plural.as_str(), attempt.subresource) {
        ("clustertrustbundles", _) => {
            // Volumes select bundles by their labels too.
            let is_attested =
                [&["spec"][..], &["metadata", "labels"], &["metadata", "annotations"]].into_iter().any(is_changed);
            let needs_right = is_attested && !signer.is_empty() && is_on(attempt, Plugin::ClusterTrustBundleAttest);
            if needs_right && !may_use_signer(attempt, "attest", signer) {
                return Err(attempt.forbidden(&format!("user not permitted to attest for signerName {signer:?}")));
            }
            let checked = workload::check_trust_bundle(object.str_at(&["spec", "trustBundle"]));
            checked.map_err(|problem| invalid("spec", "trustBundle", problem))
        }
        ("podcertificaterequests", "") if attempt.old.is_none() => {
            workload::check_request(&stub(object)).map_err(|problem| invalid("spec", "stubPKCS10Request", problem))
        }
        ("podcertificaterequests", "status") if is_changed(&["status"]) => check_outcome(object, crate::time::now())
            .and_then(|()| {
                let detail =
                    format!(r#"User {:?} is not permitted to "sign" for signer {signer:?}"#, attempt.ctx.user.username);
                let forbidden = FieldError::forbidden(&FieldPath::new("spec").child("signerName"), detail);
                if may_use_signer(attempt, "sign", signer) { Ok(()) } else { Err(forbidden) }
            }),
        _ => Ok(()),
    };
    checked.map_err(|error| Status::invalid(resource.gvk(), attempt.name, &[error]))
}

fn invalid(parent: &str, field: &str, problem: impl ToString) -> FieldError {
    FieldError::invalid_without_value(&FieldPath::new(parent).child(field), problem.to_string())
}

fn stub(request: &Value) -> Vec<u8> {
    base64::engine::general_purpose::STANDARD.decode(request.str_at(&["spec", "stubPKCS10Request"])).unwrap_or_default()
}

/// Checks that the status of an issued request describes its certificate, and that this is what was requested.
fn check_outcome(request: &Value, now: Timestamp) -> Result<(), FieldError> {
    if request["status"]["conditions"][0]["type"] != "Issued" {
        return Ok(());
    }
    let leaf = workload::check_chain(request.str_at(&["status", "certificateChain"]), &stub(request));
    let leaf = leaf.map_err(|problem| invalid("status", "certificateChain", problem))?;
    let time = |field: &str| {
        let required = || {
            FieldError::required(
                &FieldPath::new("status").child(field),
                "must be present and consistent with the issued certificate",
            )
        };
        request.str_at(&["status", field]).parse::<Timestamp>().map_err(|_| required())
    };

    let refresh_at = time("beginRefreshAt")?;
    let lifetime = leaf.not_after.duration_since(leaf.not_before);
    let lifetime_max = SignedDuration::from_secs(request["spec"]["maxExpirationSeconds"].as_i64().unwrap_or_default());
    let requirements = [
        (
            time("notBefore")? == leaf.not_before,
            "notBefore",
            "must be set to the NotBefore time encoded in the leaf certificate",
        ),
        (
            now.duration_since(leaf.not_before).abs() < CLOCK_SKEW_MAX,
            "notBefore",
            "must be set to within 5 minutes of kube-apiserver's current time",
        ),
        (
            time("notAfter")? == leaf.not_after,
            "notAfter",
            "must be set to the NotAfter time encoded in the leaf certificate",
        ),
        (lifetime >= LIFETIME_MIN, "certificateChain", "leaf certificate lifetime must be >= 1 hour"),
        (
            lifetime <= lifetime_max,
            "certificateChain",
            "leaf certificate lifetime must be <= spec.maxExpirationSeconds",
        ),
        (
            refresh_at.duration_since(leaf.not_before) >= REFRESH_MARGIN,
            "beginRefreshAt",
            "must be at least 10 minutes after status.notBefore",
        ),
        (
            leaf.not_after.duration_since(refresh_at) >= REFRESH_MARGIN,
            "beginRefreshAt",
            "must be at least 10 minutes before status.notAfter",
        ),
    ];
    requirements
        .iter()
        .find(|(is_met, ..)| !is_met)
        .map_or(Ok(()), |(_, field, detail)| Err(invalid("status", field, detail)))
}
