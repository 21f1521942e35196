//! Makes the checks of the next start, and changes nothing. The node may be running.

use anyhow::{Context as _, Result};
use coracle_bootstrap::{Addon, Credentials, DataDir, StackedMember};
use coracle_instance::Names;
use coracle_instance::configs::proxy_config;

use crate::control_plane::addresses::HostAddresses;
use crate::{ApiOptions, Config, WorkerConfig};

impl Config {
    /// Fails if the host, a key, a file that a flag names or the etcd program would keep the cluster from starting.
    #[coracle_tasks::boxed(?Send)]
    pub async fn check_start(&self) -> Result<()> {
        let Self { api, data_dir, .. } = self;
        self.check()?;
        self.check_host_network().await?;

        let has_keys = self.settings.begun && !self.accept_data_loss;
        let credentials = if has_keys { lasting_credentials(data_dir) } else { trial_credentials() }?;
        let (encryption, _) = api.read_encryption(&credentials.encryption_key)?;
        api.load(data_dir, &credentials)?;
        // An upgrade keeps the keys, and must not hold a second copy of all objects in memory.
        if has_keys && !coracle_upgrade::offered::is_this_process(data_dir) {
            coracle_storage::check_readable(data_dir, &api.storage, encryption).await?;
        }

        if let Some(member) = StackedMember::load(data_dir)? {
            let known = Some(member.binary.as_path()).filter(|binary| binary.exists());
            coracle_storage::etcd::find_binary(api.storage.etcd_binary.as_deref().or(known)).await?;
        } else if api.storage.stacked {
            coracle_storage::etcd::find_binary(api.storage.etcd_binary.as_deref()).await?;
        }
        Ok(())
    }

    async fn check_host_network(&self) -> Result<()> {
        let names = Names::of(&self.settings)?;
        let mut chooser = HostAddresses::chooser(self, &names);
        let addresses = HostAddresses::detect(self, &names, &mut chooser).await?;
        self.check_network(&names, &addresses, &chooser).await?;

        // A cluster that runs has its port itself.
        if self.data_dir.lock_holder().is_none() {
            crate::control_plane::listen(self.listen).await?;
        }

        if self.node && self.settings.runs(Addon::Proxy) && coracle_instance::is_root() {
            let proxy = self.agent.proxy_backend.apply(proxy_config(&self.settings.node_name, &names));
            coracle_proxy::preflight(&proxy).await?;
        }
        Ok(())
    }
}

impl ApiOptions {
    /// Fails if a start would reject a file that these options name. It needs no cluster, and none of its keys.
    pub fn check_files(&self, data_dir: &DataDir) -> Result<()> {
        let credentials = trial_credentials()?;
        self.read_encryption(&credentials.encryption_key)?;
        self.load(data_dir, &credentials).map(drop)
    }
}

impl WorkerConfig {
    /// Fails if the host or the node's credentials would keep the worker from starting again. With `may_rejoin`, it has
    /// a token that gets it new ones.
    pub fn check_restart(&self, may_rejoin: bool) -> Result<()> {
        self.agent.node.check_host()?;
        self.agent.check_files(&self.data_dir)?;
        if !may_rejoin {
            coracle_join::Membership::load(&self.data_dir)?.client_config()?;
        }
        Ok(())
    }
}

/// Stands for the keys that a first start creates.
fn trial_credentials() -> Result<Credentials> {
    let dir = tempfile::tempdir().context("create a temporary directory")?;
    let names = ["localhost".to_owned()];
    Ok(coracle_bootstrap::prepare(&DataDir::new(dir.path()), "dry-run", &names, &names, jiff::Timestamp::now(), false)?)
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
