//! The settings of a store. A node saves its registry flags, so that commands reach registries the same way.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;

use coracle_files::{Durability, Replace};
use coracle_host::Context;
use coracle_keyring::ConfigFiles;
use serde::{Deserialize, Serialize};

use crate::store::to_json;
use crate::{Error, ImageStore, Proxies, Result};

/// Where the configuration of each registry is looked for, unless a flag says otherwise.
pub const DEFAULT_HOSTS_DIRS: [&str; 3] = ["/etc/coracle/certs.d", "/etc/containerd/certs.d", "/etc/docker/certs.d"];
const SAVED_FILE: &str = "registries.json";

/// The store's location and registry settings.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// The store's directory, which the node and the image commands share.
    pub dir: PathBuf,
    /// Registries (`host:port`) that are accessed without TLS. Those on this machine need no entry.
    pub insecure_registries: Vec<String>,
    /// Mirror URLs to try before each registry, such as `https://mirror.example` for `docker.io`.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// HTTP proxy settings.
    pub proxies: Proxies,
    /// A PEM file of root certificates that are trusted in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// Directories in the layout of containerd's `certs.d`, in order of precedence. They are read at each pull.
    pub hosts_dirs: Vec<PathBuf>,
    /// Where the credentials of mirrors are looked up. Those of the registry itself are an argument of each pull.
    pub node_credentials: ConfigFiles,
    /// Whether each pull adds the settings of Coracle's configuration file. A node has read that file at its start.
    pub reads_config_file: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SavedRegistries {
    insecure_registries: Vec<String>,
    mirrors: BTreeMap<String, Vec<String>>,
    hosts_dirs: Vec<PathBuf>,
}

impl Config {
    /// Returns the settings for the store in `dir` that [`ImageStore::save_registries`] wrote, or else the defaults.
    pub fn with_saved_registries(dir: PathBuf) -> Result<Self> {
        let path = dir.join(SAVED_FILE);
        let text = match std::fs::read(&path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                return Ok(Self {
                    dir,
                    hosts_dirs: DEFAULT_HOSTS_DIRS.map(PathBuf::from).into(),
                    reads_config_file: true,
                    ..Self::default()
                });
            }
            result => result.context(|| format!("read {}", path.display()))?,
        };
        let SavedRegistries { insecure_registries, mirrors, hosts_dirs } = coracle_json::from_slice(&text)
            .map_err(|error| Error::Config(format!("read {}: {error}: delete the file", path.display())))?;
        Ok(Self { dir, insecure_registries, mirrors, hosts_dirs, reads_config_file: true, ..Self::default() })
    }
}

impl ImageStore {
    /// Saves the mirrors, insecure registries and hosts directories of this store for other processes. Blocks.
    pub fn save_registries(&self) -> Result<()> {
        let Config { insecure_registries, mirrors, hosts_dirs, .. } = self.config().clone();
        let text = to_json(&SavedRegistries { insecure_registries, mirrors, hosts_dirs })?;
        let path = self.dir().join(SAVED_FILE);
        let temporary = self.temporary("registries");
        if std::fs::read(&path).is_ok_and(|saved| saved == text) {
            return Ok(());
        }
        // The URL of a mirror may hold a password.
        let replace = Replace::new(&path, Durability::Whole).via(temporary.path()).mode(0o600);
        Ok(replace.write(&text).context(|| format!("write {}", path.display()))?)
    }
}
