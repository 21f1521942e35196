//! The interface for encryption at rest.

use crate::Key;

/// Why a value cannot be encrypted or decrypted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SealError(pub String);

/// Identifies the key that a value was encrypted with. Zero means unencrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SealId(pub u32);

/// The result of encrypting a value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sealed {
    /// The ciphertext, or `None` to store the value unchanged.
    pub value: Option<Vec<u8>>,
    /// Identifies the key that the stored value is encrypted with.
    pub id: SealId,
}

/// The result of decrypting a value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Opened {
    /// The plaintext, or `None` if the stored value was not encrypted.
    pub value: Option<Vec<u8>>,
    /// Identifies the key that the stored value is encrypted with.
    pub id: SealId,
}

/// Encrypts and decrypts stored values. Called on the writer thread, so it may block only briefly.
pub trait Encryptor: Send + Sync + 'static {
    /// Encrypts a value for storage under `key`.
    fn seal(&self, key: &Key, value: &[u8]) -> Result<Sealed, SealError>;

    /// Decrypts a value stored under `key`.
    fn open(&self, key: &Key, stored: &[u8]) -> Result<Opened, SealError>;

    /// Returns the ID of the key that [`Encryptor::seal`] currently uses for this collection.
    fn current(&self, collection: &str) -> SealId;

    /// Returns a number that changes whenever the keys may have changed. The store then rewrites all data, so that old
    /// keys can be removed.
    fn edition(&self) -> u64 {
        0
    }
}
