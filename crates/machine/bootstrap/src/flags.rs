//! The flags of the process that runs from a data directory. Its command line lacks those that came from a file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{DataDir, Result};

pub(crate) const FILE: &str = "flags.json";

/// A flag, with its values and their origin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// The flag's long name, without dashes.
    pub key: String,
    /// One for each occurrence of the flag; `true` or `false` for a flag without a value.
    pub values: Vec<String>,
    /// Who chose the values.
    pub source: Source,
}

/// Where a [`Setting`] comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Source {
    /// A flag.
    CommandLine,
    /// This field of a file of kubeadm, which is read once.
    Kubeadm(String),
    /// This line of a file that is read at each start.
    File(String),
}

/// Content of `flags.json`. Each start replaces it, and one that cannot be read is ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RunningFlags {
    /// The process that wrote it.
    pub pid: u32,
    /// `up`, `init` or `join`.
    pub command: String,
    /// The configuration file, which need not exist.
    pub file: Option<PathBuf>,
    /// A hash of that file's content at the start.
    pub file_hash: String,
    /// What was given. Secrets are masked.
    pub settings: Vec<Setting>,
    /// The keys of the settings that were not given, but taken from the start before. Their source is the command line.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<String>,
    /// The files and directories that a backup is to hold: the absolute path of each value that names one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub inputs: BTreeMap<String, PathBuf>,
    /// The files that no backup may hold, even if they are in a directory of `inputs`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withheld: Vec<PathBuf>,
}

impl RunningFlags {
    /// Returns the flags of the process that holds the lock, if it has recorded them.
    #[must_use]
    pub fn load(data_dir: &DataDir) -> Option<Self> {
        Self::last(data_dir).filter(|flags| data_dir.lock_holder() == Some(flags.pid))
    }

    /// Returns the flags of the last start, whether or not its process still runs.
    #[must_use]
    pub fn last(data_dir: &DataDir) -> Option<Self> {
        coracle_json::from_slice(&std::fs::read(data_dir.root().join(FILE)).ok()?).ok()
    }

    /// Writes the file. The caller must hold the data directory's lock.
    pub fn save(&self, data_dir: &DataDir) -> Result<()> {
        let text = coracle_json::to_vec(self).map_err(|error| crate::Error::Refused(error.to_string()))?;
        let path = data_dir.root().join(FILE);
        // A sync would delay each start, and only a warning depends on the file after a reboot.
        let replace = coracle_files::Replace::new(&path, coracle_files::Durability::Cached).mode(0o600);
        replace
            .via(data_dir.root().join(format!(".{FILE}.{}.new", self.pid)))
            .write(&text)
            .map_err(crate::files::failed("write", &path))
    }

    /// Returns each flag that is on with each of its values.
    #[must_use]
    pub fn pairs(&self) -> Vec<(String, String)> {
        let pairs = self.settings.iter().map(|it| it.values.iter().map(|value| (it.key.clone(), value.clone())));
        pairs.flatten().filter(|(key, value)| !(key.starts_with("no-") && value == "false")).collect()
    }
}
