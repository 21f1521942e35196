//! The name by which this server differs from the cluster's other API servers.

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE32_NOPAD;

/// Returns the name of this server's Lease.
pub(crate) fn server_id() -> String {
    name(&rustix::system::uname().nodename().to_string_lossy())
}

/// Source: `k8s.io/apiserver/pkg/server/config.go`, `APIServerID`.
pub(crate) fn name(host: &str) -> String {
    let mut input = Vec::new();
    for part in [host, "kube-apiserver"] {
        input.extend(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        input.extend(part.as_bytes());
    }
    format!("apiserver-{}", BASE32_NOPAD.encode(&sha256(&input)[..16]).to_lowercase())
}

/// Returns the digest as an array, which can be the key of a cache.
pub(crate) fn sha256(bytes: impl AsRef<[u8]>) -> [u8; 32] {
    digest(&SHA256, bytes.as_ref()).as_ref().try_into().expect("the length of a SHA-256 digest")
}
