//! `subPath` mounts. The path must resolve inside its volume, and is pinned with a bind mount.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use coracle_host::fs::{mkdir_all_without_links, open_dir, open_without_links};

use crate::error::IoContext;
use crate::{Error, Result};

/// Bind-mounts `sub_path` of `volume` at `target`, creating it as a directory if it is missing. Returns `target`.
pub(crate) fn prepare(volume: &Path, sub_path: &str, target: &Path) -> Result<PathBuf> {
    let found = open(volume, sub_path)?;
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&found));
    let is_directory = std::fs::metadata(&path).context(|| format!("stat {sub_path}"))?.is_dir();
    coracle_host::mount::umount_tree(target)?;
    create_target(target, is_directory).context(|| format!("create {}", target.display()))?;
    // Not recursive, as upstream.
    let tree = coracle_host::mount::clone_tree_of(&found, false)?;
    coracle_host::mount::attach_at(&tree, target)?;
    Ok(target.to_owned())
}

/// Replaces the directory that is bound at `target` with a copy in memory. The copy can take mount points, and keeps
/// them and its files when the volume is updated.
pub(crate) fn detach(target: &Path) -> Result<()> {
    let source = open_dir(target)?;
    coracle_host::mount::umount_detach(target)?;
    super::empty_dir::mount_memory(target, 0, 0o755)?;
    Ok(coracle_host::fs::copy_tree(&source, target)?)
}

/// Creates the mount point. That of an earlier run is of the other kind if, for example, a missing key has been added.
fn create_target(target: &Path, is_directory: bool) -> std::io::Result<()> {
    match target.symlink_metadata() {
        Ok(found) if found.is_dir() == is_directory => return Ok(()),
        Ok(_) if is_directory => std::fs::remove_file(target)?,
        Ok(_) => std::fs::remove_dir(target)?,
        Err(_) => target.parent().map_or(Ok(()), std::fs::create_dir_all)?,
    }
    if is_directory { std::fs::create_dir(target) } else { std::fs::File::create_new(target).map(drop) }
}

/// Opens or creates the subPath, resolving symlinks on the host. If one leads outside the volume, this fails and
/// creates nothing. Source: `pkg/volume/util/subpath`.
fn open(volume: &Path, sub_path: &str) -> Result<OwnedFd> {
    let volume = volume.canonicalize().context(|| format!("resolve {}", volume.display()))?;
    let requested = volume.join(sub_path);
    let existing = requested.ancestors().find(|path| path.exists()).unwrap_or(&volume);
    let real = existing.canonicalize().context(|| format!("resolve {}", existing.display()))?;
    let Ok(inner) = real.strip_prefix(&volume) else {
        let path = real.display();
        let volume = volume.display();
        return Err(Error::message(format!("subpath \"{path}\" not within volume path \"{volume}\"")));
    };
    // The path has no symlinks left, so this fails if one is swapped in concurrently.
    let found = open_without_links(open_dir(&volume)?, inner)?;
    match requested.strip_prefix(existing) {
        Ok(missing) if missing != Path::new("") => Ok(mkdir_all_without_links(&found, missing, mode_of(&volume))?),
        _ => Ok(found),
    }
}

fn mode_of(path: &Path) -> u32 {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata(path).map_or(0o755, |metadata| metadata.mode() & 0o7777)
}

/// Rejects a subPath that is absolute or contains `..`.
pub(crate) fn check(sub_path: &str) -> Result<()> {
    if sub_path.starts_with('/') {
        return Err(Error::message(format!("error SubPath `{sub_path}` must not be an absolute path")));
    }
    if sub_path.split('/').any(|part| part == "..") {
        return Err(Error::message(format!("unable to provision SubPath `{sub_path}`: must not contain '..'")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mount_point_follows_the_kind_of_the_sub_path() {
        let dir = tempfile::tempdir().expect("create directory");
        let target = dir.path().join("volume/0");
        for is_directory in [true, true, false, false, true] {
            create_target(&target, is_directory).expect("create");
            assert_eq!([target.is_dir(), target.is_file()], [is_directory, !is_directory]);
        }
    }

    #[test]
    fn symlinks_cannot_escape_the_volume() {
        let dir = tempfile::tempdir().expect("create directory");
        let volume = dir.path().join("volume");
        let outside = dir.path().join("outside");
        std::fs::create_dir_all(volume.join("inner")).expect("volume");
        std::fs::create_dir(&outside).expect("outside");
        let link = |target: &Path, name: &str| std::os::unix::fs::symlink(target, volume.join(name)).expect("link");
        link(&outside, "out");
        link(Path::new("../outside"), "up");
        link(Path::new("missing"), "dangling");
        link(&volume.join("inner"), "absolute");
        link(Path::new("inner"), "relative");
        for sub_path in ["out", "up", "dangling", "out/new", "up/new", "dangling/new"] {
            assert!(open(&volume, sub_path).is_err(), "{sub_path}");
        }
        let count = |path: &Path| std::fs::read_dir(path).expect("list").count();
        assert_eq!([count(&outside), count(&volume)], [0, 6], "nothing may be created");
        for sub_path in ["inner", "absolute/a", "relative/b/c", "new/"] {
            open(&volume, sub_path).expect(sub_path);
        }
        assert!(["inner/a", "inner/b/c", "new"].iter().all(|path| volume.join(path).is_dir()));
    }
}
