//! X.509 certificates that upstream takes and the TLS library does not: of version 1, which `openssl x509 -req` makes when
//! it is told nothing else, those that might sign others, which `openssl req -x509` makes, and those for any usage.
//!
//! Source: RFC 5280 sections 4.1 and 6.1.3; a certificate without `extendedKeyUsage` may be used for anything.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use x509_parser::prelude::{
    FromDer, ParsedExtension, SubjectPublicKeyInfo, X509Certificate, X509Extension, X509Version,
};

fn read<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, certificate)| certificate)
}

/// The key of a certificate, whatever else stands in it.
pub(crate) fn public_key<'a>(leaf: &'a CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'a>> {
    Some(SubjectPublicKeyInfoDer::from(read(leaf)?.tbs_certificate.subject_pki.raw))
}

/// Whether the key of `leaf` made `signature` by one of `algorithms`.
pub(crate) fn has_signed(
    leaf: &CertificateDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    read(leaf).is_some_and(|own| {
        let key = &own.tbs_certificate.subject_pki;
        algorithms.iter().any(|algorithm| is_signature(*algorithm, key, message, signature))
    })
}

fn is_signature(
    algorithm: &dyn SignatureVerificationAlgorithm,
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    Signed::key_algorithm(key.raw) == Some(algorithm.public_key_alg_id().as_ref())
        && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
}

/// What a certificate has to be good for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Client,
    Server,
}

/// Whether the library leaves it to this module to judge a certificate.
fn is_ours(certificate: &X509Certificate<'_>, usage: Usage) -> bool {
    if certificate.version() == X509Version::V1 {
        return true;
    }
    let is_authority = certificate.basic_constraints().is_ok_and(|found| found.is_some_and(|own| own.value.ca));
    let is_usable = certificate.extended_key_usage().is_ok_and(|found| {
        found.is_none_or(|own| {
            own.value.any || if usage == Usage::Client { own.value.client_auth } else { own.value.server_auth }
        })
    });
    // The library wants the usage by its own name.
    let is_for_any = certificate.extended_key_usage().is_ok_and(|found| found.is_some_and(|own| own.value.any));
    let is_known = |extension: &X509Extension<'_>| {
        use ParsedExtension::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAlternativeName};
        let parsed = extension.parsed_extension();
        matches!(parsed, BasicConstraints(_) | ExtendedKeyUsage(_) | KeyUsage(_) | SubjectAlternativeName(_))
    };
    (is_authority || is_for_any)
        && is_usable
        && certificate.extensions().iter().all(|own| !own.critical || is_known(own))
}

/// Whether `leaf` is a certificate of these kinds, signed by one of `authorities`, and neither too young nor over.
pub(crate) fn is_signed(
    leaf: &CertificateDer<'_>,
    usage: Usage,
    authorities: &[CertificateDer<'_>],
    now: UnixTime,
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let Some(certificate) = read(leaf).filter(|certificate| is_ours(certificate, usage)) else { return false };
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let validity = certificate.validity();
    if now < validity.not_before.timestamp() || now > validity.not_after.timestamp() {
        return false;
    }
    authorities.iter().filter_map(read).any(|authority| {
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
            && is_signature(*algorithm, key, parts.content, &certificate.signature_value.data)
    })
}

/// `SEQUENCE { tbsCertificate, signatureAlgorithm, signatureValue }` by its bytes.
struct Signed<'a> {
    content: &'a [u8],
    /// What is inside the `AlgorithmIdentifier`.
    algorithm: &'a [u8],
}

impl<'a> Signed<'a> {
    fn of(der: &'a [u8]) -> Option<Self> {
        let (_, inside, _) = element(der)?;
        let (content, _, rest) = element(inside)?;
        let (_, algorithm, _) = element(rest)?;
        Some(Self { content, algorithm })
    }

    /// What is inside the `AlgorithmIdentifier` of a `SubjectPublicKeyInfo`.
    fn key_algorithm(der: &'a [u8]) -> Option<&'a [u8]> {
        let (_, inside, _) = element(der)?;
        element(inside).map(|(_, algorithm, _)| algorithm)
    }
}

/// The first element of `der`, its content, and what follows it.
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
    fn certificates_that_might_sign_are_good_as_others() {
        let authority = |name: &str| {
            let mut params = CertificateParams::new([]).expect("params");
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate().expect("key");
            let own = params.self_signed(&key).expect("signed");
            (own.der().clone(), Issuer::new(params, key))
        };
        let ((root, issuer), (stranger, _)) = (authority("root"), authority("root"));
        let issue = |usages: &[ExtendedKeyUsagePurpose], is_ca: IsCa| {
            let mut params = CertificateParams::new(["hook.example".to_owned()]).expect("params");
            (params.is_ca, params.extended_key_usages) = (is_ca, usages.to_vec());
            params.signed_by(&KeyPair::generate().expect("key"), &issuer).expect("signed").der().clone()
        };
        let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
        let is_good = |leaf: &CertificateDer<'_>, usage: Usage, root: &CertificateDer<'_>| {
            is_signed(leaf, usage, std::slice::from_ref(root), UnixTime::now(), &algorithms)
        };
        let able = || IsCa::Ca(BasicConstraints::Unconstrained);
        let any = issue(&[], able());
        assert!(is_good(&any, Usage::Server, &root) && is_good(&any, Usage::Client, &root));
        assert!(!is_good(&any, Usage::Server, &stranger));
        let client = issue(&[ExtendedKeyUsagePurpose::ClientAuth], able());
        assert!(is_good(&client, Usage::Client, &root) && !is_good(&client, Usage::Server, &root));
        assert!(!is_good(&issue(&[], IsCa::NoCa), Usage::Client, &root), "the TLS library judges it");
        assert!(is_good(&issue(&[ExtendedKeyUsagePurpose::Any], IsCa::NoCa), Usage::Client, &root));
    }
}
