//! TLS client configuration for one endpoint: system roots, private CAs and client certificates.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_host::Context;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::{Error, Result};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TlsOptions {
    /// PEM files that are trusted in addition to the system's roots.
    pub ca_files: Vec<PathBuf>,
    /// PEM files of client certificates and their keys.
    pub client_pairs: Vec<(PathBuf, PathBuf)>,
    pub skip_verify: Option<bool>,
    /// The only host whose certificate is not verified. The servers that it redirects to are.
    pub unverified_host: Option<String>,
}

impl TlsOptions {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub fn verifies(&self, host: &str) -> bool {
        self.skip_verify != Some(true) && self.unverified_host.as_deref() != Some(host)
    }

    /// Reads the files and builds a configuration. Blocks.
    pub fn client_config(&self, verify: bool) -> Result<Arc<ClientConfig>> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut trusted = Vec::new();
        if verify {
            trusted = system_roots();
            for file in &self.ca_files {
                trusted.extend(read_certificates(file)?);
            }
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let identities = self.client_pairs.iter().map(|(certificate, key)| read_identity(certificate, key, &provider));
        let identities = ClientIdentities(identities.collect::<Result<_>>()?);
        let config = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::Config(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier { verify, trusted, roots, provider }))
            .with_client_cert_resolver(Arc::new(identities));
        Ok(Arc::new(config))
    }
}

fn system_roots() -> Vec<CertificateDer<'static>> {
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

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let pem = std::fs::read(path).context(|| format!("read {}", path.display()))?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem).flatten().collect();
    if certificates.is_empty() {
        return Err(Error::Config(format!("{} contains no PEM certificate", path.display())));
    }
    Ok(certificates)
}

fn read_identity(certificate: &Path, key: &Path, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>> {
    let pem = std::fs::read(key).context(|| format!("read {}", key.display()))?;
    let parsed = PrivateKeyDer::from_pem_slice(&pem).ok();
    let signing_key = parsed.and_then(|parsed| provider.key_provider.load_private_key(parsed).ok());
    let signing_key =
        signing_key.ok_or_else(|| Error::Config(format!("{} contains no usable private key", key.display())))?;
    Ok(Arc::new(CertifiedKey::new(read_certificates(certificate)?, signing_key)))
}

/// Offers the client certificate whose issuer the server asks for, or else the first.
#[derive(Debug)]
struct ClientIdentities(Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for ClientIdentities {
    fn resolve(&self, issuers: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let is_accepted = |der: &CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(der)
                .is_ok_and(|(_, parsed)| issuers.contains(&parsed.issuer().as_raw()))
        };
        self.0.iter().find(|identity| identity.cert.iter().any(is_accepted)).or(self.0.first()).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}

/// WebPKI verification that also accepts a trusted certificate as the server's own, as Go does.
///
/// `openssl req -x509` marks a self-signed certificate as a CA, which WebPKI alone rejects for a server.
#[derive(Debug)]
struct Verifier {
    verify: bool,
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    provider: Arc<CryptoProvider>,
}

fn is_valid_at(certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let period = parsed.validity().not_before.timestamp()..=parsed.validity().not_after.timestamp();
    i64::try_from(now.as_secs()).is_ok_and(|now| period.contains(&now))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        if self.verify {
            let parsed = ParsedCertificate::try_from(end_entity)?;
            let is_trusted = self.trusted.iter().any(|trusted| trusted.as_ref() == end_entity.as_ref());
            if !is_trusted || !is_valid_at(end_entity, now) {
                let algorithms = self.provider.signature_verification_algorithms.all;
                verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
            }
            verify_server_name(&parsed, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        // The signature of an unverified key proves nothing, and checking it would reject X.509 v1 certificates.
        if !self.verify {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        if !self.verify {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
