//! Overlay mounts.
//!
//! Linux 6.8 and later take one layer per `fsconfig` call (`lowerdir+`). Older kernels need all layers in one option, and
//! `fsconfig` caps each string at 255 bytes. Older kernels and longer paths therefore use `mount(2)` and name each
//! directory as `/proc/self/fd/N`, which is short and needs no escaping.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsmount, fsopen,
};
use rustix::thread::UnshareFlags;

use super::{Attributes, Propagation, attach_at, clone_tree, mount, set_attributes, set_propagation};
use crate::fs::open_dir;
use crate::{Context, Error, Result, info, netns, rootless};

/// The first kernel with `lowerdir+`.
const LOWERDIR_APPEND_SINCE: (u32, u32) = (6, 8);
/// `mount(2)` silently truncates its data to one page, including the terminating NUL.
const MOUNT_DATA_BYTES_MAX: usize = 4095;

/// The writable layer of an overlay.
#[derive(Debug, Clone, Copy)]
pub struct OverlayUpper<'a> {
    /// The directory that receives all changes.
    pub upper: &'a Path,
    /// The overlay's scratch directory, on the same file system as `upper`.
    pub work: &'a Path,
    /// Further mount options, as `name` or `name=value`.
    pub options: &'a [String],
}

/// Removes repeated layers, which overlayfs rejects. `layers` are ordered from the lowest.
///
/// The highest occurrence stays: it restores what the layers in between changed, and hides all that a lower occurrence
/// would contribute.
#[must_use]
pub fn distinct_layers(layers: &[PathBuf]) -> Vec<PathBuf> {
    let mut seen = BTreeSet::new();
    let mut distinct: Vec<PathBuf> = layers.iter().rev().filter(|layer| seen.insert(*layer)).cloned().collect();
    distinct.reverse();
    distinct
}

/// Returns a detached overlay of `layers` (the lowest first), read-only without `upper`.
///
/// May start a thread; a process that must stay single-threaded uses [`overlay_at`].
pub fn overlay(layers: &[PathBuf], upper: Option<OverlayUpper<'_>>) -> Result<OwnedFd> {
    let layers = distinct_layers(layers);
    create_detached(&layers, upper)?.map_or_else(|| create_detached_legacy(&layers, upper), Ok)
}

/// Mounts an overlay of `layers` (the lowest first) at `target`, read-only without `upper`.
pub fn overlay_at(layers: &[PathBuf], upper: Option<OverlayUpper<'_>>, target: &Path) -> Result<()> {
    let layers = distinct_layers(layers);
    match create_detached(&layers, upper)? {
        Some(tree) => attach_at(tree, target),
        None => mount_legacy(&layers, upper, target),
    }
}

/// Returns `None` if this overlay needs `mount(2)`.
fn create_detached(layers: &[PathBuf], upper: Option<OverlayUpper<'_>>) -> Result<Option<OwnedFd>> {
    match (layers, upper) {
        ([], _) => Err(Error::new("overlay without layers", libc::EINVAL)),
        // A read-only overlay needs at least two layers.
        ([only], None) => {
            let tree = clone_tree(only, false)?;
            let propagation = Some(Propagation::Private);
            set_attributes(&tree, Attributes { readonly: true, propagation, recursive: false })?;
            Ok(Some(tree))
        }
        _ if info::kernel_version() < LOWERDIR_APPEND_SINCE => Ok(None),
        _ => match create_with_fsconfig(layers, upper) {
            Err(error) if error.errno() == libc::EINVAL => Ok(None),
            result => result.map(Some),
        },
    }
}

