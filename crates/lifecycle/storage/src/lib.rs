//! Chooses and opens a cluster's store, embedded or on etcd, and copies data between the two.

pub mod etcd;
mod memory_limit;
pub mod objects;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use coracle_bootstrap::{ClusterSettings, DataDir, EtcdLocation};
use coracle_encryption::{ClusterKey, Encryption};
use coracle_instance::{STOP_TIMEOUT, Scope};
use coracle_store::{Embedded, Etcd, EtcdOptions, Limits, Options, Store};
use data_encoding::HEXLOWER;

/// The `--etcd-*` flags. Without `servers`, the cluster uses the store that it used before.
#[derive(Debug, Clone, Default)]
pub struct StorageOptions {
    /// Client URLs of etcd.
    pub servers: Vec<String>,
    /// The CA of etcd's certificates.
    pub ca_file: Option<PathBuf>,
    /// The client certificate.
    pub cert_file: Option<PathBuf>,
    /// The key of the client certificate.
    pub key_file: Option<PathBuf>,
    /// The prefix of all keys; `None` for the stored or the default one.
    pub prefix: Option<String>,
    /// `None` for the store's default.
    pub compaction_interval: Option<Duration>,
    /// The size limit of the objects; `None` for one that suits the machine or the stacked etcd.
    pub bytes_max: Option<u64>,
    /// Whether to run an etcd member, if the cluster has none yet.
    pub stacked: bool,
    /// The program of a stacked etcd; `None` for the stored one or that in `$PATH`.
    pub etcd_binary: Option<PathBuf>,
    /// The other members of a stacked etcd, once this machine's runs.
    pub other_servers: Option<tokio::sync::watch::Receiver<Vec<String>>>,
    /// Receives the API server's new address, to which the member of a stacked etcd then moves.
    pub address: tokio::sync::watch::Sender<Option<std::net::IpAddr>>,
}

impl StorageOptions {
    /// Returns where the data is in etcd, or `None` for the embedded store.
    fn location(&self, data_dir: &DataDir) -> Result<Option<EtcdLocation>> {
        let stored = EtcdLocation::load(data_dir)?;
        if self.servers.is_empty() {
            return Ok(stored);
        }
        let (prefix, encryption) = stored.map(|stored| (stored.prefix, stored.encryption_provider_config)).unzip();
        Ok(Some(EtcdLocation {
            servers: self.servers.clone(),
            prefix: self.prefix.clone().or(prefix).unwrap_or_else(|| EtcdOptions::DEFAULT_PREFIX.to_owned()),
            ca_file: self.ca_file.clone(),
            cert_file: self.cert_file.clone(),
            key_file: self.key_file.clone(),
            encryption_provider_config: encryption.flatten(),
        }))
    }
}

/// Fails if the cluster has lost its store, or if the flags name another one.
pub fn check(
    data_dir: &DataDir,
    settings: &ClusterSettings,
    storage: &StorageOptions,
    accept_data_loss: bool,
) -> Result<()> {
    let is_embedded = Embedded::exists(&data_dir.store());
    if storage.location(data_dir)?.is_none() {
        return Ok(coracle_bootstrap::check_not_lost(data_dir, settings, is_embedded)?);
    }
    check_not_embedded(data_dir, accept_data_loss)
}

/// Fails if the cluster has an embedded store that is damaged, or that `encryption` cannot decrypt. The cluster may be running.
pub async fn check_readable(data_dir: &DataDir, storage: &StorageOptions, encryption: Encryption) -> Result<()> {
    let dir = data_dir.store();
    if storage.location(data_dir)?.is_none() && Embedded::exists(&dir) {
        let options = Options { seal: Some(Arc::new(encryption)), must_exist: true, ..Options::default() };
        coracle_tasks::spawn_blocking(move || Embedded::read(&dir, &options)).await?.context("open the store")?;
    }
    Ok(())
}

fn check_not_embedded(data_dir: &DataDir, accept_data_loss: bool) -> Result<()> {
    ensure!(
        !Embedded::exists(&data_dir.store()) || EtcdLocation::load(data_dir)?.is_some(),
        "the cluster in {} has its data in the embedded store: move it with `coracle move-to-etcd`, or start without --etcd-servers",
        data_dir.root().display()
    );
    ensure!(!accept_data_loss, "--accept-data-loss is only for the embedded store: use `coracle restore`");
    Ok(())
}

