//! Records the original values of the sysctls that were changed.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use coracle_files::{Durability, Replace};
use coracle_host_net::HostNet;
use coracle_plan_host::forwarding::ClosedPaths;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::conntrack::Timeout;
use crate::state_dir::{self, Lock};

#[derive(Default, Serialize, Deserialize)]
struct Record {
    sysctls: BTreeMap<String, String>,
    /// By the sysctl that the engine has turned on.
    #[serde(default, rename = "closedPaths", skip_serializing_if = "BTreeMap::is_empty")]
    closed_paths: BTreeMap<String, Links>,
}

/// The fields of [`ClosedPaths`].
#[derive(Clone, Serialize, Deserialize)]
struct Links {
    from: Vec<String>,
    to: Vec<String>,
    bridges: Vec<String>,
    /// Whether a setting has removed their table.
    #[serde(default, rename = "noDrop")]
    no_drop: bool,
}

/// The journal, locked: no other cluster changes or restores the host's sysctls meanwhile.
#[derive(Default)]
pub(crate) struct Journal {
    record: Record,
    file: Option<(PathBuf, Lock)>,
}

/// Each network namespace has its own sysctls, and so its own journal.
fn path(dir: &Path) -> PathBuf {
    let namespace = std::fs::metadata("/proc/thread-self/ns/net").map(|metadata| metadata.ino()).unwrap_or_default();
    dir.join(format!("{namespace}.json"))
}

fn read(path: &Path) -> Record {
    let Ok(bytes) = std::fs::read(path) else { return Record::default() };
    coracle_json::from_slice(&bytes).unwrap_or_else(|error| {
        tracing::warn!(%error, path = %path.display(), "failed to parse the network journal");
        Record::default()
    })
}

impl Journal {
    /// An unreadable journal is treated as empty, so that it is replaced instead of failing every start.
    pub(crate) async fn open(dir: Option<&Path>) -> Result<Journal, Error> {
        let Some(path) = dir.map(path) else { return Ok(Journal::default()) };
        let lock = Lock::acquire(path.with_extension("lock")).await;
        let lock = lock.map_err(|cause| Error::Journal { path: path.clone(), cause })?;
        Ok(Journal { record: read(&path), file: Some((path, lock)) })
    }

    /// Reads the journal without its lock. Changes to the result are not saved.
    pub(crate) fn peek(dir: &Path) -> Journal {
        Journal { record: read(&path(dir)), file: None }
    }

    /// Returns the paths that were closed before the engine turned on this sysctl, if it has.
    pub(crate) fn closed_paths(&self, key: &str) -> Option<ClosedPaths> {
        let Links { from, to, bridges, .. } = self.record.closed_paths.get(key)?.clone();
        Some(ClosedPaths { from, to, bridges })
    }

    pub(crate) fn set_closed_paths(
        &mut self,
        key: &str,
        ClosedPaths { from, to, bridges }: ClosedPaths,
    ) -> Result<(), Error> {
        self.record.closed_paths.insert(key.to_owned(), Links { from, to, bridges, no_drop: false });
        self.save()
    }

    /// Returns whether a setting has opened the closed paths of this sysctl.
    pub(crate) fn is_no_drop(&self, key: &str) -> bool {
        self.record.closed_paths.get(key).is_some_and(|links| links.no_drop)
    }

    pub(crate) fn set_no_drop(&mut self, key: &str, no_drop: bool) -> Result<(), Error> {
        let Some(links) = self.record.closed_paths.get_mut(key) else { return Ok(()) };
        if std::mem::replace(&mut links.no_drop, no_drop) == no_drop { Ok(()) } else { self.save() }
    }

    /// Like [`Self::open`], but needs no right to write if nothing was recorded.
    pub(crate) async fn open_if_present(dir: Option<&Path>) -> Result<Journal, Error> {
        if let Some(path) = dir.map(path).filter(|path| !path.exists()) {
            state_dir::remove_if_empty(&path);
            return Ok(Journal::default());
        }
        Self::open(dir).await
    }

    /// Returns the original value of each sysctl.
    pub(crate) fn sysctls(&self) -> &BTreeMap<String, String> {
        &self.record.sysctls
    }

    fn save(&self) -> Result<(), Error> {
        let Some((path, _)) = &self.file else { return Ok(()) };
        let bytes = coracle_json::to_vec(&self.record).map_err(io::Error::other);
        let written = bytes.and_then(|bytes| Replace::new(path, Durability::Cached).write(&bytes));
        written.map_err(|cause| Error::Journal { path: path.clone(), cause })
    }

    pub(crate) fn remove(self) -> Result<(), Error> {
        let Some((path, _lock)) = self.file else { return Ok(()) };
        match std::fs::remove_file(&path) {
            Err(cause) if cause.kind() != ErrorKind::NotFound => Err(Error::Journal { path, cause }),
            _ => Ok(()),
        }
    }

    /// Records the value of a sysctl that is about to change as a side effect.
    pub(crate) async fn remember(&mut self, host: &dyn HostNet, key: &str) -> Result<(), Error> {
        let Some(current) = host.sysctl(key).await? else { return Ok(()) };
        self.record.sysctls.entry(key.to_owned()).or_insert(current);
        self.save()
    }

    /// Sets a timeout to the preferred value if it has the kernel's default.
    pub(crate) async fn replace_default(&mut self, host: &dyn HostNet, timeout: &Timeout) -> Result<(), Error> {
        if host.sysctl(timeout.key).await? != Some(timeout.kernel.to_string()) {
            return Ok(());
        }
        self.set(host, timeout.key, &timeout.preferred.to_string()).await
    }

    /// Sets a host-wide sysctl, recording its original value first.
    pub(crate) async fn set(&mut self, host: &dyn HostNet, key: &str, value: &str) -> Result<(), Error> {
        match host.sysctl(key).await? {
            Some(current) if current == value => Ok(()),
            Some(current) => {
                let is_new = !self.record.sysctls.contains_key(key);
                self.record.sysctls.entry(key.to_owned()).or_insert(current);
                self.save()?;
                let written = host.set_sysctl(key, value).await;
                // A reset could not write it either.
                if written.is_err() && is_new {
                    self.record.sysctls.remove(key);
                    self.save()?;
                }
                Ok(written?)
            }
            None => Ok(host.set_sysctl(key, value).await?),
        }
    }
}
