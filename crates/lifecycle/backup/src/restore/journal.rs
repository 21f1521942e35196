//! Records what a restore adds to a data directory, so that one that fails or is killed can be taken back.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_host::fs::{remove_all, sync_dir};

/// In `restoring`: paths relative to the data directory, separated by NUL.
const FILE: &str = "moves";

pub(super) struct Journal<'a> {
    data_dir: &'a DataDir,
    paths: Vec<u8>,
}

impl<'a> Journal<'a> {
    /// Takes back an earlier restore that did not finish.
    pub fn begin(data_dir: &'a DataDir) -> Result<Self> {
        let file = data_dir.restoring().join(FILE);
        let paths = match std::fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.with_context(|| format!("read {}", file.display()))?,
        };
        Self { data_dir, paths }.take_back()?;
        Ok(Self { data_dir, paths: Vec::new() })
    }

    pub fn data_dir(&self) -> &'a DataDir {
        self.data_dir
    }

    /// Notes durably that `path`, which does not exist, is about to be created.
    pub fn record(&mut self, path: &Path) -> Result<()> {
        self.paths.extend(path.strip_prefix(self.data_dir.root())?.as_os_str().as_bytes());
        self.paths.push(0);
        Ok(coracle_bootstrap::write_private(&self.data_dir.restoring().join(FILE), &self.paths)?)
    }

    /// Moves a relative path from `restoring` to the data directory, unless something is there.
    pub fn move_into_place(&mut self, path: &Path) -> Result<()> {
        let to = self.data_dir.root().join(path);
        let dir = to.parent().unwrap_or(self.data_dir.root());
        create_dir(dir)?;
        self.record(&to)?;

        coracle_files::disk::rename_new(&self.data_dir.restoring().join(path), &to)
            .with_context(|| format!("create {}", to.display()))?;
        Ok(sync_dir(dir)?)
    }

    /// Removes all that was recorded.
    pub fn take_back(self) -> Result<()> {
        for path in self.paths.split(|byte| *byte == 0).filter(|path| !path.is_empty()) {
            remove_all(&self.data_dir.root().join(OsStr::from_bytes(path)))?;
        }
        self.finish()
    }

    /// Keeps all that was recorded.
    pub fn finish(self) -> Result<()> {
        Ok(remove_all(&self.data_dir.restoring())?)
    }
}

pub(super) fn create_dir(path: &Path) -> Result<()> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.with_context(|| format!("create {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_restore_removes_only_what_a_killed_one_has_added() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let [added, survivor] = ["added", "survivor"].map(|name| data_dir.volumes().join(name));
        create_dir(&survivor)?;
        Journal::begin(&data_dir)?.record(&added)?;
        create_dir(&added)?;

        Journal::begin(&data_dir)?;

        assert!(survivor.exists() && !added.exists());
        Ok(())
    }

    #[test]
    fn a_record_that_cannot_be_read_is_an_error_and_stays() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let file = data_dir.restoring().join(FILE);
        create_dir(&file)?;

        assert!(Journal::begin(&data_dir).is_err() && file.exists());
        Ok(())
    }
}
