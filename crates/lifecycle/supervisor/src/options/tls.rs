//! User-provided serving certificates and client CAs.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use coracle_apiserver::{CipherSuites, NamedCertificate, Server, ServingCertificate, TlsOptions};
use coracle_instance::Scope;

use super::files;

const CERTIFICATE: &str = "--tls-cert-file";
const KEY: &str = "--tls-private-key-file";
const NAMED: &str = "--tls-sni-cert-key";
const CLIENTS: &str = "--client-ca-file";

/// The API server's certificate options, under upstream's names.
#[derive(Debug, Clone, Default)]
pub struct CertificateOptions {
    /// `--tls-cert-file`: the default serving certificate, with any intermediates.
    pub cert_file: Option<PathBuf>,
    /// The key of `cert_file`.
    pub private_key_file: Option<PathBuf>,
    /// Certificates that are selected by the name that a client asks for.
    pub named: Vec<NamedFiles>,
    /// `--client-ca-file`: CAs whose client certificates authenticate users.
    pub client_ca_file: Option<PathBuf>,
    /// The suites that clients may negotiate.
    pub cipher_suites: CipherSuites,
}

/// One value of `--tls-sni-cert-key`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedFiles {
    /// The certificate in PEM, followed by any intermediates.
    pub cert_file: PathBuf,
    /// The key of `cert_file`.
    pub private_key_file: PathBuf,
    /// The names to serve it for. Empty means those in the certificate.
    pub names: Vec<String>,
}

impl NamedFiles {
    fn read(&self) -> Result<ServingCertificate> {
        let certificate_pem = files::read(NAMED, &self.cert_file)?;
        Ok(ServingCertificate { certificate_pem, key_pem: files::read(NAMED, &self.private_key_file)? })
    }
}

impl CertificateOptions {
    /// Returns whether the default serving certificate is user-provided.
    pub(crate) fn has_custom_certificate(&self) -> bool {
        self.cert_file.is_some()
    }

    fn pair(&self) -> Result<Option<(&PathBuf, &PathBuf)>> {
        match (&self.cert_file, &self.private_key_file) {
            (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
            (None, None) => Ok(None),
            _ => bail!("{CERTIFICATE} and {KEY} must be specified together"),
        }
    }

    /// Loads the serving certificates. Pods connect to `cluster_addresses` and get the cluster's certificate there, the
    /// only one they trust.
    pub(crate) fn tls(&self, own_addresses: Vec<IpAddr>) -> Result<TlsOptions> {
        let certificate = self.pair()?.map(|(certificate, key)| read(certificate, key)).transpose()?;
        let named =
            self.named.iter().map(|own| Ok(NamedCertificate { certificate: own.read()?, names: own.names.clone() }));
        let named = named.collect::<Result<_>>()?;
        Ok(TlsOptions {
            certificate,
            sni_certificates: named,
            in_cluster_addresses: own_addresses,
            cipher_suites: self.cipher_suites.clone(),
        })
    }

    /// Returns the client CA bundle: the cluster CA and those of `--client-ca-file`.
    pub(crate) fn client_ca_bundle(&self, own: &str) -> Result<String> {
        let Some(path) = &self.client_ca_file else { return Ok(own.to_owned()) };
        let extra = files::read(CLIENTS, path)?;
        if !extra.contains("-----BEGIN CERTIFICATE-----") {
            bail!("{CLIENTS} {}: contains no certificate", path.display());
        }
        Ok(format!("{}\n{extra}", own.trim_end()))
    }

    /// Reloads the serving certificates whenever their files change.
    pub(crate) fn watch_files(&self, server: &Arc<Server>, scope: &Scope) -> Result<()> {
        for (index, named) in self.named.iter().enumerate() {
            for path in [&named.cert_file, &named.private_key_file] {
                let server = Arc::clone(server);
                let named = named.clone();
                files::watch(NAMED, path.clone(), files::read(NAMED, path)?, scope, move |_| {
                    let pair = named.read().map_err(|error| format!("{error:#}"))?;
                    server.configure_sni_certificate(index, &pair).map_err(|error| error.to_string())
                })?;
            }
        }

        let Some((certificate, key)) = self.pair()? else { return Ok(()) };
        for (flag, path) in [(CERTIFICATE, certificate), (KEY, key)] {
            let server = Arc::clone(server);
            let certificate = certificate.clone();
            let key = key.clone();
            let current = files::read(flag, path)?;
            files::watch(flag, path.clone(), current, scope, move |_| {
                // Read both files. While only one is new they do not match, and the next event brings the other.
                let read = read(&certificate, &key).map_err(|error| format!("{error:#}"))?;
                server.configure_certificate(&read).map_err(|error| error.to_string())
            })?;
        }
        Ok(())
    }
}

fn read(certificate: &Path, key: &Path) -> Result<ServingCertificate> {
    let pair =
        ServingCertificate { certificate_pem: files::read(CERTIFICATE, certificate)?, key_pem: files::read(KEY, key)? };
    pair.validate().with_context(|| format!("{CERTIFICATE} {} and {KEY} {}", certificate.display(), key.display()))?;
    Ok(pair)
}
