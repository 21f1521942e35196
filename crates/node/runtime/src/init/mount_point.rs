//! Checks a mount point by what was opened, because symlinks in an image or a volume decide where a path leads.
//! Source: runc `createOpenMountpoint`.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use coracle_host::{Context as _, Error, Result, procfs};

/// Fails if a volume, the detached mount `tree`, may not cover `target`.
pub(super) fn check_volume(root: &OwnedFd, target: &OwnedFd, tree: &OwnedFd) -> Result<()> {
    let path = path_below(root, target)?;
    match crate::prepare::proc_refusal(&path, || procfs::contains(tree)) {
        Some(message) => Err(Error::new(message, libc::EPERM)),
        None => Ok(()),
    }
}

/// Returns the path of an open file in the container. Fails for the root itself, because a mount there would cover the
/// masks. It reads the host's `/proc`, so it works only before the pivot.
pub(super) fn path_below(root: &OwnedFd, file: &OwnedFd) -> Result<PathBuf> {
    match real_path(file)?.strip_prefix(real_path(root)?) {
        Ok(path) if path.as_os_str().is_empty() => Err(Error::new("mountpoint is on the top of rootfs", libc::EPERM)),
        Ok(path) => Ok(Path::new("/").join(path)),
        Err(_) => Err(Error::new("mountpoint is outside of rootfs", libc::EPERM)),
    }
}

fn real_path(file: &OwnedFd) -> Result<PathBuf> {
    std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).context(|| "resolve a mount point".to_owned())
}
