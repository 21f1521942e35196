//! The settings of a cluster's last start, and the files that they name, as a backup holds them.
//!
//! Each file gets a relative name, such as `2/admission.yaml`. A restore writes the files under those names into one
//! directory, and points the paths in them to the copies. So a backup cannot name a place outside of that directory.

mod capture;
mod references;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::{DataDir, RunningFlags};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use crate::{Backup, tree};

const VERSION: u32 = 1;
/// The file in a backup directory.
const FILE: &str = "saved-start.json";

/// What the last start before a backup was given.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedStart {
    version: u32,
    /// `up`, `init` or `join --control-plane`.
    pub command: String,
    /// The values of each flag, by its long name. Secrets are masked.
    pub settings: BTreeMap<String, Vec<String>>,
    /// The name of the copy, for each value that is the path of a file or a directory.
    copies: BTreeMap<String, String>,
    files: BTreeMap<String, SavedFile>,
    dirs: BTreeSet<String>,
    /// The files that could not be read, each with the reason.
    pub missing: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SavedFile {
    /// In base64.
    content: String,
    /// The name of the copy, for each path in the content.
    copies: BTreeMap<String, String>,
}

impl SavedStart {
    /// Reads the last start of a data directory or a backup directory. Returns `None` if it has no record of one.
    pub fn read(data_dir: &DataDir) -> Result<Option<Self>> {
        match RunningFlags::last(data_dir) {
            Some(flags) => Ok(Some(capture::capture(&flags))),
            None => Self::of_backup_directory(data_dir),
        }
    }

    /// Reads the record in a backup directory, as releases up to 0.8.0 wrote them, if it has one.
    pub fn of_backup_directory(dir: &DataDir) -> Result<Option<Self>> {
        let path = dir.root().join(FILE);
        let context = || format!("read {}", path.display());
        match std::fs::read(&path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            bytes => coracle_json::from_slice(&bytes.with_context(context)?).with_context(context),
        }
    }

    /// Returns where [`Self::unpack`] puts the file that a setting's value names, if the backup has that file.
    #[must_use]
    pub fn copy_of(&self, value: &str, dir: &Path) -> Option<PathBuf> {
        place(dir, self.copies.get(value)?).ok()
    }

    /// Writes the files into `dir`. Fails if one of them exists there with other content.
    pub fn unpack(&self, dir: &Path) -> Result<()> {
        ensure!(self.version <= VERSION, "the settings were saved by a newer Coracle: install that release");
        self.dirs.iter().try_for_each(|name| create_dir(&place(dir, name)?))?;

        for (name, file) in &self.files {
            let content = BASE64.decode(file.content.as_bytes())?;
            let moved = references::replace(&content, &mut |path| {
                Some(place(dir, file.copies.get(path)?).ok()?.display().to_string())
            });
            Self::write_new(&place(dir, name)?, &moved.map_or(content, String::into_bytes))?;
        }
        Ok(())
    }

    /// Writes a file that only its owner can read. The same content may be there already, from an interrupted restore.
    pub fn write_new(path: &Path, content: &[u8]) -> Result<()> {
        if path.symlink_metadata().is_ok() {
            let is_same = std::fs::read(path).is_ok_and(|present| present == content);
            ensure!(is_same, "{} exists, and a restore overwrites nothing: move it away", path.display());
            return Ok(());
        }
        create_dir(path.parent().unwrap_or(path))?;
        Ok(coracle_bootstrap::write_private(path, content)?)
    }
}

impl Backup {
    /// Returns the settings of the original's last start. A backup of an older release has none.
    #[must_use]
    pub fn start(&self) -> Option<&SavedStart> {
        self.summary.setup.start.as_ref()
    }
}

fn place(dir: &Path, name: &str) -> Result<PathBuf> {
    ensure!(name.split('/').all(|part| tree::is_name(part.as_bytes())), "the backup has a file named {name:?}");
    Ok(dir.join(name))
}

fn create_dir(path: &Path) -> Result<()> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.with_context(|| format!("create {}", path.display()))
}