fn create_with_fsconfig(layers: &[PathBuf], upper: Option<OverlayUpper<'_>>) -> Result<OwnedFd> {
    let operation = || "mount overlay".to_owned();
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC).context(operation)?;
    fsconfig_set_string(&context, "source", "overlay").context(operation)?;
    for layer in layers.iter().rev() {
        fsconfig_set_string(&context, "lowerdir+", layer.as_path())
            .context(|| format!("add layer {} to an overlay", layer.display()))?;
    }
    if let Some(OverlayUpper { upper, work, .. }) = upper {
        fsconfig_set_string(&context, "upperdir", escaped(upper).as_str()).context(operation)?;
        fsconfig_set_string(&context, "workdir", escaped(work).as_str()).context(operation)?;
        fsconfig_set_string(&context, "index", "off").context(operation)?;
    }
    for option in options(upper, rootless::is_active()) {
        match option.split_once('=') {
            Some((name, value)) => fsconfig_set_string(&context, name, value).context(operation)?,
            None => fsconfig_set_flag(&context, option).context(operation)?,
        }
    }
    fsconfig_create(&context).context(operation)?;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty()).context(operation)
}

/// In a user namespace overlayfs keeps its markers in `user.overlay.*`. That turns `redirect_dir` and `metacopy` off, and
/// some kernels reject the former beside it even as `off`.
fn options(upper: Option<OverlayUpper<'_>>, is_rootless: bool) -> Vec<&str> {
    let requested = upper.into_iter().flat_map(|upper| upper.options).map(String::as_str);
    let is_implied = |option: &&str| is_rootless && matches!(*option, "redirect_dir=off" | "metacopy=off");
    requested.filter(|option| !is_implied(option)).chain(is_rootless.then_some("userxattr")).collect()
}

/// The kernel unescapes backslashes in these paths. Source: `ovl_unescape` of Linux' `fs/overlayfs/params.c`.
fn escaped(path: &Path) -> String {
    path.to_string_lossy().replace('\\', "\\\\")
}

/// [`overlay_at`] with `mount(2)`, as on kernels without `lowerdir+`.
pub fn mount_legacy(layers: &[PathBuf], upper: Option<OverlayUpper<'_>>, target: &Path) -> Result<()> {
    let mut descriptors = Vec::new();
    let mut short_name = |dir: &Path| -> Result<String> {
        let descriptor = open_dir(dir)?;
        let name = format!("/proc/self/fd/{}", descriptor.as_raw_fd());
        descriptors.push(descriptor);
        Ok(name)
    };
    let lowers = layers.iter().rev().map(|layer| short_name(layer)).collect::<Result<Vec<_>>>()?;
    let mut data = format!("lowerdir={}", lowers.join(":"));
    if let Some(OverlayUpper { upper, work, .. }) = upper {
        data += &format!(",upperdir={},workdir={},index=off", short_name(upper)?, short_name(work)?);
    }
    data.extend(options(upper, rootless::is_active()).iter().map(|option| format!(",{option}")));
    if data.len() > MOUNT_DATA_BYTES_MAX {
        return Err(Error::new(format!("mount an overlay of {} layers", layers.len()), libc::E2BIG));
    }
    mount("overlay", target, "overlay", MountFlags::empty(), &data)
}

/// `mount(2)` needs a mount point, so this mounts over the top layer in a temporary mount namespace and clones the result.
pub fn create_detached_legacy(layers: &[PathBuf], upper: Option<OverlayUpper<'_>>) -> Result<OwnedFd> {
    let target = layers.last().ok_or_else(|| Error::new("overlay without layers", libc::EINVAL))?;
    netns::in_thread(|| {
        netns::unshare(UnshareFlags::NEWNS).context(|| "create a mount namespace".to_owned())?;
        set_propagation(Path::new("/"), Propagation::Slave, true)?;
        mount_legacy(layers, upper, target)?;
        clone_tree(target, false)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overlays_without_root_use_user_attributes() {
        let requested = ["redirect_dir=off".to_owned(), "volatile".to_owned()];
        let upper = Some(OverlayUpper { upper: Path::new("u"), work: Path::new("w"), options: &requested });
        assert_eq!(options(upper, false), ["redirect_dir=off", "volatile"]);
        assert_eq!(options(upper, true), ["volatile", "userxattr"]);
        assert_eq!(options(None, true), ["userxattr"]);
    }
}
