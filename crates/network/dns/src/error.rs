//! Errors of the DNS server.

use std::net::SocketAddr;

/// Why the DNS server could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster domain is not a DNS name.
    #[error("invalid cluster domain {domain:?}: {reason}")]
    ClusterDomain {
        /// The configured value.
        domain: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A socket could not be bound.
    #[error("listen on {address}")]
    Listen {
        /// The socket's address.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
}
