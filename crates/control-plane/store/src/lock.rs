//! One process per data folder.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::Read;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::StoreError;

const FILE_NAME: &str = "lock";

/// Held until dropped; the kernel lets go of it when the process dies.
#[derive(Debug)]
pub(crate) struct FolderLock {
    file: File,
}

impl FolderLock {
    pub(crate) fn take(folder: &Path) -> Result<Self, StoreError> {
        let path = folder.join(FILE_NAME);
        let io = |error: std::io::Error| StoreError::Io { path: path.clone(), detail: error.to_string() };
        let mut file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path).map_err(io)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                file.read_to_string(&mut pid).map_err(io)?;
                return Err(StoreError::Locked { path: folder.to_owned(), pid: pid.trim().to_owned() });
            }
            Err(TryLockError::Error(error)) => return Err(io(error)),
        }
        let line = format!("{}\n", std::process::id());
        // Over what is there: a full disk may have no room for more.
        file.write_all_at(line.as_bytes(), 0).map_err(io)?;
        file.set_len(line.len() as u64).map_err(io)?;
        Ok(Self { file })
    }
}

impl Drop for FolderLock {
    /// To close the file is not enough: a child that another thread is starting has it open until its `exec`.
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_descriptor_does_not_keep_the_lock() {
        let folder = tempfile::tempdir().expect("folder");
        let lock = FolderLock::take(folder.path()).expect("free");
        let _inherited = lock.file.try_clone().expect("a copy");
        assert!(FolderLock::take(folder.path()).is_err());
        drop(lock);
        assert!(FolderLock::take(folder.path()).is_ok());
    }
}
