//! TLS configuration: which peers are trusted, and how a client or a server identifies itself.
//!
//! Users bring the certificates that work with upstream, so everything here accepts what Go's `crypto/x509` does.

mod chain;
mod client_verifier;
mod names;
mod pem;
mod roots;
mod signature;
mod verifier;

use std::sync::{Arc, LazyLock};

use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};

pub use self::chain::{Usage, verify_chain};
pub use self::client_verifier::ClientVerifier;
pub use self::pem::{IdentityError, certificates, identity, single};
pub use self::roots::{cached_system_roots, system_roots};
pub use self::verifier::Verifier;

/// Which servers a client accepts.
#[derive(Debug)]
pub enum Trust {
    /// Those whose certificate chains to one of these roots by the rules of WebPKI.
    Roots(RootCertStore),
    /// Those that the verifier accepts.
    Verifier(Verifier),
}

/// Returns the process's crypto provider.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    Arc::clone(&PROVIDER)
}

/// Returns why no client can use TLS 1.2, if the provider has suites for that version and none fits the server's key.
#[must_use]
pub fn tls12_obstacle(provider: &CryptoProvider, identity: &rustls::sign::CertifiedKey) -> Option<String> {
    let algorithm = identity.key.algorithm();
    let suites = Vec::from_iter(provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none()));
    if suites.is_empty() || suites.iter().any(|suite| suite.usable_for_signature_algorithm(algorithm)) {
        return None;
    }

    let family = if algorithm == rustls::SignatureAlgorithm::RSA { "RSA" } else { "ECDSA" };
    Some(format!(
        "no client can connect with TLS 1.2, because none of the chosen cipher suites fits the certificate's {algorithm:?} \
         key: add TLS_ECDHE_{family}_WITH_AES_128_GCM_SHA256"
    ))
}

/// Begins a configuration for TLS 1.2 and 1.3. The caller adds its certificate, or none.
#[must_use]
pub fn client(trust: Trust) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    client_with(provider(), trust)
}

/// Like [`client`], but prefers AES-128 as Go's clients do, which is cheaper for both sides.
#[must_use]
pub fn client_preferring_aes128(trust: Trust) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut provider = CryptoProvider::clone(&provider());
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    client_with(Arc::new(provider), trust)
}

fn client_with(provider: Arc<CryptoProvider>, trust: Trust) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider has the default versions");
    match trust {
        Trust::Roots(roots) => builder.with_root_certificates(roots),
        Trust::Verifier(verifier) => builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)),
    }
}
