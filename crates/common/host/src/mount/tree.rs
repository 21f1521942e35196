//! Unmounts trees without unmounting the file systems that they mirror.
//!
//! A bind mount of a shared directory receives a copy of whatever the host mounts there later, and unmounting such a copy
//! unmounts the original too. Source: mount_namespaces(7), "Unmount semantics".

use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, unlinkat};
use rustix::thread::UnshareFlags;

use super::{MountInfo, Propagation, mounts, set_propagation, umount_detach};
use crate::netns::{in_thread, unshare};
use crate::{Context as _, Error, Result};

/// Lazily unmounts everything below `dir`, and returns the failures. `dir` may be reached through symlinks, and stays
/// mounted if it is a mount point itself. The caller must own the mount points in `dir`, which may be created anew.
pub fn umount_below(dir: &Path) -> Result<Vec<(PathBuf, Error)>> {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    umount_where(|target| target != dir && target.starts_with(&dir))
}

/// Like [`umount_below`], including the mounts at `target` itself. A symlink at `target` is not followed.
pub fn umount_tree(target: &Path) -> Result<()> {
    let Some(top) = target.canonicalize().ok().filter(|_| !target.is_symlink()) else { return umount_detach(target) };
    let failed = umount_where(|target| target.starts_with(&top))?;
    failed.into_iter().next().map_or(Ok(()), |(_, error)| Err(error))
}

/// Reverts the bind mount of [`super::make_shared`]. Any other file system at `path` stays mounted.
pub fn umount_self_bind(path: &Path) -> Result<()> {
    let Ok(path) = path.canonicalize() else { return Ok(()) };
    let table = mounts()?;
    let Some(top) = table.iter().rfind(|info| info.target == path) else { return Ok(()) };

    let shows_the_same = |parent: &MountInfo| {
        parent.device == top.device
            && path.strip_prefix(&parent.target).is_ok_and(|inside| parent.root.join(inside) == top.root)
    };
    if table.iter().any(|info| info.id == top.parent && shows_the_same(info)) { umount_detach(&path) } else { Ok(()) }
}

fn umount_where(is_selected: impl Fn(&Path) -> bool) -> Result<Vec<(PathBuf, Error)>> {
    let table = mounts()?;
    let selected: Vec<_> = table.iter().filter(|info| is_selected(&info.target)).collect();
    let tops = selected.iter().filter(|info| selected.iter().all(|other| other.id != info.parent));

    let mut failed = Vec::new();
    for top in tops.rev() {
        let has_submounts = selected.iter().any(|other| other.parent == top.id);
        let result = if has_submounts {
            replace_mount_point(&top.target, &table).or_else(|_| umount_privately(&top.target, &table))
        } else {
            umount_detach(&top.target)
        };
        failed.extend(result.err().map(|error| (top.target.clone(), error)));
    }
    Ok(failed)
}

/// Removes a mount point from a namespace in which nothing is mounted on it. The kernel then detaches its mounts in all
/// other namespaces, and propagates nothing. Unlike a change of propagation, this also reaches a mount that another covers.
fn replace_mount_point(target: &Path, table: &[MountInfo]) -> Result<()> {
    let operation = || format!("unmount {}", target.display());
    let (parent, name) =
        target.parent().zip(target.file_name()).ok_or_else(|| Error::new(operation(), libc::EINVAL))?;
    let parent = crate::fs::open_dir(parent)?;

    let was_dir = in_thread(|| {
        unshare(UnshareFlags::NEWNS).context(operation)?;
        set_propagation(Path::new("/"), Propagation::Private, true)?;

        // Bind mounts of its ancestors show the same mount point under other paths. If one stays, the removal fails.
        for info in table.iter().rev().filter(|info| info.target.file_name() == Some(name)) {
            umount_detach(&info.target).ok();
        }
        match unlinkat(&parent, name, AtFlags::REMOVEDIR) {
            Err(rustix::io::Errno::NOTDIR) => unlinkat(&parent, name, AtFlags::empty()).map(|()| false),
            removed => removed.map(|()| true),
        }
        .context(operation)
    })?;

    // On a full disk, the unmount has still succeeded.
    let _ = if was_dir { std::fs::create_dir(target) } else { std::fs::write(target, "") };
    Ok(())
}

/// For a mount point that cannot be removed, as when it has files of its own.
fn umount_privately(target: &Path, table: &[MountInfo]) -> Result<()> {
    for _ in table.iter().filter(|info| info.target == target) {
        match set_propagation(target, Propagation::Private, true) {
            Err(error) if [libc::EINVAL, libc::ENOENT].contains(&error.errno()) => break,
            result => result?,
        }
        umount_detach(target)?;
    }
    Ok(())
}
