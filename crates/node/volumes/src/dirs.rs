//! Creates and checks volume directories.

use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

/// Containers may run as any user.
const MODE: u32 = 0o777;
/// So only the directory above a volume keeps the host's other users out.
const PARENT_MODE: u32 = 0o700;

/// Creates the empty directory of a volume, with a quota of `bytes` if the file system has project quotas. Blocks.
pub fn create_volume_dir(path: &Path, bytes: u64) -> Result<()> {
    create(path)?;
    crate::quota::assign(path, bytes).map_err(Error::other)?;
    // The PV that follows is durable at once, and its pods could never start if a power failure took the directory.
    path.ancestors().take(3).try_for_each(|dir| std::fs::File::open(dir)?.sync_all())
}

/// Creates a volume directory, or reuses an existing one.
fn create(path: &Path) -> Result<()> {
    if let Some(parent) = path.parent() {
        create_parent(parent)?;
    }
    match std::fs::create_dir(path) {
        // The umask applies to the mode of a new directory.
        Ok(()) => std::fs::set_permissions(path, std::fs::Permissions::from_mode(MODE)),
        Err(error) if error.kind() == ErrorKind::AlreadyExists && is_real_dir(path) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Creates the directory that holds volumes, and closes it to other users. Its disk may have been mounted since the start.
pub(crate) fn create_parent(parent: &Path) -> Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(PARENT_MODE).create(parent)?;
    coracle_files::make_private(parent)
}

/// Changes the quota of a volume that has one. 0 removes the limit.
pub fn set_quota(path: &Path, bytes: u64) -> Result<()> {
    crate::quota::set(path, bytes).map_err(Error::other)
}

/// What is mounted in a volume is not part of it, and must not be emptied with it.
pub(crate) fn check_no_mounts(dir: &Path) -> Result<()> {
    let dir = dir.canonicalize()?;
    let mounts = coracle_host::mount::mounts().map_err(Error::other)?;
    match mounts.iter().map(|mount| &mount.target).find(|path| path.starts_with(&dir)) {
        Some(path) => Err(Error::new(ErrorKind::ResourceBusy, format!("{} is mounted: unmount it", path.display()))),
        None => Ok(()),
    }
}

pub(crate) fn is_real_dir(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remove_volume_dir;

    #[test]
    fn a_new_volume_closes_its_disk_to_other_users() -> Result<()> {
        let disk = tempfile::tempdir()?;
        std::fs::set_permissions(disk.path(), std::fs::Permissions::from_mode(0o755))?;
        create(&disk.path().join("a"))?;
        assert_eq!(disk.path().metadata()?.permissions().mode() & 0o777, PARENT_MODE);
        Ok(())
    }

    #[test]
    fn creates_and_removes_directories_idempotently() {
        let temporary = tempfile::tempdir().expect("create directory");
        let path = temporary.path().join("volumes/a");
        create(&path).expect("create");
        std::fs::write(path.join("file"), "kept").expect("write");
        create(&path).expect("create again");
        assert_eq!(std::fs::read_to_string(path.join("file")).expect("read"), "kept");
        assert_eq!(path.metadata().expect("create directory").permissions().mode() & 0o777, MODE);
        let link = temporary.path().join("volumes/b");
        std::os::unix::fs::symlink(&path, &link).expect("link");
        assert!(create(&link).is_err() && remove_volume_dir(&link).is_err());
        remove_volume_dir(&path).expect("removed");
        remove_volume_dir(&path).expect("remove again");
        assert!(!path.exists());
    }
}
