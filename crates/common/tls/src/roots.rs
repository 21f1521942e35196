//! Finds the host's root certificates.

use std::sync::LazyLock;

use rustls::pki_types::CertificateDer;

/// Reads the distribution's root certificates, and those that `SSL_CERT_FILE` and `SSL_CERT_DIR` name. Logs each file that
/// cannot be read. Blocks.
#[must_use]
pub fn system_roots() -> Vec<CertificateDer<'static>> {
    // With `SSL_CERT_FILE` or `SSL_CERT_DIR` set, the first call returns only what they name.
    let mut results = vec![rustls_native_certs::load_native_certs()];
    if openssl_probe::has_ssl_cert_env_vars() {
        let dirs = openssl_probe::candidate_cert_dirs();
        results.extend(dirs.map(|dir| rustls_native_certs::load_certs_from_paths(None, Some(dir))));
    }

    let mut roots = Vec::new();
    for result in results {
        for error in result.errors {
            tracing::warn!(%error, "failed to load a root certificate");
        }
        roots.extend(result.certs);
    }
    roots
}

/// Like [`system_roots`], but reads the files only once. It is for callers that need the roots for each connection.
#[must_use]
pub fn cached_system_roots() -> Vec<CertificateDer<'static>> {
    static ROOTS: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(system_roots);
    ROOTS.clone()
}
