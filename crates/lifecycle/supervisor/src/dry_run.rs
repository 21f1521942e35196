//! Reads what the next start of an existing node would read, and changes nothing. The node may be running.

use anyhow::{Context as _, Result};
use coracle_bootstrap::{Credentials, DataDir, StackedMember};

use crate::{Config, WorkerConfig};

impl Config {
    /// Fails if the host, a key, a file that a flag names or the etcd program would keep the cluster from starting again.
    #[coracle_tasks::boxed(?Send)]
    pub async fn check_restart(&self) -> Result<()> {
        let Self { api, data_dir, .. } = self;
        self.check()?;

        let credentials = lasting_credentials(data_dir)?;
        api.read_encryption(&credentials.encryption_key)?;
        api.kubelet_ca_bundle()?;
        api.certificates.client_ca_bundle(&credentials.ca_cert_pem)?;
        api.certificates.tls(Vec::new())?;
        api.accounts.keys(&credentials)?;
        api.accounts.config()?;
        api.static_tokens()?;
        api.access(&credentials)?;
        api.audit(data_dir)?;
        api.outgoing.add_to(&api.serving)?;

        if let Some(member) = StackedMember::load(data_dir)? {
            let known = Some(member.binary.as_path()).filter(|binary| binary.exists());
            coracle_storage::etcd::find_binary(api.storage.etcd_binary.as_deref().or(known)).await?;
        }
        Ok(())
    }
}

impl WorkerConfig {
    /// Fails if the host or the node's credentials would keep the worker from starting again. With `may_rejoin`, it has
    /// a token that gets it new ones.
    pub fn check_restart(&self, may_rejoin: bool) -> Result<()> {
        self.agent.check_host()?;
        self.agent.check_files(&self.data_dir)?;
        if !may_rejoin {
            coracle_join::Membership::load(&self.data_dir)?.client_config()?;
        }
        Ok(())
    }
}

/// Has placeholders for what a start issues again.
fn lasting_credentials(data_dir: &DataDir) -> Result<Credentials> {
    // This proves that the CA can sign.
    let issued = coracle_bootstrap::issue_unprivileged(data_dir, "dry-run")?;
    let read = |name: &str| {
        let path = data_dir.pki(name);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    };
    Ok(Credentials {
        ca_cert_pem: read("ca.crt")?,
        ca_key_pem: read("ca.key")?,
        service_account_key_pem: read("sa.key")?,
        encryption_key: read("encryption.key")?,
        ca_cross_pem: String::new(),
        front_proxy_ca_cert_pem: String::new(),
        apiserver: issued.clone(),
        kubelet: issued.clone(),
        kubelet_client: issued.clone(),
        front_proxy_client: issued,
    })
}
