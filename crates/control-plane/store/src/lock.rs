//! Ensures that only one process uses a data directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::Read;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::StoreError;

const FILE_NAME: &str = "lock";

/// An exclusive lock, released on drop or when the process exits.
#[derive(Debug)]
pub(crate) struct DirLock {
    file: File,
}

impl DirLock {
    pub(crate) fn path(dir: &Path) -> PathBuf {
        dir.join(FILE_NAME)
    }

    /// Returns when the lock was taken, or when a reader last asked its holder to verify the files.
    pub(crate) fn changed_at(dir: &Path) -> Option<SystemTime> {
        Self::path(dir).metadata().and_then(|metadata| metadata.modified()).ok()
    }

    /// Asks the holder to verify the store's files, by changing the lock's time. Returns whether there is a holder.
    pub(crate) fn ask_holder_to_verify(dir: &Path) -> bool {
        let Ok(file) = File::open(Self::path(dir)) else { return false };
        matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) && file.set_modified(SystemTime::now()).is_ok()
    }

    pub(crate) fn take(dir: &Path) -> Result<Self, StoreError> {
        let path = Self::path(dir);
        let io = |error: std::io::Error| StoreError::Io { path: path.clone(), detail: error.to_string() };
        let mut file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path).map_err(io)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                file.read_to_string(&mut pid).map_err(io)?;
                return Err(StoreError::Locked { path: dir.to_owned(), pid: pid.trim().to_owned() });
            }
            Err(TryLockError::Error(error)) => return Err(io(error)),
        }
        let line = format!("{}\n", std::process::id());
        // Overwrite in place: a full disk may have no space for a new block.
        file.write_all_at(line.as_bytes(), 0).map_err(io)?;
        file.set_len(line.len() as u64).map_err(io)?;
        Ok(Self { file })
    }
}

impl Drop for DirLock {
    /// Unlocks explicitly, because a child process being spawned by another thread shares the descriptor until its
    /// `exec`.
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicated_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().expect("directory");
        let lock = DirLock::take(dir.path()).expect("free");
        let _inherited = lock.file.try_clone().expect("a copy");
        assert!(DirLock::take(dir.path()).is_err());
        drop(lock);
        assert!(DirLock::take(dir.path()).is_ok());
    }
}
