//! The `--etcd-*` flags and `coracle move-to-etcd`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_storage::StorageOptions;

use crate::flags::values::absolute;
use crate::settings::{Declare as _, Lifetime, stores};

#[derive(Debug, Clone, Args)]
pub struct EtcdFlags {
    /// Client URLs of the etcd members that store the cluster's data. They are remembered, with the TLS files and the
    /// prefix. A cluster that was never given them uses the embedded store in --data-dir.
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = server)]
    #[arg(lifetime = Lifetime::Kept(stores::ETCD_SERVERS))]
    etcd_servers: Vec<String>,
    /// CA bundle that verifies etcd's certificates [default: the system's].
    #[arg(long, value_name = "FILE", requires = "etcd_servers", lifetime = Lifetime::Kept(stores::ETCD_CAFILE))]
    etcd_cafile: Option<PathBuf>,
    /// Client certificate for etcd.
    #[arg(long, value_name = "FILE", requires_all = ["etcd_servers", "etcd_keyfile"])]
    #[arg(lifetime = Lifetime::Kept(stores::ETCD_CERTFILE))]
    etcd_certfile: Option<PathBuf>,
    /// Private key of the client certificate for etcd.
    #[arg(long, value_name = "FILE", requires = "etcd_certfile", lifetime = Lifetime::Kept(stores::ETCD_KEYFILE))]
    etcd_keyfile: Option<PathBuf>,
    /// Prefix of the cluster's keys in etcd [default: /coracle].
    #[arg(long, value_name = "PREFIX", requires = "etcd_servers", lifetime = Lifetime::Kept(stores::ETCD_PREFIX))]
    etcd_prefix: Option<String>,
}

impl EtcdFlags {
    pub fn options(&self) -> Result<StorageOptions> {
        let file = |path: &Option<PathBuf>| path.as_deref().map(absolute).transpose();
        Ok(StorageOptions {
            servers: self.etcd_servers.clone(),
            ca_file: file(&self.etcd_cafile)?,
            cert_file: file(&self.etcd_certfile)?,
            key_file: file(&self.etcd_keyfile)?,
            prefix: self.etcd_prefix.clone(),
            ..StorageOptions::default()
        })
    }
}

fn server(url: &str) -> Result<String, String> {
    let is_url = url.starts_with("https://") || url.starts_with("http://");
    if is_url { Ok(url.to_owned()) } else { Err("not a URL such as https://192.0.2.1:2379".to_owned()) }
}

#[derive(Debug, Args)]
pub struct ImportOptions {
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
    #[command(flatten)]
    etcd: EtcdFlags,
    /// The cluster's configuration of encryption at rest, if it has one.
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Discards the data that the cluster has in its store.
    #[arg(long)]
    pub replace: bool,
}

impl ImportOptions {
    pub fn resolve(&self) -> Result<(DataDir, StorageOptions, Option<PathBuf>)> {
        let encryption = self.encryption_provider_config.as_deref().map(absolute).transpose()?;
        Ok((self.location.data_dir(coracle_instance::is_root())?, self.etcd.options()?, encryption))
    }
}

pub async fn move_to_etcd(options: ImportOptions) -> Result<ExitCode> {
    let (data_dir, storage, encryption) = options.resolve()?;
    // Read before locking, which would create a missing directory.
    coracle_bootstrap::load_settings(&data_dir)?;
    let _lock = data_dir.lock().context("the cluster must be stopped for the move; its pods keep running")?;
    let (count, old) = coracle_storage::move_to_etcd(&data_dir, &storage, encryption, options.replace).await?;
    say!("Moved {count} keys to etcd. Start the cluster as before: it uses etcd from now on.");
    say!("That start deletes the embedded store, which is now in {}.", old.display());
    Ok(ExitCode::SUCCESS)
}
