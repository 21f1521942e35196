//! Finds out which metadata a file system keeps.

use std::fs::{File, FileTimes, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{XattrFlags, removexattr, setxattr};

use super::magic;

/// Returns whether, after a sync, each change of a file updates its ctime, even one through a memory mapping.
pub fn has_reliable_ctime(file: &File) -> io::Result<bool> {
    Ok([magic::EXT4, magic::XFS, magic::BTRFS, magic::F2FS].contains(&(rustix::fs::fstatfs(file)?.f_type as u32)))
}

/// Tries things on a file, because they depend on how a file system was made and mounted, and on its server.
#[derive(Debug)]
pub struct Trial<'a> {
    dir: &'a Path,
    path: PathBuf,
    file: File,
}

impl<'a> Trial<'a> {
    /// Works in an empty directory, which the caller removes. Fails if no file can be written and synced there.
    pub fn begin(dir: &'a Path) -> io::Result<Self> {
        let path = dir.join("file");
        let mut file = File::create_new(&path)?;
        file.write_all(b"trial")?;
        file.sync_all()?;
        Ok(Self { dir, path, file })
    }

    /// Returns whether an extended attribute can be set. Some, such as a default ACL, are only for directories.
    #[must_use]
    pub fn keeps_xattr(&self, name: &[u8], value: &[u8]) -> bool {
        [self.path.as_path(), self.dir].into_iter().any(|path| {
            let is_set = setxattr(path, name, value, XattrFlags::empty()).is_ok();
            // It would take the room of the next one. A security label cannot be removed.
            let _ = removexattr(path, name);
            is_set
        })
    }

    /// Returns whether modification times keep their nanoseconds.
    #[must_use]
    pub fn keeps_nanoseconds(&self) -> bool {
        let time = UNIX_EPOCH + Duration::new(1_000_000_001, 123_456_789);
        // libfuse 2 ignores a request that sets only one of them.
        let times = FileTimes::new().set_accessed(time).set_modified(time);
        self.file.set_times(times).and_then(|()| self.path.metadata()?.modified()).is_ok_and(|kept| kept == time)
    }

    /// Returns whether a file can have this owner, and a mode of its own.
    #[must_use]
    pub fn keeps_owner(&self, uid: u32, gid: u32) -> bool {
        const MODE: u32 = 0o641;
        let changed = std::os::unix::fs::chown(&self.path, Some(uid), Some(gid))
            .and_then(|()| self.file.set_permissions(Permissions::from_mode(MODE)))
            .and_then(|()| self.path.metadata());
        changed.is_ok_and(|kept| (kept.uid(), kept.gid(), kept.mode() & 0o777) == (uid, gid, MODE))
    }

    /// Returns whether a file can have several names.
    #[must_use]
    pub fn keeps_hard_links(&self) -> bool {
        std::fs::hard_link(&self.path, self.dir.join("link")).is_ok()
    }

    /// Returns whether there can be symlinks.
    #[must_use]
    pub fn keeps_symlinks(&self) -> bool {
        std::os::unix::fs::symlink("file", self.dir.join("symlink")).is_ok()
    }
}
