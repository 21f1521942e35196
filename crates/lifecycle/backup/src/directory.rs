//! `coracle backup DIR`: fills a hidden directory inside the target, so that a failure leaves nothing that looks like a backup.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use coracle_bootstrap::DataDir;
use coracle_host::fs::{remove_all, sync_dir};

/// It is inside the target, which may be a mount point.
const DRAFT_DIR: &str = ".coracle-unfinished-backup";

/// A backup directory that is being written. If it is dropped unfinished, the target is as before.
#[derive(Debug)]
pub struct NewDirectory {
    target: PathBuf,
    draft: PathBuf,
    is_target_new: bool,
    _lock: File,
}

impl NewDirectory {
    /// Fails unless `target` is missing, empty, or has only what a killed backup has left.
    pub fn begin(target: &Path) -> Result<Self> {
        let is_target_new = !target.exists();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(target).and_then(|()| File::open(target));
        let lock = created.with_context(|| format!("create {}", target.display()))?;
        // Some file systems cannot lock a directory.
        if matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
            bail!("another backup is writing to {}", target.display());
        }
        if target.read_dir()?.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == DRAFT_DIR)) {
            return Err(coracle_bootstrap::Error::NotEmpty(target.to_owned()).into());
        }

        let draft = target.join(DRAFT_DIR);
        remove_all(&draft)?;
        Ok(Self { target: target.to_owned(), draft, is_target_new, _lock: lock })
    }

    /// Returns the directory to create and fill.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.draft
    }

    /// Moves everything into the target. The settings come last, because they make it a data directory.
    pub fn finish(self) -> Result<()> {
        let settings = DataDir::new(&self.draft).settings();
        let mut entries = self.draft.read_dir()?.collect::<Result<Vec<_>, _>>()?;
        entries.sort_by_key(|entry| entry.path() == settings);

        for entry in entries {
            let path = self.target.join(entry.file_name());
            std::fs::rename(entry.path(), &path).with_context(|| format!("create {}", path.display()))?;
            sync_dir(&self.target)?;
        }
        Ok(())
    }
}

impl Drop for NewDirectory {
    fn drop(&mut self) {
        // The next backup tries again. A finished target is not empty, and so stays.
        let _ = remove_all(&self.draft);
        if self.is_target_new {
            let _ = std::fs::remove_dir(&self.target);
        }
    }
}
