//! Measures a file system.

use std::fs::File;
use std::io;
use std::path::Path;

/// Capacity and usage of a file system, in bytes and inodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Total bytes. Zero if the file system reports no size, as many of FUSE do.
    pub capacity: u64,
    /// Free bytes, excluding those reserved for root.
    pub available: u64,
    /// Bytes in use.
    pub used: u64,
    /// Total inodes. Zero if there is no limit, as on Btrfs.
    pub inodes: u64,
    /// Inodes that are not in use.
    pub inodes_free: u64,
}

impl Usage {
    /// Measures the file system that holds `path`.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(Self::new(&rustix::fs::statvfs(path)?))
    }

    /// Measures the file system that holds an open file.
    pub fn of_file(file: &File) -> io::Result<Self> {
        Ok(Self::new(&rustix::fs::fstatvfs(file)?))
    }

    /// Returns the free bytes including those reserved for root, or `None` if the file system reports no size.
    #[must_use]
    pub fn free_for_root(self) -> Option<u64> {
        (self.capacity > 0).then(|| self.capacity.saturating_sub(self.used))
    }

    fn new(stat: &rustix::fs::StatVfs) -> Self {
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Self {
            capacity: bytes(stat.f_blocks),
            available: bytes(stat.f_bavail),
            used: bytes(stat.f_blocks.saturating_sub(stat.f_bfree)),
            inodes: stat.f_files,
            inodes_free: stat.f_ffree,
        }
    }
}

/// Returns `path`, or else the ancestor on whose file system it would be created.
#[must_use]
pub fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."))
}
