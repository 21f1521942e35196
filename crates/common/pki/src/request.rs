//! Certificate signing requests (PKCS #10).

use std::collections::BTreeSet;

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};
use x509_parser::prelude::*;

use crate::certificate::{attribute_strings, common_name, names};
use crate::{Error, Result};

/// Maximum organizations per subject. The certificate library keeps one value per attribute type, so the second is
/// written under the raw OID.
pub const ORGANIZATIONS_MAX: usize = 2;

/// The subject of a certificate or request.
pub(crate) fn subject(common_name: &str, organizations: &[&str]) -> Result<DistinguishedName> {
    /// `id-at-organizationName` (RFC 5280 appendix A.1).
    const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];
    let mut subject = DistinguishedName::new();
    match organizations {
        [] => {}
        [one] => subject.push(DnType::OrganizationName, *one),
        [one, two] => {
            subject.push(DnType::OrganizationName, *one);
            subject.push(DnType::CustomDnType(ORGANIZATION.to_vec()), *two);
        }
        _ => return Err(Error::Request(format!("a subject has at most {ORGANIZATIONS_MAX} organizations"))),
    }
    subject.push(DnType::CommonName, common_name);
    Ok(subject)
}

/// Contents of a CSR whose signature has been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestInfo {
    /// The last common name, as in Go.
    pub common_name: String,
    /// The subject's organizations, which are the groups of a client.
    pub organizations: Vec<String>,
    /// The DNS names among the subject alternative names.
    pub dns_names: Vec<String>,
    /// The IP addresses among the subject alternative names.
    pub ip_addresses: Vec<std::net::IpAddr>,
    /// Whether there are email addresses among the subject alternative names.
    pub email_addresses: bool,
    /// Whether there are URIs among the subject alternative names.
    pub uris: bool,
}

/// Generates a key and a CSR. Returns both in PEM.
pub fn new_request(common_name: &str, organizations: &[&str], alt_names: &[String]) -> Result<(String, String)> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(common_name, organizations)?;
    for name in alt_names {
        params.subject_alt_names.push(match name.parse() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(name.as_str().try_into()?),
        });
    }
    Ok((params.serialize_request(&key)?.pem()?, key.serialize_pem()))
}

/// Returns the requested extensions. Rejects duplicates, as Go does (`parseCSRExtensions`), because a check of the
/// first would miss the second.
pub(crate) fn requested_extensions<'r>(request: &'r X509CertificationRequest<'_>) -> Result<&'r [X509Extension<'r>]> {
    let mut lists = request.certification_request_info.iter_attributes().filter_map(|attribute| {
        match attribute.parsed_attribute() {
            ParsedCriAttribute::ExtensionRequest(requested) => Some(requested.extensions.as_slice()),
            _ => None,
        }
    });
    let requested = lists.next().unwrap_or_default();
    let mut seen = BTreeSet::new();
    if lists.next().is_some() || !requested.iter().all(|extension| seen.insert(extension.oid.as_bytes())) {
        return Err(Error::Request("certificate request contains duplicate requested extensions".to_owned()));
    }
    Ok(requested)
}

/// Rejects input that is not a PEM CSR signed with its own key. Unknown signature algorithms are left for the signer to
/// verify.
pub fn check_request(pem: &str) -> Result<()> {
    let invalid = |error: &dyn std::fmt::Display| Error::Request(error.to_string());
    let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).map_err(|error| invalid(&error))?;
    if block.label != "CERTIFICATE REQUEST" {
        return Err(invalid(&"PEM block type must be CERTIFICATE REQUEST"));
    }
    let (_, request) = X509CertificationRequest::from_der(&block.contents).map_err(|error| invalid(&error))?;
    requested_extensions(&request)?;
    match request.verify_signature() {
        Err(error @ X509Error::SignatureVerificationError) => Err(invalid(&error)),
        _ => Ok(()),
    }
}

/// Parses a PEM CSR.
pub fn request_info(pem: &str) -> Result<RequestInfo> {
    let invalid = |error: &dyn std::fmt::Display| Error::Request(error.to_string());
    let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).map_err(|error| invalid(&error))?;
    let (_, request) = X509CertificationRequest::from_der(&block.contents).map_err(|error| invalid(&error))?;
    let subject = &request.certification_request_info.subject;
    // The subject is signed unchanged, so an attribute that cannot be decoded here would go unchecked.
    if subject.iter_attributes().any(|attribute| attribute.as_str().is_err()) {
        return Err(Error::Request("the subject holds text in an encoding that is not known".to_owned()));
    }
    let alternative = requested_extensions(&request)?.iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => Some(names),
        _ => None,
    });
    let (dns_names, ip_addresses) = names(alternative);
    let has = |predicate: fn(&GeneralName<'_>) -> bool| {
        alternative.is_some_and(|names| names.general_names.iter().any(predicate))
    };
    request.verify_signature().map_err(|error| invalid(&error))?;
    Ok(RequestInfo {
        common_name: common_name(subject),
        organizations: attribute_strings(subject.iter_organization()),
        dns_names,
        ip_addresses,
        email_addresses: has(|name| matches!(name, GeneralName::RFC822Name(_))),
        uris: has(|name| matches!(name, GeneralName::URI(_))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifies_the_csr_signature() {
        use base64::Engine;
        let (pem, _) = new_request("jane", &[], &[]).expect("request");
        check_request(&pem).expect("valid signature");
        let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).expect("PEM");
        let (_, request) = X509CertificationRequest::from_der(&block.contents).expect("request");
        let name = block.contents.windows(4).position(|part| part == b"jane").expect("the name");
        assert!(request.verify_signature().is_ok());
        let mut other = block.contents.clone();
        other[name] = b'm';
        let text = base64::engine::general_purpose::STANDARD.encode(other);
        let pem = format!("-----BEGIN CERTIFICATE REQUEST-----\n{text}\n-----END CERTIFICATE REQUEST-----\n");
        assert!(check_request(&pem).is_err(), "a tampered CSR must be rejected");
        assert!(check_request("").is_err());
    }

    #[test]
    fn parses_subject_and_alt_names() {
        let (request, _) = new_request("jane", &["dev", "ops"], &["n1".to_owned()]).expect("request");
        let info = request_info(&request).expect("readable");
        assert_eq!(
            (info.common_name.as_str(), info.organizations.as_slice()),
            ("jane", &["dev".to_owned(), "ops".to_owned()][..])
        );
        assert_eq!(info.dns_names, ["n1"]);
        let malformed = "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n";
        assert!(request_info(malformed).is_err());
    }

    fn info_of(subject: DistinguishedName) -> Result<RequestInfo> {
        let mut params = CertificateParams::default();
        params.distinguished_name = subject;
        request_info(&params.serialize_request(&KeyPair::generate()?)?.pem()?)
    }

    #[test]
    fn uses_last_common_name_and_rejects_unknown_encodings() {
        let mut subject = DistinguishedName::new();
        subject.push(DnType::CommonName, "system:node:mine");
        // The same attribute, by OID.
        subject.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "system:node:other");
        assert_eq!(info_of(subject.clone()).expect("readable").common_name, "system:node:other");
        let hidden = rcgen::DnValue::BmpString("system:masters".try_into().expect("text"));
        subject.push(DnType::OrganizationName, hidden);
        assert!(info_of(subject).is_err());
    }
}
