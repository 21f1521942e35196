//! Keys of service-account tokens: RSA and ECDSA, private and public, as upstream reads them.
//! Source: `client-go/util/keyutil`, `pkg/serviceaccount/jwt.go`.

use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::encoding::PublicKeyX509Der;
use aws_lc_rs::rand::SecureRandom;
use aws_lc_rs::rsa::{KeyPair as RsaKeyPair, PublicKeyComponents};
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair,
    EcdsaSigningAlgorithm, KeyPair as _, RSA_PKCS1_SHA256,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_json::{Value, json};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::{PublicKey, RSAPublicKey};
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::pem::Block;
use crate::{Error, Result};

/// Maximum number of keys read from one file.
const KEYS_MAX: usize = 256;

const CURVES: [(&str, &EcdsaSigningAlgorithm); 3] = [
    ("ES256", &ECDSA_P256_SHA256_FIXED_SIGNING),
    ("ES384", &ECDSA_P384_SHA384_FIXED_SIGNING),
    ("ES512", &ECDSA_P521_SHA512_FIXED_SIGNING),
];

/// A private key.
pub(crate) enum Signer {
    Ec { pair: EcdsaKeyPair, algorithm: &'static str },
    Rsa(Box<RsaKeyPair>),
}

/// A public key and its key ID.
#[derive(Debug, Clone)]
pub(crate) struct VerificationKey {
    pub id: String,
    pub jwk: Value,
}

/// Strips leading zero bytes.
fn unpadded(number: &[u8]) -> &[u8] {
    let from = number.iter().position(|byte| *byte != 0).unwrap_or(number.len());
    number.get(from..).unwrap_or_default()
}

fn blocks(pem: &str) -> impl Iterator<Item = Block> {
    crate::pem::blocks(pem.as_bytes()).into_iter().take(KEYS_MAX)
}

impl Signer {
    /// Parses the first private key in `pem`.
    pub(crate) fn from_pem(pem: &str) -> Result<Self> {
        let found = blocks(pem).find_map(|block| Self::from_block(&block));
        found.ok_or_else(|| Error::Key("data does not contain a valid RSA or ECDSA private key".to_owned()))
    }

    fn from_block(block: &Block) -> Option<Self> {
        let der = &block.der;
        if !matches!(block.label.as_str(), "PRIVATE KEY" | "EC PRIVATE KEY" | "RSA PRIVATE KEY") {
            return None;
        }
        let rsa = RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der));
        rsa.map(|pair| Self::Rsa(Box::new(pair))).ok().or_else(|| {
            let on_curve = |(algorithm, curve): &(&'static str, &'static EcdsaSigningAlgorithm)| {
                let pair = EcdsaKeyPair::from_private_key_der(curve, der).ok()?;
                Some(Self::Ec { pair, algorithm })
            };
            CURVES.iter().find_map(on_curve)
        })
    }

    pub(crate) fn algorithm(&self) -> &'static str {
        match self {
            Self::Ec { algorithm, .. } => algorithm,
            Self::Rsa(_) => "RS256",
        }
    }

    pub(crate) fn sign(&self, random: &dyn SecureRandom, text: &[u8]) -> Result<Vec<u8>> {
        let failed = |_| Error::Token("the key does not sign".to_owned());
        match self {
            Self::Ec { pair, .. } => Ok(pair.sign(random, text).map_err(failed)?.as_ref().to_vec()),
            Self::Rsa(pair) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, random, text, &mut signature).map_err(failed)?;
                Ok(signature)
            }
        }
    }

    pub(crate) fn public(&self) -> Result<VerificationKey> {
        let der: aws_lc_rs::encoding::PublicKeyX509Der<'static> = match self {
            Self::Ec { pair, .. } => pair.public_key().as_der(),
            Self::Rsa(pair) => pair.public_key().as_der(),
        }
        .map_err(|_| Error::Key("failed to encode the public key".to_owned()))?;
        VerificationKey::from_spki(der.as_ref()).ok_or_else(|| Error::Key("unsupported key type".to_owned()))
    }
}

impl VerificationKey {
    /// Returns all public keys in `pem`, including those of certificates and private keys.
    pub(crate) fn all_from_pem(pem: &str) -> Result<Vec<Self>> {
        let found: Vec<Self> = blocks(pem).filter_map(|block| Self::from_block(&block)).collect();
        if found.is_empty() {
            return Err(Error::Key("data does not contain any valid RSA or ECDSA public keys".to_owned()));
        }
        Ok(found)
    }

    fn from_block(block: &Block) -> Option<Self> {
        match block.label.as_str() {
            "PUBLIC KEY" => Self::from_spki(&block.der),
            "RSA PUBLIC KEY" => {
                let (_, key) = RSAPublicKey::from_der(&block.der).ok()?;
                let components = PublicKeyComponents { n: unpadded(key.modulus), e: unpadded(key.exponent) };
                let info: PublicKeyX509Der<'static> = components.as_der().ok()?;
                Self::from_spki(info.as_ref())
            }
            "CERTIFICATE" => Self::from_spki(X509Certificate::from_der(&block.der).ok()?.1.public_key().raw),
            _ => Signer::from_block(block)?.public().ok(),
        }
    }

    /// Parses a DER `SubjectPublicKeyInfo`; its digest is the key ID.
    pub(crate) fn from_spki(der: &[u8]) -> Option<Self> {
        let (_, info) = SubjectPublicKeyInfo::from_der(der).ok()?;
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, info.raw);
        let id = URL_SAFE_NO_PAD.encode(digest);
        let jwk = match info.parsed().ok()? {
            PublicKey::RSA(key) => {
                let number = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(unpadded(bytes));
                json!({"use": "sig", "kty": "RSA", "kid": id, "alg": "RS256", "n": number(key.modulus), "e": number(key.exponent)})
            }
            PublicKey::EC(point) => {
                let (tag, coordinates) = point.data().split_first()?;
                let (curve, algorithm) = match coordinates.len() {
                    64 => ("P-256", "ES256"),
                    96 => ("P-384", "ES384"),
                    132 => ("P-521", "ES512"),
                    _ => return None,
                };
                // Only uncompressed points are supported.
                let (x, y) = coordinates.split_at((*tag == 4).then_some(coordinates.len() / 2)?);
                json!({"use": "sig", "kty": "EC", "kid": id, "crv": curve, "alg": algorithm,
                    "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)})
            }
            _ => return None,
        };
        Some(Self { id, jwk })
    }
}
