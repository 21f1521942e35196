//! Derives per-value keys from a plugin-encrypted seed. Source: `k8s.io/apiserver/pkg/storage/value/encrypt/aes`.

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk};

use crate::cipher::Cipher;

pub(super) const SEED_BYTES: usize = 32;
const INFO_BYTES: usize = 32;
const KEY_BYTES: usize = 32;

/// A data encryption key, or the seed for deriving them.
pub(super) enum Dek {
    /// One key for all values. Supported for reading only.
    Key(Box<Cipher>),
    /// A seed from which each value's key is derived.
    Seed(Vec<u8>),
}

struct KeyLen;

impl KeyType for KeyLen {
    fn len(&self) -> usize {
        KEY_BYTES
    }
}

impl Dek {
    /// Creates a DEK from a decrypted DEK source of the given type.
    pub(super) fn new(source_type: u64, plaintext: Vec<u8>) -> Result<Self, String> {
        match source_type {
            0 => {
                let cipher = Cipher::gcm(&plaintext);
                let len = plaintext.len();
                cipher
                    .map(|cipher| Self::Key(Box::new(cipher)))
                    .ok_or_else(|| format!("crypto/aes: invalid key size {len}"))
            }
            1 if plaintext.len() < SEED_BYTES => {
                Err(format!("invalid seed length {} used for key generation", plaintext.len()))
            }
            1 => Ok(Self::Seed(plaintext)),
            other => Err(format!("unknown encryptedDEKSourceType: {other}")),
        }
    }

    fn derived(seed: &[u8], info: &[u8]) -> Result<Cipher, String> {
        let failed = |_| "failed to KDF expand seed with info".to_owned();
        let mut key = [0; KEY_BYTES];
        let prk = Prk::new_less_safe(HKDF_SHA256, seed);
        prk.expand(&[info], KeyLen).map_err(failed)?.fill(&mut key).map_err(failed)?;
        Cipher::gcm(&key).ok_or_else(|| "failed to build transformer with KDF derived key".to_owned())
    }

    pub(super) fn seal(&self, value: &[u8], path: &[u8]) -> Result<Vec<u8>, String> {
        match self {
            Self::Key(_) => Err("this DEK source type is read-only".to_owned()),
            Self::Seed(seed) => {
                let mut info = [0; INFO_BYTES];
                aws_lc_rs::rand::fill(&mut info).map_err(|_| "failed to generate info for KDF".to_owned())?;
                Self::derived(seed, &info)?.seal(&info, value, path)
            }
        }
    }

    pub(super) fn open(&self, stored: &[u8], path: &[u8]) -> Result<Vec<u8>, String> {
        match self {
            Self::Key(cipher) => cipher.open(stored, path),
            Self::Seed(seed) => {
                let (info, rest) =
                    stored.split_at_checked(INFO_BYTES).ok_or("the stored data was shorter than the required size")?;
                Self::derived(seed, info)?.open(rest, path)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_a_key_per_value() {
        let dek = Dek::new(1, vec![7; SEED_BYTES]).expect("a seed");
        let one = dek.seal(b"value", b"/a").expect("sealed");
        let other = dek.seal(b"value", b"/a").expect("sealed");
        assert_ne!(one[..INFO_BYTES], other[..INFO_BYTES]);
        assert_eq!(dek.open(&one, b"/a").expect("opened"), b"value");
        assert!(dek.open(&one, b"/b").is_err(), "the ciphertext is bound to its path");
        assert!(dek.open(&one[..20], b"/a").is_err());
        assert!(Dek::new(1, vec![7; 31]).is_err() && Dek::new(2, vec![7; 32]).is_err());
    }

    #[test]
    fn decrypts_with_single_key_dek() {
        let sealed = Cipher::gcm(&[3; 32]).expect("a key").seal(b"", b"value", b"/a").expect("sealed");
        let dek = Dek::new(0, vec![3; 32]).expect("a key");
        assert_eq!(dek.open(&sealed, b"/a").expect("opened"), b"value");
    }
}
