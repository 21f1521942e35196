//! Opens the image store of a data directory.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_engine::images::LocalImages;
use coracle_image::{Config, ImageRecord, ImageStore, Proxies, Reference};
use coracle_location::ClusterLocation;

use super::docker_config;

/// Where the store is, and how registries are reached.
#[derive(Debug, Args)]
pub struct RegistryOptions {
    #[command(flatten)]
    pub(super) location: ClusterLocation,
    /// Registry to access without TLS, in addition to those of the cluster's last start. May be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    insecure_registry: Vec<String>,
}

impl RegistryOptions {
    pub(super) fn config(&self) -> Result<Config> {
        let mut config = config_at(&self.location)?;
        config.insecure_registries.extend(self.insecure_registry.iter().cloned());
        Ok(config)
    }

    pub(super) fn open(&self) -> Result<Store> {
        let data_dir = self.location.engine_dir(true)?;
        create(&data_dir)?;
        self.location.resume_engine(true);
        Ok(Store { images: ImageStore::open(self.config()?)?, data_dir })
    }
}

/// Opens the image store with the registry settings of the cluster's last start and of the caller's environment.
pub fn open_store(data_dir: &DataDir) -> Result<ImageStore> {
    create(data_dir)?;
    Ok(ImageStore::open(config(data_dir)?)?)
}

fn create(data_dir: &DataDir) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "images need root: run this command with sudo");
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(data_dir.root());
    created.with_context(|| format!("create {}", data_dir.root().display()))
}

/// The engine also reaches registries as the named cluster of the current context does.
fn config_at(location: &ClusterLocation) -> Result<Config> {
    let is_root = rustix::process::geteuid().is_root();
    let mut config = config(&location.engine_dir(is_root)?)?;
    let cluster = Config::with_saved_registries(location.data_dir(is_root)?.node().join("images"))?;
    if cluster.dir != config.dir {
        config.insecure_registries.extend(cluster.insecure_registries);
        config.mirrors.extend(cluster.mirrors);
        config.hosts_dirs.retain(|dir| !cluster.hosts_dirs.contains(dir));
        config.hosts_dirs.splice(..0, cluster.hosts_dirs);
    }
    Ok(config)
}

fn config(data_dir: &DataDir) -> Result<Config> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    Ok(Config {
        proxies: Proxies::from_environment(variable),
        ca_file: variable("SSL_CERT_FILE").map(PathBuf::from),
        node_credentials: docker_config::files(),
        ..Config::with_saved_registries(data_dir.node().join("images"))?
    })
}

/// The image store and the data directory that it belongs to.
pub(super) struct Store {
    pub images: ImageStore,
    pub data_dir: DataDir,
}

impl Store {
    pub fn open(location: &ClusterLocation) -> Result<Self> {
        let data_dir = location.engine_dir(true)?;
        create(&data_dir)?;
        location.resume_engine(true);
        Ok(Self { images: ImageStore::open(config_at(location)?)?, data_dir })
    }

    /// Removes the content that nothing uses. Returns the bytes freed.
    pub fn collect(&self) -> Result<u64> {
        Ok(self.local().collect()?)
    }

    /// Removes what a failed command has left, and passes its result on.
    pub fn collect_on_error<T>(&self, result: Result<T>) -> Result<T> {
        if result.is_err() {
            // The first error is the one to report.
            self.collect().ok();
        }
        result
    }

    /// Returns the tags of the repository `name`, each with its image.
    pub fn tags_of(&self, name: &str) -> Result<Vec<(ImageRecord, Reference)>> {
        Ok(self.local().tags_of(name)?)
    }

    pub fn tag(&self, image: &str, name: &str) -> Result<ImageRecord> {
        Ok(self.local().tag(image, name)?)
    }

    pub fn local(&self) -> LocalImages {
        LocalImages::new(self.images.clone(), self.data_dir.root())
    }
}
