//! Keeps a repeated `coracle reset` from reaching another cluster.
//!
//! A reset removes its cluster's context, so the same command line selects another cluster afterwards: that of the previous
//! context, or the default directory. The first reset marks that cluster, and its next start removes the mark.

use std::io::ErrorKind;

use crate::files::failed;
use crate::{DataDir, Result};

/// Empty, so that it can be created on a full disk.
pub(crate) const FILE: &str = "reset-guard";

impl DataDir {
    /// Returns whether a command line may select this directory only because another cluster was reset.
    #[must_use]
    pub fn has_reset_guard(&self) -> bool {
        self.root().join(FILE).exists()
    }

    /// Marks the directory. Returns `false` if it was marked already, or if this user cannot change it anyway.
    pub fn add_reset_guard(&self) -> Result<bool> {
        let path = self.root().join(FILE);
        let harmless = [ErrorKind::AlreadyExists, ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem];
        match std::fs::File::create_new(&path) {
            Err(error) if harmless.contains(&error.kind()) => Ok(false),
            created => created.map(|_| true).map_err(failed("create", &path)),
        }
    }

    /// Removes the mark. One that stays only makes a reset ask for `--data-dir`.
    pub fn remove_reset_guard(&self) {
        let _ = std::fs::remove_file(self.root().join(FILE));
    }
}
