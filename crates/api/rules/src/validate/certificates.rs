//! Validation of CSRs. The signature of the request is verified elsewhere.

use std::collections::BTreeSet;

use base64::Engine;
use coracle_api_meta::{FieldError, FieldPath, Value, names};

use crate::cursor::{Cursor, Errors};
use crate::diff::diff;
use crate::equality::semantic_eq;
use crate::internal;

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
const EXPIRATION_SECONDS_MIN: i64 = 600;
const SIGNER_BYTES_MAX: usize = 571;

pub fn signing_request(request: &Cursor<'_>, errors: &mut Errors) {
    let spec = request.get("spec");
    let pem = spec.get("request");
    let decoded = base64::engine::general_purpose::STANDARD.decode(pem.str()).unwrap_or_default();
    if !String::from_utf8_lossy(&decoded).contains("-----BEGIN CERTIFICATE REQUEST-----") {
        pem.invalid(errors, "PEM block type must be CERTIFICATE REQUEST");
    }
    let usages = spec.get("usages");
    if usages.is_empty() {
        usages.required(errors, "");
    }
    usages.items().iter().for_each(|usage| usage.one_of(errors, USAGES));
    let mut seen = BTreeSet::new();
    for usage in usages.items() {
        if !seen.insert(usage.str()) {
            usage.duplicate(errors);
        }
    }
    let signer = spec.get("signerName");
    if signer.str() == "kubernetes.io/legacy-unknown" {
        signer.invalid(errors, "the legacy signerName is not allowed via this API version");
    } else {
        signer_name(&signer, errors);
    }
    let seconds = spec.get("expirationSeconds");
    if seconds.exists() && seconds.int() < EXPIRATION_SECONDS_MIN {
        seconds.invalid(errors, "may not specify a duration less than 600 seconds (10 minutes)");
    }
    conditions(&request.get_path("status.conditions"), errors);
}

/// Validates a signer name such as `example.com/signer`.
pub(crate) fn signer_name(signer: &Cursor<'_>, errors: &mut Errors) {
    let name = signer.str();
    if name.is_empty() {
        return signer.required(errors, "");
    }
    let parts: Vec<&str> = name.split('/').collect();
    let [domain, path] = parts.as_slice() else {
        let detail = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return signer.invalid(errors, detail);
    };
    if domain.len() > names::DNS1123_SUBDOMAIN_BYTES_MAX {
        signer.too_long(errors, names::DNS1123_SUBDOMAIN_BYTES_MAX);
    }
    first_invalid_segment(signer, domain, names::is_dns1123_label, errors);
    if !domain.contains('.') {
        signer.invalid_as(errors, *domain, "should be a domain with at least two segments separated by dots");
    }
    first_invalid_segment(signer, path, names::is_dns1123_subdomain, errors);
    if name.len() > SIGNER_BYTES_MAX {
        signer.too_long(errors, SIGNER_BYTES_MAX);
    }
}

/// Reports only the first invalid dot-separated segment.
fn first_invalid_segment(signer: &Cursor<'_>, name: &str, check: fn(&str) -> Vec<String>, errors: &mut Errors) {
    let invalid = name.split('.').map(|part| (part, check(part))).find(|(_, details)| !details.is_empty());
    for (part, detail) in
        invalid.into_iter().flat_map(|(part, details)| details.into_iter().map(move |item| (part, item)))
    {
        signer.invalid_as(errors, name, format!("validating label {part:?}: {detail}"));
    }
}

fn conditions(list: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for condition in list.items() {
        let kind = condition.get("type");
        let status = condition.get("status");
        if kind.is_empty() {
            kind.required(errors, "");
        }
        if status.is_empty() {
            status.required(errors, "");
        } else if matches!(kind.str(), "Approved" | "Denied" | "Failed") {
            status.one_of(errors, &["True"]);
        } else {
            status.one_of(errors, &["False", "True", "Unknown"]);
        }
        let other = match kind.str() {
            "Approved" => "Denied",
            "Denied" => "Approved",
            _ => "",
        };
        if seen.contains(other) {
            list.invalid_as(errors, kind.str(), "Approved and Denied conditions are mutually exclusive");
        }
        if !seen.insert(kind.str()) {
            kind.duplicate(errors);
        }
    }
}

