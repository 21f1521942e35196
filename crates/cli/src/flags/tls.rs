//! TLS flags of the API server, with kube-apiserver's names.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_apiserver::CipherSuites;
use coracle_supervisor::{CertificateOptions, NamedFiles};

use crate::flags::values::absolute;
use crate::settings::{Change, Declare as _, Scope};

/// The key exchange groups that Coracle offers as a client. Source: rustls' `DEFAULT_KX_GROUPS`.
const CLIENT_GROUPS: [u16; 4] = [23, 24, 29, 4588];

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Certificates")]
pub struct TlsFlags {
    /// Serving certificate, followed by any intermediates; reloaded on change. Pods and clients that request the name
    /// `kubernetes` still get the cluster's own certificate.
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    /// Private key for --tls-cert-file.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    /// Certificate and key to serve for these SNI names, or for the names in the certificate. May be repeated.
    #[arg(long, value_name = "CERT,KEY[:NAMES]", value_parser = named)]
    tls_sni_cert_key: Vec<NamedFiles>,
    /// Minimum TLS version: VersionTLS12 or VersionTLS13 [default: VersionTLS12].
    #[arg(long, value_name = "VERSION", default_value = "", hide_default_value = true)]
    #[arg(weakened_by(Change::Leaves("VersionTLS13"), "clients may use TLS 1.2"))]
    tls_min_version: String,
    /// Cipher suites for TLS 1.2 [default: all secure ones].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(weakened_by(Change::Removed, "clients may use all default cipher suites"))]
    tls_cipher_suites: Vec<String>,
    /// Key exchange groups by their IANA numbers, such as 23 for P-256, 29 for X25519 and 4588 for X25519MLKEM768.
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',')]
    #[arg(weakened_by(Change::Removed, "clients may use all default key exchange groups"))]
    tls_curve_preferences: Vec<u16>,
    /// CA bundle that verifies client certificates, in addition to the cluster's own CA.
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "only the cluster's own CA verifies clients"))]
    client_ca_file: Option<PathBuf>,
}

/// Parses `cert,key` or `cert,key:name,name`.
fn named(text: &str) -> Result<NamedFiles, String> {
    let (files, names) = text.split_once(':').unwrap_or((text, ""));
    let (certificate, key) = files
        .split_once(',')
        .filter(|(_, key)| !key.contains(','))
        .ok_or("expected comma separated certificate and key file paths")?;
    let names = names.split(',').filter(|name| !name.is_empty()).map(str::to_owned);
    Ok(NamedFiles { cert_file: certificate.into(), private_key_file: key.into(), names: names.collect() })
}

impl TlsFlags {
    /// Fails if Coracle's own clients could not complete a handshake.
    pub fn check_own_clients(&self) -> Result<()> {
        let groups = &self.tls_curve_preferences;
        ensure!(
            groups.is_empty() || groups.iter().any(|group| CLIENT_GROUPS.contains(group)),
            "--tls-curve-preferences has none of {CLIENT_GROUPS:?}, so Coracle's nodes and commands cannot connect"
        );
        Ok(())
    }

    pub fn options(&self) -> Result<CertificateOptions> {
        let file = |path: &Option<PathBuf>| path.as_deref().map(absolute).transpose();
        let make_absolute = |files: &NamedFiles| {
            let cert_file = absolute(&files.cert_file)?;
            let private_key_file = absolute(&files.private_key_file)?;
            Ok(NamedFiles { cert_file, private_key_file, names: files.names.clone() })
        };
        let ciphers = CipherSuites::new(&self.tls_min_version, &self.tls_cipher_suites);
        Ok(CertificateOptions {
            cert_file: file(&self.tls_cert_file)?,
            private_key_file: file(&self.tls_private_key_file)?,
            named: self.tls_sni_cert_key.iter().map(make_absolute).collect::<Result<_>>()?,
            client_ca_file: file(&self.client_ca_file)?,
            cipher_suites: ciphers?.with_groups(&self.tls_curve_preferences)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_with_names() {
        let files = |names: &[&str]| NamedFiles {
            cert_file: "a.crt".into(),
            private_key_file: "a.key".into(),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
        };
        assert_eq!(named("a.crt,a.key"), Ok(files(&[])));
        assert_eq!(named("a.crt,a.key:*.example.com,x"), Ok(files(&["*.example.com", "x"])));
        assert!(named("a.crt").is_err() && named("a,b,c").is_err());
    }
}
