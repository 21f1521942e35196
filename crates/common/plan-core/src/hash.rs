//! Short hashes for the names of ReplicaSets, revisions and slices.

use coracle_api_meta::fnv;

/// An alphabet that cannot spell words. Source: `k8s.io/apimachinery/pkg/util/rand`.
const SAFE: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Maps each byte onto the safe alphabet.
#[must_use]
pub fn safe_encode(text: &str) -> String {
    text.bytes().map(|byte| char::from(SAFE[usize::from(byte) % SAFE.len()])).collect()
}

/// Hashes an object's JSON together with its collision count.
pub fn short_hash(json: &[u8], collisions: Option<i32>) -> String {
    let count = collisions.map(|count| u32::try_from(count).unwrap_or_default().to_le_bytes());
    safe_encode(&fnv::hash32(&[json, count.as_slice().as_flattened()]).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_upstream_values() {
        assert_eq!(short_hash(b"hello", None), safe_encode(&0x4f9f_2cab.to_string()));
        assert_eq!(safe_encode("0123456789"), "456789bcdf");
        assert_ne!(short_hash(b"x", None), short_hash(b"x", Some(1)));
    }
}
