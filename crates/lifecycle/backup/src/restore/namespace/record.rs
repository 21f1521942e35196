//! What a data directory keeps about the replacements of one namespace: backups of the objects from before each, and the
//! record of one that is unfinished.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::DataDir;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::restore::journal::create_dir;
use crate::{Key, Location};

const VERSION: u32 = 1;
const BACKUPS_MAX: usize = 10;

/// What the attempts of one replacement share.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    pub version: u32,
    pub namespace_uid: String,
    /// When the backup was taken that the namespace goes back to.
    pub taken: Timestamp,
    /// The number of the backup from before the first attempt.
    pub before: u32,
    pub seed: u64,
    /// The PVCs that keep their present data.
    pub kept_claims: BTreeSet<String>,
    /// Whether nothing newer than the backup is left.
    pub is_cleared: bool,
    /// Whether no attempt has begun to revert objects, so that a version that differs from `before` is a user's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_only_stopping: bool,
    /// The PVs that this replacement fills, and those of earlier ones that ended before any pod could start.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub copies: BTreeSet<String>,
}

impl Record {
    pub fn new(namespace_uid: &str, taken: Timestamp, before: u32) -> Self {
        Self {
            version: VERSION,
            namespace_uid: namespace_uid.to_owned(),
            taken,
            before,
            seed: uuid::Uuid::new_v4().as_u64_pair().1,
            kept_claims: BTreeSet::new(),
            is_cleared: false,
            is_only_stopping: false,
            copies: BTreeSet::new(),
        }
    }
}

/// The directory `backups/replaced/NAMESPACE`.
pub(super) struct Directory(PathBuf);

impl Directory {
    pub fn new(data_dir: &DataDir, namespace: &str) -> Self {
        Self(data_dir.backups().join("replaced").join(namespace))
    }

    /// Creates the directory, and keeps other commands out of it until the result is dropped.
    pub fn lock(&self) -> Result<File> {
        create_dir(&self.0)?;
        let lock = File::open(&self.0).with_context(|| format!("open {}", self.0.display()))?;
        // Some file systems cannot lock a directory.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            bail!("another restore is replacing this namespace");
        }
        Ok(lock)
    }

    pub fn read(&self) -> Result<Option<Record>> {
        let path = self.record();
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("read {}", path.display()))?,
        };
        let record: Record = coracle_json::from_slice(&bytes).with_context(|| format!("read {}", path.display()))?;
        ensure!(record.version <= VERSION, "{} was written by a newer Coracle", path.display());
        Ok(Some(record))
    }

    pub fn write(&self, record: &Record) -> Result<()> {
        Ok(coracle_bootstrap::write_private(&self.record(), &coracle_json::to_vec(record)?)?)
    }

    pub fn finish(&self) -> Result<()> {
        Ok(coracle_host::fs::remove_all(&self.record())?)
    }

    pub fn backup(&self, number: u32) -> PathBuf {
        self.0.join(format!("{number}.backup"))
    }

    /// Returns whether a backup is one of this directory's.
    pub fn contains(&self, backup: &Location) -> bool {
        let parent = backup.path().and_then(|path| path.parent()?.canonicalize().ok());
        parent.is_some() && parent == self.0.canonicalize().ok()
    }

    /// Backs up the cluster's objects, and returns the number of the file. Removes the oldest files, except `spared`.
    pub fn take_backup(&self, data_dir: &DataDir, key: Option<&Key>, spared: u32) -> Result<u32> {
        let entries = self.0.read_dir().with_context(|| format!("open {}", self.0.display()))?;
        let number_of = |name: &str| name.strip_suffix(".backup")?.parse::<u32>().ok();
        let numbers = BTreeSet::from_iter(entries.flatten().filter_map(|it| number_of(it.file_name().to_str()?)));

        let number = numbers.last().map_or(1, |last| last.saturating_add(1));
        crate::create_unrecorded(data_dir, &Location::on_disk(self.backup(number)), key)?;
        for old in numbers.into_iter().rev().skip(BACKUPS_MAX - 1).filter(|old| *old != spared) {
            coracle_host::fs::remove_all(&self.backup(old))?;
        }
        Ok(number)
    }

    fn record(&self) -> PathBuf {
        self.0.join("unfinished.json")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{"version":1,"namespaceUid":"a","taken":"1970-01-01T00:00:00Z","before":2,"seed":18446744073709551615,"keptClaims":["shop/media"],"isCleared":true}"#;

    #[test]
    fn version_1_opens_and_a_second_command_is_kept_out() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let directory = Directory::new(&DataDir::new(dir.path()), "shop");
        let _lock = directory.lock()?;
        assert!(directory.lock().is_err());

        std::fs::write(directory.record(), VERSION_1)?;
        directory.write(&directory.read()?.context("no record")?)?;
        assert_eq!(std::fs::read_to_string(directory.record())?, VERSION_1);

        directory.finish()?;
        assert_eq!(directory.read()?, None);
        Ok(())
    }
}
