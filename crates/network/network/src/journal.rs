//! Records the original values of the sysctls and the forwarding policies that were changed.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use coracle_files::{Durability, Replace};
use coracle_host_net::HostNet;
use coracle_nft::Family;
use coracle_plan_host::forwarding::Policy;
use serde::{Deserialize, Serialize};

use crate::conntrack::Timeout;
use crate::state_dir::{self, Lock};
use crate::{Error, forwarding};

const POLICIES: [(&str, Policy); 3] = [("unset", Policy::Unset), ("accept", Policy::Accept), ("drop", Policy::Drop)];

#[derive(Default, Serialize, Deserialize)]
struct Record {
    sysctls: BTreeMap<String, String>,
    /// By the sysctl that turns forwarding on. Release 0.8.0 has its lists of links under the other name.
    #[serde(default, rename = "forwardPolicies", alias = "closedPaths", skip_serializing_if = "BTreeMap::is_empty")]
    policies: BTreeMap<String, StoredDecision>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredDecision {
    #[serde(default)]
    no_drop: bool,
    /// One of [`POLICIES`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    found: Option<String>,
}

/// What was decided when forwarding was turned on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Decision {
    /// Whether the host is to drop forwarded packets by default.
    pub drops: bool,
    /// The policy before that. `None` until it is replaced.
    pub found: Option<Policy>,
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

    pub(crate) fn decision(&self, family: Family) -> Option<Decision> {
        let stored = self.record.policies.get(forwarding::sysctl(family))?;
        let found = POLICIES.iter().find(|(name, _)| stored.found.as_deref() == Some(name));
        Some(Decision { drops: !stored.no_drop, found: found.map(|(_, policy)| *policy) })
    }

    pub(crate) fn decide(&mut self, family: Family, decision: Decision) -> Result<(), Error> {
        if self.decision(family) == Some(decision) {
            return Ok(());
        }
        let found = POLICIES.iter().find(|(_, policy)| decision.found == Some(*policy));
        let stored = StoredDecision { no_drop: !decision.drops, found: found.map(|(name, _)| (*name).to_owned()) };
        self.record.policies.insert(forwarding::sysctl(family).to_owned(), stored);
        self.save()
    }

    /// Returns whether it was Coracle that turned forwarding on.
    pub(crate) fn has_turned_on(&self, family: Family) -> bool {
        self.original(forwarding::sysctl(family)).is_some()
    }

    /// Returns the value that a sysctl had, if it was changed.
    pub(crate) fn original(&self, key: &str) -> Option<&str> {
        self.record.sysctls.get(key).map(String::as_str)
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
