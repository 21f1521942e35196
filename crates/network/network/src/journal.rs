//! Records the original values of the sysctls that were changed.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use coracle_files::{Durability, Replace};
use coracle_host_net::HostNet;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::conntrack::Timeout;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Journal {
    /// The original value of each sysctl.
    pub(crate) sysctls: BTreeMap<String, String>,
}

/// Each network namespace has its own sysctls, and so its own journal.
fn path(dir: &Path) -> PathBuf {
    let namespace = std::fs::metadata("/proc/thread-self/ns/net").map(|metadata| metadata.ino()).unwrap_or_default();
    dir.join(format!("{namespace}.json"))
}

impl Journal {
    /// An unreadable journal is treated as empty, so that it is replaced instead of failing every start.
    pub(crate) fn load(dir: Option<&Path>) -> Journal {
        let Some(dir) = dir else { return Journal::default() };
        match std::fs::read(path(dir)) {
            Ok(bytes) => coracle_json::from_slice(&bytes).unwrap_or_else(|error| {
                tracing::warn!(%error, path = %path(dir).display(), "failed to parse the network journal");
                Journal::default()
            }),
            Err(_) => Journal::default(),
        }
    }

    fn save(&self, dir: Option<&Path>) -> Result<(), Error> {
        let Some(dir) = dir else { return Ok(()) };
        let path = path(dir);
        let write = || -> std::io::Result<()> {
            std::fs::create_dir_all(dir)?;

            Replace::new(&path, Durability::Cached).write(&coracle_json::to_vec(self).map_err(std::io::Error::other)?)
        };
        write().map_err(|source| Error::Journal { path: path.clone(), source })
    }

    pub(crate) fn remove(dir: Option<&Path>) -> Result<(), Error> {
        let Some(dir) = dir else { return Ok(()) };
        match std::fs::remove_file(path(dir)) {
            Err(source) if source.kind() != ErrorKind::NotFound => Err(Error::Journal { path: path(dir), source }),
            _ => {
                // Fails while it holds the journals of other network namespaces.
                let _ = std::fs::remove_dir(dir);
                Ok(())
            }
        }
    }

    /// Records the value of a sysctl that is about to change as a side effect.
    pub(crate) async fn remember(&mut self, host: &dyn HostNet, dir: Option<&Path>, key: &str) -> Result<(), Error> {
        let Some(current) = host.sysctl(key).await? else { return Ok(()) };
        self.sysctls.entry(key.to_owned()).or_insert(current);
        self.save(dir)
    }

    /// Sets a timeout to the preferred value if it has the kernel's default.
    pub(crate) async fn replace_default(
        &mut self,
        host: &dyn HostNet,
        dir: Option<&Path>,
        timeout: &Timeout,
    ) -> Result<(), Error> {
        if host.sysctl(timeout.key).await? != Some(timeout.kernel.to_string()) {
            return Ok(());
        }
        self.set(host, dir, timeout.key, &timeout.preferred.to_string()).await
    }

    /// Sets a host-wide sysctl, recording its original value first.
    pub(crate) async fn set(
        &mut self,
        host: &dyn HostNet,
        dir: Option<&Path>,
        key: &str,
        value: &str,
    ) -> Result<(), Error> {
        match host.sysctl(key).await? {
            Some(current) if current == value => Ok(()),
            Some(current) => {
                let is_new = !self.sysctls.contains_key(key);
                self.sysctls.entry(key.to_owned()).or_insert(current);
                self.save(dir)?;
                let written = host.set_sysctl(key, value).await;
                // A reset could not write it either.
                if written.is_err() && is_new {
                    self.sysctls.remove(key);
                    self.save(dir)?;
                }
                Ok(written?)
            }
            None => Ok(host.set_sysctl(key, value).await?),
        }
    }
}
