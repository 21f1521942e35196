//! The keys, requests and certificates of pods, and trust bundles.
//! Source: `pkg/apis/certificates/validation`, `pkg/kubelet/podcertificate`, `pkg/kubelet/clustertrustbundle`.

use std::collections::{BTreeSet, HashMap};

use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, RsaKeySize};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry as oid;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::public_key::PublicKey;

use crate::certificate::to_pem;
use crate::{CertificateInfo, Error, Result};

/// What is wrong with a request, a certificate or a bundle, in upstream's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(String);

fn invalid<T>(text: impl Into<String>) -> std::result::Result<T, Invalid> {
    Err(Invalid(text.into()))
}

/// A new private key, and a request that names nothing but its public key.
pub struct PodKey {
    /// In PKCS#8.
    pub key_pem: String,
    /// The DER of the PKCS#10 request.
    pub request: Vec<u8>,
}

impl PodKey {
    /// Generates a key of a `keyType`, such as `ED25519`. RSA takes seconds.
    pub fn generate(key_type: &str) -> Result<Self> {
        let key = match key_type {
            "RSA3072" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_3072),
            "RSA4096" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_4096),
            "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
            "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
            "ECDSAP521" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512),
            "ED25519" => KeyPair::generate_for(&rcgen::PKCS_ED25519),
            other => return Err(Error::Key(format!("unknown key type {other:?}"))),
        }?;

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        Ok(Self { key_pem: key.serialize_pem(), request: params.serialize_request(&key)?.der().to_vec() })
    }
}

fn parse_request(der: &[u8]) -> std::result::Result<X509CertificationRequest<'_>, Invalid> {
    match X509CertificationRequest::from_der(der) {
        Ok(([], request)) => Ok(request),
        _ => invalid("must be a valid PKCS#10 CSR"),
    }
}

/// Checks that a request has a key of an allowed type, and is signed with it.
pub fn check_request(der: &[u8]) -> std::result::Result<(), Invalid> {
    let request = parse_request(der)?;
    let info = &request.certification_request_info;
    let key = &info.subject_pki;
    let curve = key.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());

    let is_signed = match (key.parsed(), curve) {
        (Ok(PublicKey::RSA(rsa)), _) if ![3072, 4096].contains(&rsa.key_size()) => {
            return invalid("RSA keys must have modulus size 3072 or 4096");
        }
        (Ok(PublicKey::RSA(_)), _) => request.verify_signature().is_ok(),
        // The parser cannot verify this curve.
        (Ok(PublicKey::EC(point)), Some(curve)) if curve == oid::OID_NIST_EC_P521 => {
            let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_ASN1, point.data());
            key.verify(info.raw, &request.signature_value.data).is_ok()
        }
        (Ok(PublicKey::EC(_)), Some(curve)) if curve == oid::OID_EC_P256 || curve == oid::OID_NIST_EC_P384 => {
            request.verify_signature().is_ok()
        }
        (Ok(PublicKey::EC(_)), _) => return invalid("elliptic public keys must use curve P256, P384, or P521"),
        _ if key.algorithm.algorithm == oid::OID_SIG_ED25519 => request.verify_signature().is_ok(),
        _ => return invalid("unknown public key type; supported types are Ed25519, ECDSA, and RSA"),
    };
    if is_signed { Ok(()) } else { invalid("invalid signature") }
}

/// Checks that a chain was issued for the key of a request, and returns its first certificate.
pub fn check_chain(pem: &str, request: &[u8]) -> std::result::Result<CertificateInfo, Invalid> {
    let blocks = blocks(pem);
    if blocks.iter().any(|block| block.label != CERTIFICATE) {
        return invalid("issued certificate chain must consist entirely of CERTIFICATE PEM blocks");
    }
    let Some((first, rest)) = blocks.split_first() else {
        return invalid("issued certificate chain must contain at least one certificate");
    };
    let (Ok((_, leaf)), Ok(info)) = (X509Certificate::from_der(&first.der), CertificateInfo::from_der(&first.der))
    else {
        return invalid("leaf certificate does not parse as valid X.509");
    };

    if info.dns_names.iter().any(|name| name.split('.').any(str::is_empty)) {
        return invalid("leaf certificate's DNSName should not be empty, contain '..', or start or end with '.'");
    }
    let requested = parse_request(request)?.certification_request_info.subject_pki;
    let issued = leaf.public_key();
    if issued.algorithm.algorithm != requested.algorithm.algorithm
        || issued.subject_public_key != requested.subject_public_key
    {
        return invalid("leaf certificate was not issued to the requested public key");
    }
    if rest.iter().any(|block| X509Certificate::from_der(&block.der).is_err()) {
        return invalid("intermediate certificate does not parse as valid X.509");
    }
    Ok(info)
}

