//! TLS client configuration for one endpoint: system roots, private CAs and client certificates.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_tls::{IdentityError, Trust, Verifier};
use rustls::client::ResolvesClientCert;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SignatureScheme};

use crate::{Error, Result};

/// Whom a client trusts, and how it identifies itself. By default it trusts the system's roots.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// PEM files that are trusted in addition to the system's roots.
    pub ca_files: Vec<PathBuf>,
    /// PEM files of client certificates and their keys.
    pub client_pairs: Vec<(PathBuf, PathBuf)>,
    /// With `true`, any certificate is accepted.
    pub skip_verify: Option<bool>,
    /// The only host whose certificate is not verified. The servers that it redirects to are.
    pub unverified_host: Option<String>,
}

impl TlsOptions {
    /// Returns whether no option is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether the certificate of `host` is verified.
    pub fn verifies(&self, host: &str) -> bool {
        self.skip_verify != Some(true) && self.unverified_host.as_deref() != Some(host)
    }

    /// Reads the files and builds a configuration. Blocks.
    pub(crate) fn client_config(&self, verify: bool) -> Result<Arc<ClientConfig>> {
        let verifier = if verify {
            let mut roots = coracle_tls::system_roots();
            for file in &self.ca_files {
                roots.extend(read_certificates(file)?);
            }
            Verifier::new(roots)
        } else {
            Verifier::insecure()
        };
        let identities = self.client_pairs.iter().map(|(certificate, key)| read_identity(certificate, key));
        let identities = ClientIdentities(identities.collect::<Result<_>>()?);
        Ok(Arc::new(coracle_tls::client(Trust::Verifier(verifier)).with_client_cert_resolver(Arc::new(identities))))
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(|error| Error::fatal(format!("read {}: {error}", path.display())))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let pem = read(path)?;
    let certificates = coracle_tls::certificates(&pem);
    if certificates.is_empty() {
        return Err(Error::fatal(format!("{} contains no PEM certificate", path.display())));
    }
    Ok(certificates)
}

fn read_identity(certificate: &Path, key: &Path) -> Result<Arc<CertifiedKey>> {
    coracle_tls::identity(&read(certificate)?, &read(key)?).map_err(|error| {
        Error::fatal(match error {
            IdentityError::NoCertificate => format!("{} contains no PEM certificate", certificate.display()),
            IdentityError::Certificate => format!("{}: {error}", certificate.display()),
            _ => format!("{} contains no usable private key: {error}", key.display()),
        })
    })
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
