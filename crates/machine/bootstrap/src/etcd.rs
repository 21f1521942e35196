//! Where a cluster's data is in etcd, stored in `store/etcd.json` in place of the embedded store.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::files::{create_dir, failed, read, write};
use crate::{DataDir, Error, Result};

const FILE: &str = "etcd.json";
/// The subdirectory that keeps the embedded store after a move to etcd, until a start has found the data there.
const MOVED: &str = "moved-to-etcd";

/// Everything that is needed to read the cluster's data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EtcdLocation {
    /// The client URLs of the members.
    pub servers: Vec<String>,
    /// The start of the cluster's keys.
    pub prefix: String,
    /// The CAs of the members' certificates.
    pub ca_file: Option<PathBuf>,
    /// The client certificate.
    pub cert_file: Option<PathBuf>,
    /// The key of `cert_file`.
    pub key_file: Option<PathBuf>,
    /// The configuration with the keys that values are encrypted with.
    pub encryption_provider_config: Option<PathBuf>,
}

impl EtcdLocation {
    /// Returns `None` if the cluster does not use etcd.
    pub fn load(data_dir: &DataDir) -> Result<Option<Self>> {
        let path = data_dir.store().join(FILE);
        let damaged = |error: coracle_json::Error| Error::Damaged {
            path: path.clone(),
            reason: format!("{error}: remove it and start with --etcd-servers"),
        };
        read(&path)?.map(|text| coracle_json::from_str(&text).map_err(damaged)).transpose()
    }

    /// Records that the cluster uses etcd.
    pub fn save(&self, data_dir: &DataDir) -> Result<()> {
        let path = data_dir.store().join(FILE);
        let text = coracle_json::to_string_pretty(self)
            .map_err(|error| failed("write", &path)(std::io::Error::other(error.to_string())))?;
        create_dir(&data_dir.store())?;
        if read(&path)?.as_ref() == Some(&text) { Ok(()) } else { write(&path, text.as_bytes(), 0o600) }
    }
}

/// Moves the embedded store's files where no version of Coracle opens them, and returns that directory.
pub fn retire_embedded_store(data_dir: &DataDir) -> Result<PathBuf> {
    let store = data_dir.store();
    let moved = data_dir.store().join(MOVED);
    create_dir(&moved)?;
    for entry in std::fs::read_dir(&store).map_err(failed("read", &store))? {
        let name = entry.map_err(failed("read", &store))?.file_name();
        if name != FILE && name != MOVED {
            std::fs::rename(store.join(&name), moved.join(&name)).map_err(failed("move", &store.join(&name)))?;
        }
    }
    Ok(moved)
}

/// Deletes what [`retire_embedded_store`] has kept. Its Secrets would outlast their deletion and every rotation of keys.
pub fn delete_retired_store(data_dir: &DataDir) -> Result<()> {
    let moved = data_dir.store().join(MOVED);
    match std::fs::remove_dir_all(&moved) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed("remove", &moved)(error)),
        _ => Ok(()),
    }
}
