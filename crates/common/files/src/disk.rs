//! What differs between file systems: free space and who shares it, renames, attributes and timestamps.
//!
//! Backups, moves, the store and eviction ask here. The host tests of `coracle-volumes` run it on ext4, XFS, Btrfs and
//! FUSE. All functions block.

mod metadata;
mod pool;
mod rename;
mod usage;

pub use metadata::{Trial, has_reliable_ctime};
pub use pool::Pool;
pub use rename::{exchange, rename_new};
pub use usage::{Usage, nearest_existing};

/// Source: linux/magic.h, and OpenZFS's `ZFS_SUPER_MAGIC`.
mod magic {
    pub const BTRFS: u32 = 0x9123_683e;
    pub const EXT4: u32 = 0xef53;
    pub const F2FS: u32 = 0xf2f5_2010;
    pub const FUSE: u32 = 0x6573_5546;
    pub const OVERLAY: u32 = 0x794c_7630;
    pub const XFS: u32 = 0x5846_5342;
    pub const ZFS: u32 = 0x2fc1_2fc1;
}
