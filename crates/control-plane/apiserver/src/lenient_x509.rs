//! Verifies X.509 certificates that upstream accepts and webpki rejects: version 1 certificates (the default of
//! `openssl x509 -req`), CA certificates used as leaves (from `openssl req -x509`), and those with
//! `anyExtendedKeyUsage`.
//!
//! Source: RFC 5280 sections 4.1 and 6.1.3; a certificate without `extendedKeyUsage` is valid for any usage.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use x509_parser::prelude::{
    FromDer, ParsedExtension, SubjectPublicKeyInfo, X509Certificate, X509Extension, X509Version,
};

fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, certificate)| certificate)
}

/// Returns a certificate's public key without validating the rest.
pub(crate) fn public_key<'a>(leaf: &'a CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'a>> {
    Some(SubjectPublicKeyInfoDer::from(parse(leaf)?.tbs_certificate.subject_pki.raw))
}

/// Returns whether `signature` was made by the key of `leaf` with one of `algorithms`.
pub(crate) fn verify_handshake_signature(
    leaf: &CertificateDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    parse(leaf).is_some_and(|certificate| {
        let key = &certificate.tbs_certificate.subject_pki;
        algorithms.iter().any(|algorithm| verify_signature(*algorithm, key, message, signature))
    })
}

fn verify_signature(
    algorithm: &dyn SignatureVerificationAlgorithm,
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    Signed::key_algorithm(key.raw) == Some(algorithm.public_key_alg_id().as_ref())
        && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
}

/// The key usage that a certificate must allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Client,
    Server,
}

/// Returns whether a certificate is one of the kinds that this module verifies.
fn needs_lenient_check(certificate: &X509Certificate<'_>, usage: Usage) -> bool {
    if certificate.version() == X509Version::V1 {
        return true;
    }
    let is_authority =
        certificate.basic_constraints().is_ok_and(|found| found.is_some_and(|extension| extension.value.ca));
    let is_usable = certificate.extended_key_usage().is_ok_and(|found| {
        found.is_none_or(|extension| {
            extension.value.any
                || if usage == Usage::Client { extension.value.client_auth } else { extension.value.server_auth }
        })
    });
    // webpki requires the specific usage to be listed.
    let is_for_any =
        certificate.extended_key_usage().is_ok_and(|found| found.is_some_and(|extension| extension.value.any));
    let is_known = |extension: &X509Extension<'_>| {
        use ParsedExtension::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAlternativeName};
        let parsed = extension.parsed_extension();
        matches!(parsed, BasicConstraints(_) | ExtendedKeyUsage(_) | KeyUsage(_) | SubjectAlternativeName(_))
    };
    (is_authority || is_for_any)
        && is_usable
        && certificate.extensions().iter().all(|extension| !extension.critical || is_known(extension))
}

/// Returns whether `leaf` is one of these kinds, is signed by one of `authorities` and is valid at `now`.
pub(crate) fn is_trusted(
    leaf: &CertificateDer<'_>,
    usage: Usage,
    authorities: &[CertificateDer<'_>],
    now: UnixTime,
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let Some(certificate) = parse(leaf).filter(|certificate| needs_lenient_check(certificate, usage)) else {
        return false;
    };
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let validity = certificate.validity();
    if now < validity.not_before.timestamp() || now > validity.not_after.timestamp() {
        return false;
    }
    authorities.iter().filter_map(parse).any(|authority| {
        authority.subject().as_raw() == certificate.issuer().as_raw() && signed_by(&certificate, &authority, algorithms)
    })
}

fn signed_by(
    certificate: &X509Certificate<'_>,
    authority: &X509Certificate<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let key = &authority.tbs_certificate.subject_pki;
    let Some(parts) = Signed::of(certificate.as_raw()) else { return false };
    algorithms.all.iter().any(|algorithm| {
        algorithm.signature_alg_id().as_ref() == parts.algorithm
            && verify_signature(*algorithm, key, parts.content, &certificate.signature_value.data)
    })
}

/// The raw parts of `SEQUENCE { tbsCertificate, signatureAlgorithm, signatureValue }`.
struct Signed<'a> {
    content: &'a [u8],
    /// The contents of the `AlgorithmIdentifier`.
    algorithm: &'a [u8],
}

impl<'a> Signed<'a> {
    fn of(der: &'a [u8]) -> Option<Self> {
        let (_, inside, _) = element(der)?;
        let (content, _, rest) = element(inside)?;
        let (_, algorithm, _) = element(rest)?;
        Some(Self { content, algorithm })
    }

    /// Returns the contents of the `AlgorithmIdentifier` of a `SubjectPublicKeyInfo`.
    fn key_algorithm(der: &'a [u8]) -> Option<&'a [u8]> {
        let (_, inside, _) = element(der)?;
        element(inside).map(|(_, algorithm, _)| algorithm)
    }
}

/// Splits off the first DER element. Returns the whole element, its contents and the remaining bytes.
fn element(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let first = usize::from(*der.get(1)?);
    let (head, length) = if first < 0x80 {
        (2, first)
    } else {
        let count = first & 0x7f;
        if count == 0 || count > 4 {
            return None;
        }
        let length = der.get(2..2 + count)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
        (2 + count, length)
    };
    let end = head.checked_add(length)?;
    Some((der.get(..end)?, der.get(head..end)?, der.get(end..)?))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};

    use super::*;

    #[test]
    fn accepts_ca_certificates_as_leaves() {
        let authority = |name: &str| {
            let mut params = CertificateParams::new([]).expect("params");
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate().expect("key");
            let certificate = params.self_signed(&key).expect("signed");
            (certificate.der().clone(), Issuer::new(params, key))
        };
        let ((root, issuer), (other_root, _)) = (authority("root"), authority("root"));
        let issue = |usages: &[ExtendedKeyUsagePurpose], is_ca: IsCa| {
            let mut params = CertificateParams::new(["hook.example".to_owned()]).expect("params");
            (params.is_ca, params.extended_key_usages) = (is_ca, usages.to_vec());
            params.signed_by(&KeyPair::generate().expect("key"), &issuer).expect("signed").der().clone()
        };
        let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
        let is_valid = |leaf: &CertificateDer<'_>, usage: Usage, root: &CertificateDer<'_>| {
            is_trusted(leaf, usage, std::slice::from_ref(root), UnixTime::now(), &algorithms)
        };
        let ca = || IsCa::Ca(BasicConstraints::Unconstrained);
        let any = issue(&[], ca());
        assert!(is_valid(&any, Usage::Server, &root) && is_valid(&any, Usage::Client, &root));
        assert!(!is_valid(&any, Usage::Server, &other_root));
        let client = issue(&[ExtendedKeyUsagePurpose::ClientAuth], ca());
        assert!(is_valid(&client, Usage::Client, &root) && !is_valid(&client, Usage::Server, &root));
        assert!(!is_valid(&issue(&[], IsCa::NoCa), Usage::Client, &root), "ordinary leaves are left to webpki");
        assert!(is_valid(&issue(&[ExtendedKeyUsagePurpose::Any], IsCa::NoCa), Usage::Client, &root));
    }
}
