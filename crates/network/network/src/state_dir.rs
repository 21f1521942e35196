//! The directory of records that all clusters and engines of a host share. It exists only while it holds a file.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

const CREATE_ATTEMPTS_MAX: usize = 100;
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_POLL: Duration = Duration::from_millis(2);

/// Creates the directory of `path` and calls `create`. Starts again if another process removes the directory in between.
pub(crate) fn create_file<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let attempt = || path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| create());
    for _ in 1..CREATE_ATTEMPTS_MAX {
        match attempt() {
            // `create_dir_all` gives the second for a directory that vanishes while it looks.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists) => {}
            result => return result,
        }
    }
    attempt()
}

/// Removes the directory of `path` if it is empty.
pub(crate) fn remove_if_empty(path: &Path) {
    let _ = path.parent().map(std::fs::remove_dir);
}

/// A locked file, which is removed when this is dropped.
pub(crate) struct Lock {
    path: PathBuf,
    _file: File,
}

impl Lock {
    /// Waits for the holder, which may be a task of this thread.
    pub(crate) async fn acquire(path: PathBuf) -> io::Result<Self> {
        let deadline = tokio::time::Instant::now() + LOCK_TIMEOUT;
        loop {
            // A user who can open the file can hold its lock.
            let file = create_file(&path, || File::options().append(true).create(true).mode(0o600).open(&path))?;
            match file.try_lock() {
                Ok(()) if file.metadata()?.nlink() > 0 => return Ok(Self { path, _file: file }),
                Ok(()) | Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error),
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(io::Error::new(ErrorKind::TimedOut, "another Coracle process keeps it locked"));
            }
            tokio::time::sleep(LOCK_POLL).await;
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
        remove_if_empty(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn creates_the_directory_again_after_its_removal() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("state/record");
        let is_first = Cell::new(true);
        create_file(&path, || {
            if is_first.take() {
                remove_if_empty(&path);
            }
            std::fs::write(&path, "text")
        })?;
        assert_eq!(std::fs::read_to_string(path)?, "text");
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_has_one_holder_and_leaves_nothing() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("state/lock");
        let first = Lock::acquire(path.clone()).await?;
        assert_eq!(Lock::acquire(path.clone()).await.err().map(|error| error.kind()), Some(ErrorKind::TimedOut));
        drop(first);
        drop(Lock::acquire(path).await?);
        assert_eq!(dir.path().read_dir()?.count(), 0);
        Ok(())
    }
}