/// What a server opens its store with.
pub struct StoreConfig<'a> {
    /// The `--etcd-*` flags.
    pub storage: &'a StorageOptions,
    /// `--encryption-provider-config`, which is recorded for commands that read etcd.
    pub encryption_provider_config: Option<PathBuf>,
    /// Holds the embedded store, or the location of etcd.
    pub data_dir: &'a DataDir,
    /// The content of `pki/encryption.key`.
    pub cluster_key: &'a str,
    /// The cluster has stored data, so an empty store is an error.
    pub must_exist: bool,
    /// Start with the readable part of a damaged embedded store.
    pub accept_data_loss: bool,
}

/// What a start has opened so far.
#[derive(Default)]
pub struct Opened {
    store: OnceLock<Arc<Embedded>>,
    etcd: OnceLock<etcd::Process>,
}

impl Opened {
    /// Closes everything after a start that failed or was interrupted.
    pub async fn abort(&self) {
        if let Some(store) = self.store.get() {
            close(&**store).await;
        }
        self.stop_etcd().await;
    }

    /// Stops this machine's etcd member. Call it last, because the components release their Leases as they stop.
    pub async fn stop_etcd(&self) {
        if let Some(etcd) = self.etcd.get() {
            etcd.stop().await;
        }
    }
}

/// Closes the store, or gives up after [`STOP_TIMEOUT`].
pub async fn close(store: &dyn Store) {
    if tokio::time::timeout(STOP_TIMEOUT, store.close()).await.is_err() {
        tracing::warn!("timed out closing the store; the next start recovers it from the WAL");
    }
}

/// Opens the store with encryption at rest.
pub async fn open(
    config: &StoreConfig<'_>,
    encryption: Arc<Encryption>,
    opened: &Arc<Opened>,
    scope: &Scope,
) -> Result<Arc<dyn Store>> {
    let storage = config.storage;
    let data_dir = config.data_dir;
    let Some(mut location) = storage.location(data_dir)? else {
        ensure!(storage.compaction_interval.is_none(), "--etcd-compaction-interval needs etcd: omit the flag");
        return open_embedded(config, encryption, opened, scope).await;
    };
    check_not_embedded(data_dir, config.accept_data_loss)?;
    location.encryption_provider_config.clone_from(&config.encryption_provider_config);
    let mut options = etcd_options(&location, config.cluster_key, encryption);
    options.must_exist = config.must_exist;
    // The quota of an external etcd is not known.
    let is_stacked = coracle_bootstrap::StackedMember::load(data_dir)?.is_some();
    options.limits =
        limits(storage.bytes_max, if is_stacked { etcd::OBJECT_BYTES_MAX } else { u64::MAX }, memory_bytes());
    options.limits.earlier_memory_bytes_max = memory_limit::load(data_dir);
    options.other_servers = storage.other_servers.clone().unwrap_or(options.other_servers);
    options.compaction_interval = storage.compaction_interval.unwrap_or(options.compaction_interval);
    let store = Etcd::open(options).await.context("open the store")?;
    location.save(data_dir)?;
    // Only then has opening proved that etcd holds this cluster's data.
    if config.must_exist
        && let Err(error) = coracle_bootstrap::delete_retired_store(data_dir)
    {
        tracing::warn!(%error, "failed to delete the store from before the move to etcd, which has old Secrets");
    }
    memory_limit::save(data_dir, store.memory_bytes_max());
    if data_dir.exists() {
        // The prefix is tied to this cluster's key, so a failed start must keep the key.
        coracle_bootstrap::mark_has_data(data_dir)?;
    }
    Ok(Arc::new(store))
}

async fn open_embedded(
    config: &StoreConfig<'_>,
    encryption: Arc<Encryption>,
    opened: &Arc<Opened>,
    scope: &Scope,
) -> Result<Arc<dyn Store>> {
    let limits = limits(config.storage.bytes_max, default_bytes_max(), memory_bytes());
    let options = Options {
        limits: Limits { earlier_memory_bytes_max: memory_limit::load(config.data_dir), ..limits },
        seal: Some(encryption),
        must_exist: config.must_exist,
        accept_data_loss: config.accept_data_loss,
    };
    let data_dir = config.data_dir.store();
    let opened = opened.clone();
    // Tracked, because an aborted start must wait for it before cleaning the data directory.
    let opening = scope.tasks.spawn_blocking(move || {
        let store = Arc::new(Embedded::open(&data_dir, options)?);
        let _ = opened.store.set(store.clone());
        Ok::<_, coracle_store::StoreError>(store)
    });
    let store = opening.await?.context("open the store")?;
    memory_limit::save(config.data_dir, store.memory_bytes_max());
    Ok(store)
}

