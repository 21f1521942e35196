//! Certificates, certificate signing requests and service account tokens.
//!
//! Generated keys are ECDSA P-256, which is small and fast, unless RSA is requested; token keys may also be RSA. The
//! current time is always an argument ([`jiff::Timestamp`]): this crate never reads a clock or a file, so tests can
//! reproduce its behavior.

mod authority;
mod bootstrap_token;
mod certificate;
mod error;
mod jwt;
mod pem;
mod request;
mod signing;
mod succession;
mod token;
mod token_key;
pub mod workload;

pub use authority::{Authority, Issued, LeafParams};
pub use bootstrap_token::BootstrapToken;
pub use certificate::{
    CertificateInfo, certificate_info, certificates_from_pem, key_matches, public_key_sha256, unexpired_bundle,
};
pub use error::{Error, Result};
pub use jwt::{ALGORITHMS, JwkSet, Jwt, JwtError};
pub use pem::{certificate_blocks, private_key_block};
pub use request::{RequestInfo, check_request, new_request, request_info};
pub use signing::SigningOptions;
pub use succession::{is_issued_by, key_hashes, split_bundle, vouched_for};
pub use token::{Claims, KubernetesClaims, LEGACY_ISSUER, ObjectRef, TokenKey, TokenKeys, TokenRef};

#[cfg(test)]
mod tests {
    /// `.cargo/config.toml` selects this. CPU jitter would cost each process that uses TLS tens of milliseconds.
    #[test]
    fn randomness_is_seeded_by_the_kernel() {
        assert!(aws_lc_rs::try_fips_cpu_jitter_entropy().is_err());
    }
}
