//! Certificate parsing.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use jiff::{SignedDuration, Timestamp};
use x509_parser::prelude::*;

use crate::{Error, Result};

/// 1.3.6.1.4.1.57683.2. Source: `k8s.io/apimachinery/pkg/apis/asn1`.
const UID: [u8; 9] = [0x2b, 6, 1, 4, 1, 0x83, 0xc2, 0x53, 2];

/// Grace period after expiry, to tolerate clock skew.
const EXPIRED_FOR_MAX: SignedDuration = SignedDuration::from_mins(5);
const PEM_LINE_BYTES: usize = 64;

/// The certificate fields used for authentication and rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The last common name, as in Go.
    pub common_name: String,
    /// User UIDs from the Kubernetes UID attribute. A non-string value is empty.
    pub uids: Vec<String>,
    /// The subject's organizations, which are the groups of a client.
    pub organizations: Vec<String>,
    /// The DNS names among the subject alternative names.
    pub dns_names: Vec<String>,
    /// The IP addresses among the subject alternative names.
    pub ip_addresses: Vec<std::net::IpAddr>,
    /// The serial number, as hexadecimal bytes separated by colons.
    pub serial: String,
    /// The start of the validity period.
    pub not_before: Timestamp,
    /// The end of the validity period.
    pub not_after: Timestamp,
    /// Whether it may authenticate a client. True if there is no extended key usage.
    pub client_auth: bool,
    /// Whether it may authenticate a server.
    pub server_auth: bool,
}

impl CertificateInfo {
    /// Parses a DER certificate, as provided by TLS.
    pub fn from_der(der: &[u8]) -> Result<Self> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|error| Error::Read(error.to_string()))?;
        let (dns_names, ip_addresses) = alternative_names(&certificate);
        let usage = certificate.extended_key_usage().ok().flatten();
        Ok(Self {
            common_name: common_name(certificate.subject()),
            uids: uids(certificate.subject()),
            organizations: attribute_strings(certificate.subject().iter_organization()),
            dns_names,
            ip_addresses,
            serial: certificate.raw_serial_as_string(),
            not_before: timestamp(certificate.validity().not_before)?,
            not_after: timestamp(certificate.validity().not_after)?,
            client_auth: usage.as_ref().is_none_or(|usage| usage.value.client_auth || usage.value.any),
            server_auth: usage.as_ref().is_none_or(|usage| usage.value.server_auth || usage.value.any),
        })
    }
}

/// Returns the last common name, matching Go's `pkix.Name`.
pub(crate) fn common_name(subject: &X509Name<'_>) -> String {
    attribute_strings(subject.iter_common_name()).pop().unwrap_or_default()
}

fn uids(subject: &X509Name<'_>) -> Vec<String> {
    let attribute = subject.iter_attributes().filter(|attribute| attribute.attr_type().as_bytes() == UID);
    attribute.map(|attribute| attribute.as_str().unwrap_or_default().to_owned()).collect()
}

pub(crate) fn attribute_strings<'a>(attributes: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>) -> Vec<String> {
    attributes.filter_map(|attribute| attribute.as_str().ok()).map(str::to_owned).collect()
}

fn timestamp(time: ASN1Time) -> Result<Timestamp> {
    Timestamp::from_second(time.timestamp()).map_err(|error| Error::Read(error.to_string()))
}

fn alternative_names(certificate: &X509Certificate<'_>) -> (Vec<String>, Vec<std::net::IpAddr>) {
    let extension = certificate.subject_alternative_name().ok().flatten();
    names(extension.as_ref().map(|extension| extension.value))
}

pub(crate) fn names(names: Option<&SubjectAlternativeName<'_>>) -> (Vec<String>, Vec<std::net::IpAddr>) {
    let mut dns = Vec::new();
    let mut addresses = Vec::new();
    for name in names.into_iter().flat_map(|names| &names.general_names) {
        match name {
            GeneralName::DNSName(name) => dns.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                if let Ok(v4) = <[u8; 4]>::try_from(*bytes) {
                    addresses.push(v4.into());
                } else if let Ok(v6) = <[u8; 16]>::try_from(*bytes) {
                    addresses.push(v6.into());
                }
            }
            _ => {}
        }
    }
    (dns, addresses)
}

