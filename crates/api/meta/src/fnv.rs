//! The FNV-1a hash. Its values are in stored objects and in the names of host resources, so they must never change.

/// Hashes the concatenation of `parts` to 32 bits, as Go's `fnv.New32a`.
#[must_use]
pub fn hash32(parts: &[&[u8]]) -> u32 {
    parts.iter().copied().flatten().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

/// Hashes the concatenation of `parts` to 64 bits, as Go's `fnv.New64a`.
#[must_use]
pub fn hash64(parts: &[&[u8]]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    parts.iter().copied().flatten().fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_the_published_vectors() {
        assert_eq!((hash32(&[]), hash32(&[b"foo", b"bar"])), (0x811c_9dc5, 0xbf9c_f968));
        assert_eq!((hash64(&[]), hash64(&[b"foo", b"bar"])), (0xcbf2_9ce4_8422_2325, 0x8594_4171_f739_67e8));
    }
}
