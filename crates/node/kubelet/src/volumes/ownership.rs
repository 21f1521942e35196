//! Applies a pod's `fsGroup` to its volumes. Source: upstream `SetVolumeOwnership`.

use std::io::ErrorKind;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use coracle_host::fs::{OFlags, open_dir, open_in_root};
use coracle_host::rootless;
use rustix::fs::{AtFlags, FileType, Gid, chownat, fstat};

use crate::error::IoContext;
use crate::{Error, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

impl Access {
    fn bits(self, is_dir: bool) -> u32 {
        let bits = match self {
            Self::ReadOnly => 0o440,
            Self::ReadWrite => 0o660,
        };
        if is_dir { bits | 0o2110 } else { bits }
    }
}

/// Returns whether the volume's root already has the group and permissions. Source: `fsGroupChangePolicy:
/// OnRootMismatch`.
pub(crate) fn belongs_to(root: &Path, group: Option<u32>) -> bool {
    let Some(group) = group else { return true };
    let bits = Access::ReadWrite.bits(true);
    std::fs::metadata(root).is_ok_and(|metadata| metadata.gid() == group && metadata.mode() & bits == bits)
}

/// Recursively sets the group and permissions, if there is a group. `root` is changed last, which marks completion.
///
/// A container may modify the volume concurrently. Each file is changed through a descriptor, so replacing it with a
/// symlink cannot redirect the change to a host file.
pub(crate) fn apply(root: &Path, group: Option<u32>, access: Access) -> Result<()> {
    apply_each(root, group, access, &mut || {})
}

/// Like [`apply`], and calls `on_file` for each file.
pub(super) fn apply_each(root: &Path, group: Option<u32>, access: Access, on_file: &mut dyn FnMut()) -> Result<()> {
    let Some(group) = group else { return Ok(()) };
    rootless::require_ids(&[], &[group]).map_err(|error| Error::message(format!("fsGroup: {error}")))?;
    let root_dir = open_dir(root)?;
    // Keep one open directory per level, because the names of all files may not fit in memory.
    let mut stack = vec![(PathBuf::new(), entries(&root_dir, root)?)];
    while let Some((dir, children)) = stack.last_mut() {
        match children.next() {
            Some(Ok(entry)) => {
                on_file();
                let path = dir.join(entry.file_name());
                let file = match open_in_root(&root_dir, &path, OFlags::PATH | OFlags::NOFOLLOW, 0) {
                    Err(error) if error.is_not_found() => continue,
                    file => file?,
                };
                if set_group(&file, &path, group, access)? == FileType::Directory {
                    let children = entries(&file, &path)?;
                    stack.push((path, children));
                }
            }
            Some(Err(_)) => {}
            None => drop(stack.pop()),
        }
    }
    set_group(&root_dir, root, group, access).map(drop)
}

fn proc_path(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn entries(dir: &OwnedFd, path: &Path) -> Result<std::fs::ReadDir> {
    std::fs::read_dir(proc_path(dir)).context(|| format!("read {}", path.display()))
}

fn set_group(file: &OwnedFd, path: &Path, group: u32, access: Access) -> Result<FileType> {
    let stat = fstat(file).map_err(std::io::Error::from).context(|| format!("stat {}", path.display()))?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    let owned = chownat(file, "", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH);
    let mut changed = owned.map_err(std::io::Error::from);
    if changed.is_ok() && kind != FileType::Symlink {
        let mode = stat.st_mode & 0o7777 | access.bits(kind == FileType::Directory);
        changed = std::fs::set_permissions(proc_path(file), std::fs::Permissions::from_mode(mode));
    }
    match changed {
        // As upstream, the pod starts anyway: the file may be immutable, in a snapshot, or on NFS with `root_squash`.
        Err(error) if is_refusal(&error) => {
            coracle_tasks::warn_limited!(%error, path = %path.display(), "failed to apply fsGroup to a file");
        }
        changed => changed.context(|| format!("set the group and mode of {}", path.display()))?,
    }
    Ok(kind)
}

/// Returns whether another attempt would fail too.
fn is_refusal(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::Unsupported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applies_fs_group_without_following_symlinks() {
        let dir = tempfile::tempdir().expect("create directory");
        let outside = tempfile::NamedTempFile::new().expect("file");
        let root = dir.path();
        let mode = |path: &Path| path.metadata().expect("stat").mode() & 0o7777;
        let set = |path: &Path, mode: u32| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("mode");
        };
        std::fs::create_dir(root.join("a")).expect("create directory");
        std::fs::write(root.join("a/b"), "").expect("file");
        std::os::unix::fs::symlink(outside.path(), root.join("a/c")).expect("link");
        set(&root.join("a/b"), 0o600);
        set(outside.path(), 0o600);
        set(root, 0o700);
        let group = Some(root.metadata().expect("create directory").gid());
        assert!(!belongs_to(root, group));
        apply(root, group, Access::ReadWrite).expect("apply ownership");
        assert!(belongs_to(root, group));
        assert_eq!([mode(&root.join("a/b")), mode(outside.path())], [0o660, 0o600]);
    }

    #[test]
    fn skips_a_file_that_cannot_be_changed() {
        // Not even root may change the mode of a process's own files.
        let path = Path::new("/proc/self/status");
        let file = std::fs::File::open(path).expect("open");
        let group = file.metadata().expect("stat").gid();
        assert_eq!(set_group(&file.into(), path, group, Access::ReadWrite).expect("skipped"), FileType::RegularFile);
        assert_eq!(path.metadata().expect("stat").mode() & 0o777, 0o444);
    }
}
