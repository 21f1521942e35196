//! The key that protects a cluster's CAs on their way to a joining control plane. Source: kubeadm `--certificate-key`.

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::hmac;
use data_encoding::HEXLOWER_PERMISSIVE;

use crate::{Error, Result};

/// A text is not a certificate key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected {} hexadecimal digits", 2 * KEY_BYTES)]
pub struct InvalidCertificateKey;

const KEY_BYTES: usize = 32;

/// An AES-256-GCM key, written as 64 hexadecimal digits.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateKey([u8; KEY_BYTES]);

impl CertificateKey {
    /// Returns a random key.
    pub fn generate() -> Result<Self> {
        let mut key = [0; KEY_BYTES];
        aws_lc_rs::rand::fill(&mut key).map_err(|_| Error::Refused("failed to generate random bytes".to_owned()))?;
        Ok(Self(key))
    }

    /// Derives the key for one purpose from a random secret.
    pub(crate) fn derive(secret: &[u8], purpose: &str) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose.as_bytes());
        Self(std::array::from_fn(|index| tag.as_ref()[index]))
    }

    /// Parses the key from hexadecimal digits. The error does not repeat the text.
    pub fn parse(text: &str) -> std::result::Result<Self, InvalidCertificateKey> {
        let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).map_err(|_| InvalidCertificateKey)?;
        bytes.try_into().map(Self).map_err(|_| InvalidCertificateKey)
    }

    /// Returns the nonce, followed by the ciphertext.
    pub fn seal(&self, mut data: Vec<u8>) -> Result<Vec<u8>> {
        let nonce = RandomizedNonceKey::new(&AES_256_GCM, &self.0)
            .and_then(|key| key.seal_in_place_append_tag(Aad::empty(), &mut data))
            .map_err(|_| Error::Refused("failed to encrypt the certificates".to_owned()))?;
        Ok([&nonce.as_ref()[..], &data].concat())
    }

    /// Returns `None` if the data was sealed with another key, or was changed.
    #[must_use]
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, data) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let key = RandomizedNonceKey::new(&AES_256_GCM, &self.0).ok()?;
        let mut data = data.to_vec();
        Some(key.open_in_place(Nonce::from(nonce), Aad::empty(), &mut data).ok()?.to_vec())
    }
}

impl fmt::Display for CertificateKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&HEXLOWER_PERMISSIVE.encode(&self.0))
    }
}

impl fmt::Debug for CertificateKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("CertificateKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_only_what_it_has_sealed() {
        let [key, other] = [(); 2].map(|()| CertificateKey::generate().expect("key"));
        assert_eq!(CertificateKey::parse(&key.to_string()), Ok(key.clone()));
        assert!(["", "ab", &"g".repeat(64), &"é".repeat(32)].iter().all(|text| CertificateKey::parse(text).is_err()));
        let sealed = key.seal(b"secret".to_vec()).expect("sealed");
        assert_eq!(key.open(&sealed).as_deref(), Some(&b"secret"[..]));
        assert_eq!((other.open(&sealed), key.open(&sealed[1..]), key.open(&[])), (None, None, None));
    }
}
