//! The checksum of on-disk data. It detects corruption and is not cryptographic.

/// A running checksum. Its values are stored on disk, so the algorithm must not change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hash(u64);

impl Default for Hash {
    fn default() -> Self {
        Self(0x9e37_79b9_7f4a_7c15)
    }
}

impl Hash {
    /// Adds a word. Each step is a bijection of the state, so a change to a single word is always detected.
    pub(crate) fn number(self, word: u64) -> Self {
        Self((self.0 ^ word).wrapping_mul(0xff51_afd7_ed55_8ccd).rotate_left(31))
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        let (words, rest) = bytes.as_chunks::<8>();
        let mut last = [0; 8];
        last.iter_mut().zip(rest).for_each(|(slot, byte)| *slot = *byte);
        let initial = self.number(bytes.len() as u64);
        let hashed = words.iter().fold(initial, |hash, word| hash.number(u64::from_le_bytes(*word)));
        hashed.number(u64::from_le_bytes(last))
    }

    pub(crate) fn finish(self) -> u64 {
        let mixed = (self.0 ^ (self.0 >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        mixed ^ (mixed >> 29)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_are_stable() {
        let hashes = [
            Hash::default().finish(),
            Hash::default().bytes(b"").finish(),
            Hash::default().bytes(b"seven b").finish(),
            Hash::default().bytes(b"sixteen bytes ab").finish(),
        ];
        expect_test::expect!["877e2015a156cda7 30412d4ba4e3e8e5 f6eb0066d6ad37b3 e7e41ae545d29365"]
            .assert_eq(&hashes.map(|hash| format!("{hash:016x}")).join(" "));
    }
}
