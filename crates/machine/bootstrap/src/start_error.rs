//! The error of a start that has failed, which commands print when they find the cluster stopped.
//!
//! It is an extended attribute of the lock file. The file's content must stay a process ID, and a service that retries
//! rewrites it every few seconds.

use std::path::PathBuf;

use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};

use crate::DataDir;

const ATTRIBUTE: &str = "user.coracle.start-error";
/// ext4 has one block for all attributes of a file.
const ERROR_BYTES_MAX: usize = 2000;

impl DataDir {
    /// Records why a start has failed. Does nothing if the directory has no cluster, or another process runs it.
    pub fn record_start_error(&self, error: &str) {
        if self.lock_holder().is_none_or(|pid| pid == std::process::id()) {
            let bytes = error.as_bytes();
            // The error is in the log too.
            let _ =
                setxattr(self.lock_path(), ATTRIBUTE, &bytes[..bytes.len().min(ERROR_BYTES_MAX)], XattrFlags::empty());
        }
    }

    /// Forgets the error, once a start has succeeded.
    pub fn clear_start_error(&self) {
        // Usually there is none.
        let _ = removexattr(self.lock_path(), ATTRIBUTE);
    }

    /// Returns why the last start has failed, unless a later one has succeeded.
    #[must_use]
    pub fn start_error(&self) -> Option<String> {
        let mut bytes = [0; ERROR_BYTES_MAX];
        let length = getxattr(self.lock_path(), ATTRIBUTE, bytes.as_mut_slice()).ok()?;
        Some(String::from_utf8_lossy(bytes.get(..length)?).into_owned())
    }

    fn lock_path(&self) -> PathBuf {
        self.root().join("lock")
    }
}