/// Returns the DER of each certificate in `pem`, in order. Other and damaged blocks are skipped, but it is an error if
/// all certificates are damaged.
pub fn certificates_from_pem(pem: &str) -> Result<Vec<Vec<u8>>> {
    let certificates = crate::certificate_blocks(pem.as_bytes());
    if certificates.is_empty() && pem.contains("-----BEGIN CERTIFICATE-----") {
        return Err(Error::Read("the PEM block is damaged".to_owned()));
    }
    Ok(certificates)
}

/// Merges PEM bundles in order, dropping duplicate, expired and unparsable certificates.
#[must_use]
pub fn unexpired_bundle(pems: &[&str], now: Timestamp) -> String {
    let mut certificates: Vec<Vec<u8>> = Vec::new();
    for certificate in pems.iter().filter_map(|pem| certificates_from_pem(pem).ok()).flatten() {
        let info = CertificateInfo::from_der(&certificate);
        if info.is_ok_and(|info| info.not_after > now - EXPIRED_FOR_MAX) && !certificates.contains(&certificate) {
            certificates.push(certificate);
        }
    }
    certificates.iter().map(|certificate| to_pem(certificate)).collect()
}

pub(crate) fn to_pem(certificate: &[u8]) -> String {
    let text = STANDARD.encode(certificate);
    let mut pem = "-----BEGIN CERTIFICATE-----\n".to_owned();
    for line in text.as_bytes().chunks(PEM_LINE_BYTES) {
        pem.push_str(&String::from_utf8_lossy(line));
        pem.push('\n');
    }
    pem + "-----END CERTIFICATE-----\n"
}

/// Parses the first certificate in `pem`.
pub fn certificate_info(pem: &str) -> Result<CertificateInfo> {
    let certificates = certificates_from_pem(pem)?;
    let first = certificates.first().ok_or_else(|| Error::Read("no certificate in the PEM text".to_owned()))?;
    CertificateInfo::from_der(first)
}

/// Whether the key matches the certificate. An error says which of the two cannot be parsed.
pub fn key_matches(cert_pem: &str, key_pem: &str) -> Result<bool> {
    use rcgen::PublicKeyData as _;
    let key = crate::pem::key_pair(key_pem)?;
    let certificates = certificates_from_pem(cert_pem)?;
    let first = certificates.first().ok_or_else(|| Error::Read("no certificate in the PEM text".to_owned()))?;
    let (_, certificate) = X509Certificate::from_der(first).map_err(|error| Error::Read(error.to_string()))?;
    Ok(certificate.public_key().raw == key.subject_public_key_info())
}

/// SHA-256 of the public key, lower-case hex, as `--discovery-token-ca-cert-hash sha256:...` takes it (RFC 7469).
pub fn public_key_sha256(cert_pem: &str) -> Result<String> {
    let certificates = certificates_from_pem(cert_pem)?;
    let first = certificates.first().ok_or_else(|| Error::Read("no certificate in the PEM text".to_owned()))?;
    let (_, certificate) = X509Certificate::from_der(first).map_err(|error| Error::Read(error.to_string()))?;
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, certificate.public_key().raw);
    Ok(HEXLOWER.encode(digest.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_drops_duplicate_and_expired_certificates() {
        let now = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24);
        let authority = |hours| {
            let created = crate::Authority::create("ca", now, SignedDuration::from_hours(hours)).expect("authority");
            created.1.cert_pem
        };
        let short = authority(1);
        let long = authority(9);
        let both = unexpired_bundle(&[&short, "", &long, &short], now);
        let parse = |pem: &str| certificates_from_pem(pem).expect("PEM");
        assert_eq!(parse(&both), [parse(&short), parse(&long)].concat());
        let later = now + SignedDuration::from_hours(2);
        assert_eq!(parse(&unexpired_bundle(&[&both], later)), parse(&long));
    }

    #[test]
    fn uses_the_last_common_name_like_go() {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let common_name = rcgen::DnType::CustomDnType(vec![2, 5, 4, 3]);
        let uid = rcgen::DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]);
        for (kind, text) in [(rcgen::DnType::CommonName, "first"), (common_name, "last"), (uid, "u1")] {
            params.distinguished_name.push(kind, text);
        }
        let certificate = params.self_signed(&rcgen::KeyPair::generate().expect("key")).expect("certificate");
        let info = CertificateInfo::from_der(certificate.der()).expect("readable");
        assert_eq!((info.common_name.as_str(), info.uids.as_slice()), ("last", &["u1".to_owned()][..]));
    }
}
