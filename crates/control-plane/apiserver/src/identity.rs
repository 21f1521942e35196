//! The name by which this server differs from the cluster's other API servers.

use data_encoding::BASE32_NOPAD;
use sha2::{Digest, Sha256};

/// Returns the name of this server's Lease.
pub(crate) fn server_id() -> String {
    name(&rustix::system::uname().nodename().to_string_lossy())
}

/// Source: `k8s.io/apiserver/pkg/server/config.go`, `APIServerID`.
pub(crate) fn name(host: &str) -> String {
    let mut hash = Sha256::new();
    for part in [host, "kube-apiserver"] {
        hash.update(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(part.as_bytes());
    }
    let digest = hash.finalize();
    format!("apiserver-{}", BASE32_NOPAD.encode(&digest[..16]).to_lowercase())
}
