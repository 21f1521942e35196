//! Validation of ClusterTrustBundles, PodCertificateRequests and their projected volume sources. Whatever needs to parse
//! certificates and keys is checked by the API server.

use coracle_api_meta::{Value, names};

use super::certificates::signer_name;
use crate::cursor::{Cursor, Errors};
use crate::equality::semantic_eq;
use crate::formats::mask_trailing_dash;
use crate::meta::{self, ANNOTATIONS_BYTES_MAX};

const BUNDLE_BYTES_MAX: usize = 1 << 20;
const CHAIN_BYTES_MAX: usize = 100 << 10;
const STUB_BYTES_MAX: usize = 10 << 10;
const UID_BYTES_MAX: usize = 128;
const EXPIRATION_SECONDS_MIN: i64 = 3600;
const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];

pub fn bundle(bundle: &Cursor<'_>, errors: &mut Errors) {
    let signer = bundle.get_path("spec.signerName");
    let prefix = bundle.get_path("metadata.generateName");
    if !prefix.is_empty() {
        prefix.invalid_all(errors, bundle_name(&mask_trailing_dash(prefix.str()), signer.str()));
    }
    let name = bundle.get_path("metadata.name");
    if !name.is_empty() {
        name.invalid_all(errors, bundle_name(name.str(), signer.str()));
    }
    if !signer.is_empty() {
        signer_name(&signer, errors);
    }

    let pem = bundle.get_path("spec.trustBundle");
    if pem.len() > BUNDLE_BYTES_MAX {
        pem.too_long(errors, BUNDLE_BYTES_MAX);
    }
}

pub fn bundle_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get_path("spec.signerName").immutable(errors, &old.get_path("spec.signerName"));
}

/// The name starts with the signer, so that no one can take a name of another's signer.
fn bundle_name(name: &str, signer: &str) -> Vec<String> {
    if signer.is_empty() && name.contains(':') {
        return vec![r#"ClusterTrustBundle without signer name must not have ":" in its name"#.to_owned()];
    }
    let prefix = if signer.is_empty() { String::new() } else { format!("{}:", signer.replace('/', ":")) };
    match name.strip_prefix(&prefix) {
        Some(rest) => names::is_dns1123_subdomain(rest),
        None => vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")],
    }
}

/// Validates the name by which a volume selects a bundle.
pub(crate) fn projected_bundle_name(name: &Cursor<'_>, errors: &mut Errors) {
    let signer = name.str().rsplit_once(':').map_or("", |(signer, _)| signer).replace(':', "/");
    for problem in bundle_name(name.str(), &signer) {
        name.invalid(errors, format!("not a valid clustertrustbundlename: {problem}"));
    }
}

/// Validates what a `podCertificate` source passes on to its requests.
pub(crate) fn projected_certificate(source: &Cursor<'_>, errors: &mut Errors) {
    signer_name(&source.get("signerName"), errors);
    user_annotations(&source.get("userAnnotations"), errors);

    let seconds = source.get("maxExpirationSeconds");
    let max = expiration_seconds_max(source.str_field("signerName"));
    if seconds.exists() && seconds.int() < EXPIRATION_SECONDS_MIN {
        seconds.invalid(errors, format!("if provided, maxExpirationSeconds must be >= {EXPIRATION_SECONDS_MIN}"));
    }
    if seconds.int() > max {
        seconds.invalid(errors, format!("if provided, maxExpirationSeconds must be <= {max}"));
    }
}

fn expiration_seconds_max(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    let days = if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") { 1 } else { 91 };
    days * 24 * 3600
}

fn user_annotations(annotations: &Cursor<'_>, errors: &mut Errors) {
    let entries = annotations.sorted_entries();
    for (key, _) in &entries {
        let key = key.to_lowercase();
        let mut problems = names::is_qualified_name(&key);
        if problems.is_empty() && !key.contains('/') {
            problems.push(r#"must be a domain-prefixed key (such as "acme.io/foo")"#.to_owned());
        }
        problems.into_iter().for_each(|problem| annotations.invalid_as(errors, key.as_str(), problem));
    }
    if entries.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > ANNOTATIONS_BYTES_MAX {
        annotations.too_long(errors, ANNOTATIONS_BYTES_MAX);
    }
}

pub fn request(request: &Cursor<'_>, errors: &mut Errors) {
    let spec = request.get("spec");
    signer_name(&spec.get("signerName"), errors);
    user_annotations(&spec.get("unverifiedUserAnnotations"), errors);
    for (name, uid) in [("podName", "podUID"), ("serviceAccountName", "serviceAccountUID"), ("nodeName", "nodeUID")] {
        spec.get(name).invalid_all(errors, names::is_dns1123_subdomain(spec.str_field(name)));
        match spec.get(uid).len() {
            0 => spec.get(uid).invalid_as(errors, "", "must not be empty"),
            1..=UID_BYTES_MAX => {}
            _ => spec.get(uid).too_long(errors, UID_BYTES_MAX),
        }
    }

    let seconds = spec.get("maxExpirationSeconds");
    let max = expiration_seconds_max(spec.str_field("signerName"));
    if !(EXPIRATION_SECONDS_MIN..=max).contains(&seconds.int()) {
        seconds.invalid(errors, format!("must be in the range [{EXPIRATION_SECONDS_MIN}, {max}]"));
    }

    // Requests are stored in `v1`, which lacks these.
    for field in
        ["pkixPublicKey", "proofOfPossession"].map(|field| spec.get(field)).iter().filter(|field| !field.is_empty())
    {
        field.forbidden(errors, "this deprecated field is not supported: use stubPKCS10Request");
    }
    let stub = spec.get("stubPKCS10Request");
    if stub.is_empty() {
        stub.required(errors, "");
    } else if stub.str().trim_end_matches('=').len() * 3 / 4 > STUB_BYTES_MAX {
        stub.too_long(errors, STUB_BYTES_MAX);
    }
}

pub fn request_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get("spec").immutable(errors, &old.get("spec"));
}

/// A request gets one outcome, once.
pub fn request_status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let status = new.get("status");
    let conditions = status.get("conditions");
    for (index, condition) in conditions.items().iter().enumerate() {
        condition.get("type").one_of(errors, &OUTCOMES);
        condition.get("status").one_of(errors, &["True"]);
        if index > 0 {
            let detail = r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            condition.get("type").invalid(errors, detail);
        }
    }
    meta::conditions(&conditions, errors);
    if !errors.is_empty() || semantic_eq(status.value(), old.get("status").value()) {
        return;
    }

    let has_more = |(field, value): (&String, &Value)| field != "conditions" && !value.is_null() && value != "";
    match conditions.index(0).str_field("type") {
        _ if !old.get_path("status.conditions").is_empty() => {
            status.invalid_unshown(errors, "immutable after PodCertificateRequest is issued, denied, or failed");
        }
        "" => status
            .invalid_unshown(errors, r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#),
        "Issued" if status.get("certificateChain").len() > CHAIN_BYTES_MAX => {
            status.get("certificateChain").too_long(errors, CHAIN_BYTES_MAX);
        }
        "Denied" | "Failed" if status.value().as_object().into_iter().flatten().any(has_more) => {
            let detail = "non-condition status fields must be empty when denying or failing the PodCertificateRequest";
            status.invalid_unshown(errors, detail);
        }
        _ => {}
    }
}