/// The store keeps all objects in memory, so a small machine gets a lower limit.
fn default_bytes_max() -> u64 {
    Limits::default().bytes_max.min(memory_bytes() / 4)
}

fn memory_bytes() -> u64 {
    let machine = rustix::system::sysinfo();
    machine.totalram.saturating_mul(machine.mem_unit.into())
}

/// `chosen` is the value of `--store-size-limit`.
fn limits(chosen: Option<u64>, default_bytes_max: u64, memory_bytes: u64) -> Limits {
    // A JSON limit above a quarter of the memory raises the other limit in proportion.
    let scale = memory_bytes.max(chosen.unwrap_or(0).saturating_mul(4));
    Limits {
        bytes_max: chosen.unwrap_or(default_bytes_max),
        // With its reserve, this is half.
        memory_bytes_max: scale / 5 * 2,
        derived_bytes: coracle_api_footprint::decoded_bytes,
        history_total_bytes_max: memory_bytes / 16,
        ..Limits::default()
    }
}

/// Moves a stopped cluster from the embedded store to etcd. Returns the number of entries and where the old files are.
/// The caller must hold the data directory's lock. Blocks.
pub async fn move_to_etcd(
    data_dir: &DataDir,
    storage: &StorageOptions,
    encryption_config: Option<PathBuf>,
    replace: bool,
) -> Result<(usize, PathBuf)> {
    ensure!(EtcdLocation::load(data_dir)?.is_none(), "the cluster in {} uses etcd already", data_dir.root().display());
    let location = storage.location(data_dir)?.context("--etcd-servers is required")?;
    let location = EtcdLocation { encryption_provider_config: encryption_config, ..location };
    let count = import(data_dir, &location, replace).await?;
    location.save(data_dir)?;
    Ok((count, coracle_bootstrap::retire_embedded_store(data_dir)?))
}

/// Runs `work` while the member of a stacked etcd runs, whether or not the cluster does.
async fn with_local_member<T>(data_dir: &DataDir, work: impl Future<Output = Result<T>>) -> Result<T> {
    let offline = etcd::start_offline(data_dir, false).await?;
    let result = work.await;
    if let Some(offline) = offline {
        offline.stop().await;
    }
    result
}

/// Reads all entries from etcd, whether or not the cluster runs. A stopped control plane needs no quorum for that.
#[coracle_tasks::boxed]
async fn export_etcd(data_dir: &DataDir, mut options: EtcdOptions) -> Result<coracle_store::Export> {
    let offline = etcd::start_offline(data_dir, true).await?;
    if let Some(offline) = &offline {
        options.servers = vec![offline.url.clone()];
    }
    let export = async { Etcd::open(options).await?.export().await }.await;
    let Some(offline) = offline else {
        let remedy = "if etcd has lost its quorum, stop Coracle on this machine and run this again";
        return export.map_err(|error| match data_dir.etcd().exists() {
            true => anyhow::anyhow!("{:#}: {remedy}", anyhow::Error::from(error)),
            false => error.into(),
        });
    };
    offline.stop().await;
    Ok(export?)
}

/// Writes the embedded store of `source` to etcd.
async fn import(source: &DataDir, location: &EtcdLocation, replace: bool) -> Result<usize> {
    let options = offline_options(source, location)?;
    let embedded = Options { seal: options.seal.clone(), must_exist: true, ..Options::default() };
    let export = Embedded::read(&source.store(), &embedded)
        .context("read the embedded store; pass --encryption-provider-config if the cluster uses one")?;
    let count = export.count();
    Etcd::import(options, export, replace).await.context("write to etcd")?;
    Ok(count)
}

/// Reads a file that a user may have written.
fn read_text(path: &Path) -> Result<String> {
    let read = || anyhow::Ok(coracle_api_meta::text::decode(std::fs::read(path)?)?);
    read().with_context(|| format!("read {}", path.display()))
}

