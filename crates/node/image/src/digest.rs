//! Content digests such as `sha256:<64 hex digits>`. Source: OCI image specification, "Digests".

use std::fmt;
use std::io::{self, Read, Write};

use aws_lc_rs::digest::{Context, SHA256, SHA384, SHA512};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// A validated SHA-256, SHA-384 or SHA-512 digest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(String);

impl Digest {
    /// Parses `algorithm:hex`. Fails for other algorithms and for malformed digits.
    pub fn parse(text: &str) -> Result<Self> {
        let (algorithm, hex) = text.split_once(':').unwrap_or_default();
        let supported = matches!((algorithm, hex.len()), ("sha256", 64) | ("sha384", 96) | ("sha512", 128));
        if supported && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
            return Ok(Self(text.to_owned()));
        }
        Err(Error::Corrupt(format!("unsupported digest {:?}", text.chars().take(100).collect::<String>())))
    }

    /// Returns the SHA-256 digest of `content`.
    #[must_use]
    pub fn of(content: &[u8]) -> Self {
        let mut hasher = Hasher::default();
        hasher.update(content);
        hasher.finish()
    }

    /// Returns the SHA-256 digest of a stream.
    pub fn of_stream(stream: impl Read) -> io::Result<Self> {
        let mut sink = Hashing::new(io::sink(), Hasher::default());
        io::copy(&mut io::BufReader::with_capacity(64 << 10, stream), &mut sink)?;
        Ok(sink.hasher.finish())
    }

    /// Returns the hex digits without the algorithm.
    #[must_use]
    pub fn hex(&self) -> &str {
        self.0.split_once(':').unwrap_or_default().1
    }

    /// Returns the whole digest, with its algorithm.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn algorithm(&self) -> &str {
        self.0.split_once(':').unwrap_or_default().0
    }

    /// Returns an empty hasher of this digest's algorithm.
    pub(crate) fn hasher(&self) -> Hasher {
        match self.algorithm() {
            "sha384" => Hasher { algorithm: "sha384", context: Context::new(&SHA384) },
            "sha512" => Hasher { algorithm: "sha512", context: Context::new(&SHA512) },
            _ => Hasher::default(),
        }
    }

    pub(crate) fn matches(&self, content: &[u8]) -> bool {
        let mut hasher = self.hasher();
        hasher.update(content);
        hasher.finish() == *self
    }

    /// Returns the chain ID of this layer on top of the chain `parent`. Source: OCI image specification, "ChainID".
    pub(crate) fn chained_to(&self, parent: Option<&Self>) -> Self {
        parent.map_or_else(|| self.clone(), |parent| Self::of(format!("{parent} {self}").as_bytes()))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for Digest {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        Self::parse(&text)
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.0
    }
}

/// Computes a digest with one of the algorithms that OCI digests may name, by default SHA-256.
#[derive(Clone)]
pub struct Hasher {
    algorithm: &'static str,
    context: Context,
}

impl Default for Hasher {
    fn default() -> Self {
        Self { algorithm: "sha256", context: Context::new(&SHA256) }
    }
}

impl Hasher {
    /// Adds the next bytes of the content.
    pub fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
    }

    /// Returns the digest of all that was added.
    pub fn finish(self) -> Digest {
        let hex = HEXLOWER.encode(self.context.finish().as_ref());
        Digest(format!("{}:{hex}", self.algorithm))
    }
}

/// A reader or writer that hashes and counts the bytes that pass through it.
pub(crate) struct Hashing<T> {
    pub inner: T,
    pub hasher: Hasher,
    pub bytes: u64,
}

impl<T> Hashing<T> {
    pub fn new(inner: T, hasher: Hasher) -> Self {
        Self { inner, hasher, bytes: 0 }
    }
}

impl<T: Read> Read for Hashing<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(buffer.get(..count).unwrap_or_default());
        self.bytes += count as u64;
        Ok(count)
    }
}

impl<T: Write> Write for Hashing<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(buffer)?;
        self.hasher.update(buffer.get(..count).unwrap_or_default());
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_digests() {
        let empty = Digest::of(b"");
        assert_eq!(empty.as_str(), "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
        assert_eq!(Digest::parse(empty.as_str()), Ok(empty));
        for bad in ["", "sha256:", "sha512:00", "sha256:../../../etc/passwd", &format!("sha256:{}", "G".repeat(64))] {
            assert!(Digest::parse(bad).is_err(), "{bad}");
        }
    }
}
