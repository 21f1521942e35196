//! The flags with which Ingresses and Gateways get certificates.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_ingress::acme::{Config as Acme, DEFAULT_SERVER as DEFAULT_ACME_SERVER};

use crate::settings::{Declare as _, InBackup, Scope};

#[derive(Debug, Args)]
pub struct AcmeFlags {
    /// Gets and renews certificates by ACME for the Ingresses and Gateways that ask, with this contact. You agree to the
    /// CA's terms of service.
    #[arg(long, value_name = "EMAIL", scope = Scope::Cluster)]
    #[arg(in_backup = InBackup::Listed)]
    acme_email: Option<String>,
    /// The directory of the ACME CA [default: that of Let's Encrypt].
    #[arg(long, value_name = "URL", requires = "acme_email", scope = Scope::Cluster)]
    #[arg(in_backup = InBackup::Listed)]
    acme_server: Option<String>,
    /// CA certificates for the connection to --acme-server, besides the system's.
    #[arg(long, value_name = "FILE", requires = "acme_server", scope = Scope::Cluster)]
    #[arg(in_backup = InBackup::Listed)]
    acme_ca_file: Option<PathBuf>,
}

impl AcmeFlags {
    pub fn config(&self, runs_ingress: bool) -> Result<Option<Acme>> {
        let Some(email) = self.acme_email.clone() else { return Ok(None) };
        ensure!(runs_ingress, "--acme-email needs the Ingress controller, which --disable turns off");
        let has_parts = email.split_once('@').is_some_and(|(user, domain)| !user.is_empty() && domain.contains('.'));
        ensure!(has_parts && !email.contains([' ', ',', ':', '?']), "--acme-email {email:?} is not an email address");

        let server = self.acme_server.as_deref().unwrap_or(DEFAULT_ACME_SERVER).to_owned();
        ensure!(Acme::is_server(&server), "--acme-server {server:?} is not an https URL");

        if let Some(file) = &self.acme_ca_file {
            let pem = std::fs::read_to_string(file).with_context(|| format!("--acme-ca-file {}", file.display()))?;
            ensure!(
                pem.contains("-----BEGIN CERTIFICATE-----"),
                "--acme-ca-file {} has no certificate",
                file.display()
            );
        }
        Ok(Some(Acme { email, server, ca_file: self.acme_ca_file.clone() }))
    }
}
