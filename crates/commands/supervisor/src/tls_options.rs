//! Certificates that the user brings, and the files behind them.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use coracle_apiserver::{CipherSuites, NamedCertificate, Server, ServingCertificate, TlsOptions};

use crate::cluster::Scope;
use crate::files;

const CERTIFICATE: &str = "--tls-cert-file";
const KEY: &str = "--tls-private-key-file";
const NAMED: &str = "--tls-sni-cert-key";
const CLIENTS: &str = "--client-ca-file";

/// Options of the API's certificates under upstream's names.
#[derive(Debug, Clone, Default)]
pub struct CertificateOptions {
    pub cert_file: Option<PathBuf>,
    pub private_key_file: Option<PathBuf>,
    pub named: Vec<NamedFiles>,
    pub client_ca_file: Option<PathBuf>,
    pub cipher_suites: CipherSuites,
}

/// One value of `--tls-sni-cert-key`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedFiles {
    pub cert_file: PathBuf,
    pub private_key_file: PathBuf,
    pub names: Vec<String>,
}

impl CertificateOptions {
    /// A certificate that is not the cluster's own is shown.
    pub(crate) fn is_foreign(&self) -> bool {
        self.cert_file.is_some()
    }

    fn pair(&self) -> Result<Option<(&PathBuf, &PathBuf)>> {
        match (&self.cert_file, &self.private_key_file) {
            (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
            (None, None) => Ok(None),
            _ => bail!("{CERTIFICATE} and {KEY} belong together"),
        }
    }

    /// What the server shows. Pods call `own_addresses`, and trust the cluster's certificate.
    pub(crate) fn tls(&self, own_addresses: Vec<IpAddr>) -> Result<TlsOptions> {
        let certificate = self.pair()?.map(|(certificate, key)| read(certificate, key)).transpose()?;
        let named = self.named.iter().map(|own| {
            Ok(NamedCertificate {
                certificate: ServingCertificate {
                    certificate_pem: files::read(NAMED, &own.cert_file)?,
                    key_pem: files::read(NAMED, &own.private_key_file)?,
                },
                names: own.names.clone(),
            })
        });
        let named = named.collect::<Result<_>>()?;
        Ok(TlsOptions { certificate, named, own_addresses, cipher_suites: self.cipher_suites.clone() })
    }

    /// The authorities of client certificates: the cluster's own, and those that the user adds.
    pub(crate) fn client_authorities(&self, own: &str) -> Result<String> {
        let Some(path) = &self.client_ca_file else { return Ok(own.to_owned()) };
        let more = files::read(CLIENTS, path)?;
        if !more.contains("-----BEGIN CERTIFICATE-----") {
            bail!("{CLIENTS} {}: holds no certificate", path.display());
        }
        Ok(format!("{}\n{more}", own.trim_end()))
    }

    /// Shows a changed certificate for as long as the cluster runs.
    pub(crate) fn follow(&self, server: &Arc<Server>, scope: &Scope) -> Result<()> {
        let Some((certificate, key)) = self.pair()? else { return Ok(()) };
        for (flag, path) in [(CERTIFICATE, certificate), (KEY, key)] {
            let (server, certificate, key) = (Arc::clone(server), certificate.clone(), key.clone());
            let seen = files::read(flag, path)?;
            files::watch(flag, path.clone(), seen, scope, move |_| {
                // Both are read: while only one of them is new, they do not fit, and the next change brings the other.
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
    pair.check().with_context(|| format!("{CERTIFICATE} {} and {KEY} {}", certificate.display(), key.display()))?;
    Ok(pair)
}