/// Returns the options for a command that is not the server, with the keys in `data_dir`.
fn offline_options(data_dir: &DataDir, location: &EtcdLocation) -> Result<EtcdOptions> {
    options_with_key(&read_text(&data_dir.pki("encryption.key"))?, location)
}

/// `key` is the content of `pki/encryption.key`.
fn options_with_key(key: &str, location: &EtcdLocation) -> Result<EtcdOptions> {
    let configuration = location.encryption_provider_config.as_deref().map(read_text).transpose()?;
    let encryption = Encryption::new(&ClusterKey::parse(key).context("pki/encryption.key")?, configuration.as_deref())?;
    Ok(etcd_options(location, key, Arc::new(encryption)))
}

/// Returns the content of `pki/encryption.key` for API servers that share an etcd and only upstream's files, of which the
/// key that signs service account tokens is the one secret that all must have.
#[must_use]
pub fn derive_cluster_key(signing_key_pem: &str) -> String {
    let body: String = signing_key_pem.split_whitespace().collect();
    let hash = digest(&SHA256, format!("cluster key of {body}").as_bytes());
    ClusterKey::from_random(hash.as_ref().try_into().expect("the length of a SHA-256 digest")).text()
}

fn etcd_options(location: &EtcdLocation, cluster_key: &str, encryption: Arc<Encryption>) -> EtcdOptions {
    // Servers must share the cluster key, unless a configuration supplies the keys.
    let hash = digest(&SHA256, format!("cluster ID of {}", cluster_key.trim()).as_bytes());
    let cluster_id = HEXLOWER.encode(&hash.as_ref()[..8]);
    EtcdOptions {
        ca_file: location.ca_file.clone(),
        identity_files: location.cert_file.clone().zip(location.key_file.clone()),
        prefix: location.prefix.clone(),
        cluster_id: if location.encryption_provider_config.is_none() { cluster_id } else { String::new() },
        seal: Some(encryption),
        ..EtcdOptions::new(location.servers.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_on_memory_follows_the_machine_or_a_larger_flag() {
        for (chosen, expected) in [(None, (u64::MAX, 400)), (Some(100), (100, 400)), (Some(500), (500, 800))] {
            let limits = limits(chosen, u64::MAX, 1000);
            assert_eq!((limits.bytes_max, limits.memory_bytes_max), expected);
        }
    }

    fn flags(server: &str, prefix: Option<&str>) -> StorageOptions {
        StorageOptions {
            servers: vec![server.to_owned()],
            prefix: prefix.map(str::to_owned),
            ..StorageOptions::default()
        }
    }

    #[test]
    fn flags_replace_the_stored_servers_and_keep_the_prefix() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let location = |options: StorageOptions| options.location(&data_dir)?.context("embedded");
        assert!(StorageOptions::default().location(&data_dir)?.is_none());
        assert_eq!(location(flags("http://a", None))?.prefix, EtcdOptions::DEFAULT_PREFIX);
        location(flags("http://a", Some("/own")))?.save(&data_dir)?;
        for (options, server, prefix) in [
            (StorageOptions::default(), "http://a", "/own"),
            (flags("http://b", None), "http://b", "/own"),
            (flags("http://b", Some("/other")), "http://b", "/other"),
        ] {
            let found = location(options)?;
            assert_eq!((found.servers.concat().as_str(), found.prefix.as_str()), (server, prefix));
        }
        Ok(())
    }

    #[tokio::test]
    async fn etcd_does_not_silently_replace_an_embedded_store() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let settings = ClusterSettings::default();
        let refusal = |storage: &StorageOptions, accept_data_loss| {
            check(&data_dir, &settings, storage, accept_data_loss)
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
        let etcd = flags("http://a", None);
        assert_eq!(refusal(&etcd, false), "");
        assert!(refusal(&etcd, true).contains("--accept-data-loss is only for the embedded store"));
        std::fs::create_dir_all(data_dir.store())?;
        Embedded::open(&data_dir.store(), Options::default())?.close().await;
        assert!(refusal(&etcd, false).contains("coracle move-to-etcd"));
        assert_eq!(refusal(&StorageOptions::default(), true), "");
        Ok(())
    }
}
