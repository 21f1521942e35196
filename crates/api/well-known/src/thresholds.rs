//! The free space at which the kubelet starts to evict pods by default. Backups and `doctor` keep to the same figures.

/// A share of a file system, with a cap: a tenth of a large disk is far more than a node needs to keep working.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Threshold {
    /// The share of the capacity.
    pub percent: u32,
    /// The cap, in bytes or inodes.
    pub units_max: u64,
}

/// Bytes on the file system of the kubelet's directory.
pub const NODE_FS_AVAILABLE: Threshold = Threshold { percent: 10, units_max: 2 << 30 };
/// Bytes on the file system of the images.
pub const IMAGE_FS_AVAILABLE: Threshold = Threshold { percent: 15, ..NODE_FS_AVAILABLE };
/// Inodes on either file system.
pub const INODES_FREE: Threshold = Threshold { percent: 5, units_max: 100_000 };

impl Threshold {
    /// Returns how much of `capacity` must stay free.
    #[must_use]
    pub fn of(self, capacity: u64) -> u64 {
        (capacity / 100 * u64::from(self.percent)).min(self.units_max)
    }
}
