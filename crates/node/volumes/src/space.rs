//! How much of a disk may be used for copies without making the kubelet evict pods.

use std::fs::File;
use std::io;
use std::path::Path;

use coracle_files::disk::{Usage, nearest_existing};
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
        Usage::of_file(file).map(Self::new)
    }

    /// Measures the file system that holds `path`, or would.
    pub fn at(path: &Path) -> io::Result<Self> {
        Usage::of(nearest_existing(path)).map(Self::new)
    }

    fn new(usage: Usage) -> Self {
        Self { total: usage.capacity, free: usage.available }
    }

    /// Returns what must stay free on a node's disk: a quarter more than where eviction begins by default.
    #[must_use]
    pub fn node_reserve(self) -> u64 {
        let threshold = thresholds::IMAGE_FS_AVAILABLE.of(self.total);
        threshold + threshold / 4
    }
}