fn conditions_of_type<'v>(request: &Cursor<'v>, kind: &str) -> Vec<Value> {
    let list = request.get_path("status.conditions").items();
    list.iter().filter(|item| item.str_field("type") == kind).map(|item| item.value().clone()).collect()
}

const CONDITION: &str = "certificates.v1.CertificateSigningRequestCondition";

/// Checks what an update may change through the main resource, `status` or `approval`.
fn check_update(new: &Cursor<'_>, old: &Cursor<'_>, may_approve: bool, may_issue: bool, errors: &mut Errors) {
    let at = FieldPath::new("status").child("conditions");
    let mut forbid = |message: String| errors.push(FieldError::forbidden(&at, message));
    for kind in ["Approved", "Denied", "Failed"] {
        if conditions_of_type(new, kind).len() < conditions_of_type(old, kind).len() {
            forbid(format!("updates may not remove a condition of type {kind:?}"));
        }
    }
    for kind in ["Approved", "Denied"].into_iter().filter(|_| !may_approve) {
        let new_conditions = conditions_of_type(new, kind);
        let stored = conditions_of_type(old, kind);
        if new_conditions.len() > stored.len() {
            forbid(format!("updates may not add a condition of type {kind:?}"));
        } else if new_conditions.len() == stored.len()
            && !semantic_eq(&new_conditions.clone().into(), &stored.clone().into())
        {
            let internal_form = |conditions: Vec<Value>| -> Value {
                conditions.iter().map(|item| internal::to_internal(CONDITION, item)).collect()
            };
            let changes = diff(&internal_form(stored), &internal_form(new_conditions));
            forbid(format!("updates may not modify a condition of type {kind:?}\n{changes}"));
        }
    }
    let certificate = new.get_path("status.certificate");
    let stored = old.get_path("status.certificate");
    if certificate.str() != stored.str() {
        if !may_issue {
            certificate.forbidden(errors, "updates may not set certificate content");
        } else if !stored.is_empty() {
            certificate.forbidden(errors, "updates may not modify existing certificate content");
        }
        if let Err(message) = certificates(certificate.str()) {
            certificate.invalid_as(errors, "<certificate data>", message);
        }
    }
}

/// Checks base64-encoded PEM with one or more certificates. Text outside PEM blocks is ignored.
fn certificates(encoded: &str) -> Result<(), String> {
    /// The ASN.1 `SEQUENCE` tag.
    const SEQUENCE: u8 = 0x30;
    let decode = |pem: &str| base64::engine::general_purpose::STANDARD.decode(pem).ok();
    let bytes = decode(encoded).unwrap_or_default();
    let pem = String::from_utf8_lossy(&bytes);
    let mut has_certificate = encoded.is_empty();
    for block in pem.split("-----BEGIN ").skip(1) {
        let Some((kind, rest)) = block.split_once("-----") else { continue };
        let Some((body, _)) = rest.split_once(&format!("-----END {kind}-----")) else { continue };
        if kind != "CERTIFICATE" {
            return Err(format!("only CERTIFICATE PEM blocks are allowed, found {kind:?}"));
        }
        if body.contains(':') {
            return Err("no PEM block headers are permitted".to_owned());
        }
        let Some(der) = decode(&body.split_whitespace().collect::<String>()) else { continue };
        if der.first() != Some(&SEQUENCE) {
            return Err("x509: malformed certificate".to_owned());
        }
        has_certificate = true;
    }
    if has_certificate { Ok(()) } else { Err("must contain at least one CERTIFICATE PEM block".to_owned()) }
}

pub fn signing_request_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    check_update(new, old, false, false, errors);
}

pub fn status_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    signing_request(new, errors);
    check_update(new, old, false, true, errors);
}

pub fn approval_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    signing_request(new, errors);
    check_update(new, old, true, false, errors);
}
