//! How much of a disk may be used for copies without making the kubelet evict pods.

use std::fs::File;
use std::io;

use coracle_well_known::thresholds;

/// The size of a file system, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    /// Zero if the file system reports no size.
    pub total: u64,
    /// What any user can still write.
    pub free: u64,
}

impl Space {
    /// Measures the file system that holds `file`.
    pub fn of(file: &File) -> io::Result<Self> {
        let disk = rustix::fs::fstatvfs(file)?;
        let [total, free] = [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        Ok(Self { total, free })
    }

    /// Returns what must stay free on a node's disk: a quarter more than where eviction begins by default.
    #[must_use]
    pub fn node_reserve(self) -> u64 {
        let threshold = thresholds::IMAGE_FS_AVAILABLE.of(self.total);
        threshold + threshold / 4
    }
}