/// Checks that a bundle has only certificates of CAs, at least one, and each once.
pub fn check_trust_bundle(pem: &str) -> std::result::Result<(), Invalid> {
    let blocks = blocks(pem);
    let mut seen = HashMap::new();
    for (index, block) in blocks.iter().enumerate() {
        match X509Certificate::from_der(&block.der) {
            _ if block.label != CERTIFICATE => {
                return invalid(format!("entry {index} has bad block type: {}", block.label));
            }
            _ if block.has_headers => return invalid(format!("entry {index} has PEM block headers")),
            Err(_) => return invalid(format!("entry {index} does not parse as X.509")),
            Ok((_, anchor)) if !anchor.is_ca() => {
                return invalid(format!("entry {index} does not have the CA bit set"));
            }
            Ok(_) => {}
        }
        if let Some(first) = seen.insert(&block.der, index) {
            return invalid(format!("duplicate trust anchor (indices [{first} {index}])"));
        }
    }
    if blocks.is_empty() { invalid("at least one trust anchor must be provided") } else { Ok(()) }
}

/// Returns the certificates of several bundles, each once, in an order that depends only on them.
#[must_use]
pub fn merge_trust_bundles(pems: &[&str]) -> String {
    let mut anchors = BTreeSet::new();
    for block in pems.iter().flat_map(|pem| blocks(pem)).filter(|block| block.label == CERTIFICATE) {
        anchors.insert(block.der);
    }
    anchors.iter().map(|der| to_pem(der)).collect()
}

/// Returns the certificates of a chain in their order, without the text between them.
#[must_use]
pub fn clean_chain(pem: &str) -> String {
    blocks(pem).iter().map(|block| to_pem(&block.der)).collect()
}

const CERTIFICATE: &str = "CERTIFICATE";

struct Block<'a> {
    label: &'a str,
    has_headers: bool,
    der: Vec<u8>,
}

/// Returns the blocks of any type. As in Go, a damaged one counts as text between the others.
fn blocks<'a>(pem: &'a str) -> Vec<Block<'a>> {
    let block = |text: &'a str| {
        let (label, rest) = text.split_once("-----")?;
        let (body, end) = rest.split_once("-----END ")?;
        end.strip_prefix(label)?.strip_prefix("-----")?;
        let base64: String = body.lines().filter(|line| !line.contains(':')).flat_map(str::split_whitespace).collect();
        Some(Block { label, has_headers: body.contains(':'), der: STANDARD.decode(base64).ok()? })
    };
    pem.split("-----BEGIN ").skip(1).filter_map(block).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(key: &PodKey, is_ca: bool) -> String {
        let mut params = CertificateParams::default();
        if is_ca {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        }
        params.self_signed(&KeyPair::from_pem(&key.key_pem).expect("a key")).expect("a certificate").pem()
    }

    fn problem<T>(result: std::result::Result<T, Invalid>) -> String {
        result.err().map(|problem| problem.0).unwrap_or_default()
    }

    #[test]
    fn a_request_proves_its_key() {
        for key_type in ["ED25519", "ECDSAP256", "ECDSAP384", "ECDSAP521", "RSA3072"] {
            let mut request = PodKey::generate(key_type).expect("a key").request;
            assert_eq!(check_request(&request), Ok(()), "{key_type}");
            *request.last_mut().expect("a signature") ^= 1;
            assert_eq!(problem(check_request(&request)), "invalid signature", "{key_type}");
        }
        assert_eq!(problem(check_request(b"text")), "must be a valid PKCS#10 CSR");
    }

    #[test]
    fn a_chain_is_for_the_requested_key() {
        let [key, other] = [(); 2].map(|()| PodKey::generate("ED25519").expect("a key"));
        let chain = certificate(&key, false);
        assert!(check_chain(&chain, &key.request).is_ok());
        assert!(problem(check_chain(&chain, &other.request)).contains("not issued to the requested public key"));
        assert!(problem(check_chain(&(chain + &key.key_pem), &key.request)).contains("entirely of CERTIFICATE"));
    }

    #[test]
    fn a_bundle_has_distinct_authorities() {
        let key = PodKey::generate("ECDSAP256").expect("a key");
        let [first, second] = [(); 2].map(|()| certificate(&key, true));
        let check = |parts: &[&str]| problem(check_trust_bundle(&parts.concat()));
        assert_eq!(check(&["a comment\n", &first, &second]), "");
        assert_eq!(check(&["text"]), "at least one trust anchor must be provided");
        assert_eq!(check(&[&first, &first]), "duplicate trust anchor (indices [0 1])");
        assert_eq!(check(&[&first, &key.key_pem]), "entry 1 has bad block type: PRIVATE KEY");
        assert_eq!(check(&[&certificate(&key, false)]), "entry 0 does not have the CA bit set");

        let merged = merge_trust_bundles(&[&first, "a comment", &second, &first]);
        assert_eq!((blocks(&merged).len(), &merged), (2, &merge_trust_bundles(&[&second, &first])));
    }
}
