//! Mounts by path and by descriptor, overlays, propagation, and the mount table.

mod overlay;
mod tree;

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags,
    UnmountFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen, mount_change, move_mount, open_tree, unmount,
};

use crate::{Context, Error, Result};

pub use coracle_files::proc::MountInfo;
pub use overlay::{OverlayUpper, create_detached_legacy, distinct_layers, mount_legacy, overlay, overlay_at};
/// Flags of `mount(2)`.
pub use rustix::mount::MountFlags as Flags;
pub use tree::{umount_below, umount_self_bind, umount_tree};

/// The propagation type of a mount. See mount_namespaces(7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Propagation {
    /// Neither receives nor sends mount events.
    Private,
    /// Receives mount events but does not send them.
    Slave,
    /// Receives and sends mount events.
    Shared,
}

/// Options of a bind mount.
#[derive(Debug, Clone, Copy, Default)]
pub struct BindOptions {
    /// Forbids writes through the mount.
    pub readonly: bool,
    /// Also makes submounts read-only.
    pub recursive_readonly: bool,
    /// Includes submounts.
    pub recursive: bool,
}

/// Attributes that [`set_attributes`] adds to a mount.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attributes {
    /// Forbids writes through the mount.
    pub readonly: bool,
    /// Also changes the submounts.
    pub recursive: bool,
    /// `None` leaves the propagation unchanged.
    pub propagation: Option<Propagation>,
}

/// Mounts a file system of type `fs_type`.
pub fn mount(source: &str, target: &Path, fs_type: &str, flags: MountFlags, data: &str) -> Result<()> {
    let data_c = CString::new(data).map_err(|_| Error::new("mount data with a NUL byte", libc::EINVAL))?;
    rustix::mount::mount(source, target, fs_type, flags, Some(data_c.as_c_str()))
        .context(|| format!("mount {fs_type} at {}", target.display()))
}

/// Mounts a tmpfs. `size` is in bytes, 0 for the kernel's default (half of memory).
pub fn tmpfs(target: &Path, size: u64, mode: u32) -> Result<()> {
    let size = if size == 0 { String::new() } else { format!("size={size},") };
    mount("tmpfs", target, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, &format!("{size}mode={mode:o}"))
}

/// Bind-mounts `source` at `target`, which must exist.
pub fn bind(source: &Path, target: &Path, options: BindOptions) -> Result<()> {
    let tree = clone_tree(source, options.recursive)?;
    if options.readonly || options.recursive_readonly {
        let attributes = Attributes { readonly: true, recursive: options.recursive_readonly, ..Attributes::default() };
        set_attributes(&tree, attributes)?;
    }
    attach_at(&tree, target)
}

/// Unmounts `target`. Succeeds if nothing is mounted there.
pub fn umount(target: &Path) -> Result<()> {
    ignore_not_mounted(unmount(target, UnmountFlags::NOFOLLOW), target)
}

/// Lazily unmounts `target`, even if it is busy. Succeeds if nothing is mounted there.
pub fn umount_detach(target: &Path) -> Result<()> {
    ignore_not_mounted(unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW), target)
}

fn ignore_not_mounted(result: rustix::io::Result<()>, target: &Path) -> Result<()> {
    match result {
        Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        other => other.context(|| format!("unmount {}", target.display())),
    }
}

/// Changes the propagation type of the mount at `target`.
pub fn set_propagation(target: &Path, propagation: Propagation, recursive: bool) -> Result<()> {
    let mut flags = match propagation {
        Propagation::Private => MountPropagationFlags::PRIVATE,
        Propagation::Slave => MountPropagationFlags::DOWNSTREAM,
        Propagation::Shared => MountPropagationFlags::SHARED,
    };
    if recursive {
        flags |= MountPropagationFlags::REC;
    }
    mount_change(target, flags).context(|| format!("change the propagation of {}", target.display()))
}

/// Makes `path` a shared mount, bind-mounting it onto itself if necessary.
pub fn make_shared(path: &Path) -> Result<()> {
    if !is_mountpoint(path)? {
        bind(path, path, BindOptions { recursive: true, ..BindOptions::default() })?;
    }
    set_propagation(path, Propagation::Shared, false)
}

/// Returns a detached clone of the mount at `path`, which can be changed before it is attached.
pub fn clone_tree(path: &Path, recursive: bool) -> Result<OwnedFd> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    if recursive {
        flags |= OpenTreeFlags::AT_RECURSIVE;
    }
    open_tree(CWD, path, flags).context(|| format!("clone the mount of {}", path.display()))
}

/// Returns a detached bind mount of `file`.
pub fn clone_tree_of(file: impl AsFd, recursive: bool) -> Result<OwnedFd> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    if recursive {
        flags |= OpenTreeFlags::AT_RECURSIVE;
    }
    open_tree(file, "", flags).context(|| "clone a mount".to_owned())
}

/// Attaches a detached mount at the file or directory `target`.
pub fn attach(tree: impl AsFd, target: impl AsFd) -> Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    move_mount(tree, "", target, "", flags).context(|| "attach a mount".to_owned())
}

/// Attaches a detached mount at a path.
pub fn attach_at(tree: impl AsFd, target: &Path) -> Result<()> {
    move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .context(|| format!("attach a mount at {}", target.display()))
}

/// Changes the attributes of the mount that `tree` refers to.
pub fn set_attributes(tree: impl AsFd, attributes: Attributes) -> Result<()> {
    let mut attr = libc::mount_attr { attr_set: 0, attr_clr: 0, propagation: 0, userns_fd: 0 };
    if attributes.readonly {
        attr.attr_set |= libc::MOUNT_ATTR_RDONLY;
    }
    attr.propagation = match attributes.propagation {
        None => 0,
        Some(Propagation::Private) => libc::MS_PRIVATE,
        Some(Propagation::Slave) => libc::MS_SLAVE,
        Some(Propagation::Shared) => libc::MS_SHARED,
    };
    mount_setattr(tree, &attr, attributes.recursive).context(|| "change the attributes of a mount".to_owned())
}

/// A limit on what the files of a mount can be used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Restriction {
    /// Setuid and setgid bits are ignored.
    NoSuid,
    /// Device files cannot be opened.
    NoDev,
    /// Files cannot be executed.
    NoExec,
    /// Symlinks are not followed.
    NoSymfollow,
}

impl Restriction {
    /// Every restriction.
    pub const ALL: [Self; 4] = [Self::NoSuid, Self::NoDev, Self::NoExec, Self::NoSymfollow];

    /// Returns the option of mount(8).
    #[must_use]
    pub fn option(self) -> &'static str {
        match self {
            Self::NoSuid => "nosuid",
            Self::NoDev => "nodev",
            Self::NoExec => "noexec",
            Self::NoSymfollow => "nosymfollow",
        }
    }
}

/// Adds a restriction to a mount and its submounts.
pub fn restrict(tree: impl AsFd, restriction: Restriction) -> Result<()> {
    let attr_set = match restriction {
        Restriction::NoSuid => libc::MOUNT_ATTR_NOSUID,
        Restriction::NoDev => libc::MOUNT_ATTR_NODEV,
        Restriction::NoExec => libc::MOUNT_ATTR_NOEXEC,
        Restriction::NoSymfollow => libc::MOUNT_ATTR_NOSYMFOLLOW,
    };
    let attr = libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd: 0 };
    mount_setattr(tree, &attr, true).context(|| format!("set {} on a mount", restriction.option()))
}

/// Idmaps a detached mount with the mappings of the user namespace `userns`.
pub fn set_id_map(tree: impl AsFd, userns: impl AsFd) -> Result<()> {
    let userns_fd = u64::try_from(userns.as_fd().as_raw_fd()).unwrap_or(0);
    let attr = libc::mount_attr { attr_set: libc::MOUNT_ATTR_IDMAP, attr_clr: 0, propagation: 0, userns_fd };
    mount_setattr(tree, &attr, false).context(|| "idmap a mount".to_owned())
}

fn mount_setattr(tree: impl AsFd, attr: &libc::mount_attr, recursive: bool) -> std::io::Result<()> {
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the path is a NUL-terminated empty string, `attr` is a live struct of the size given, and the descriptor
    // is open for the call; the kernel reads them and keeps nothing.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_fd().as_raw_fd(),
            c"".as_ptr(),
            flags,
            std::ptr::from_ref(attr),
            size_of::<libc::mount_attr>(),
        )
    };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

/// Returns a detached mount of a new file system of type `fs_type`. An option with an empty value is a flag.
pub fn filesystem(fs_type: &str, options: &[(&str, &str)], attributes: NewAttributes) -> Result<OwnedFd> {
    let operation = || format!("mount {fs_type}");
    let context = fsopen(fs_type, FsOpenFlags::FSOPEN_CLOEXEC).context(operation)?;
    if !options.iter().any(|(name, _)| *name == "source") {
        fsconfig_set_string(&context, "source", fs_type).context(operation)?;
    }
    for (name, value) in options {
        let result = match *value {
            "" => rustix::mount::fsconfig_set_flag(&context, *name),
            value => fsconfig_set_string(&context, *name, value),
        };
        result.context(|| format!("mount {fs_type} with {name}={value}"))?;
    }
    fsconfig_create(&context).context(operation)?;
    let mut flags = MountAttrFlags::empty();
    flags.set(MountAttrFlags::MOUNT_ATTR_RDONLY, attributes.readonly);
    flags.set(MountAttrFlags::MOUNT_ATTR_NOSUID, attributes.nosuid);
    flags.set(MountAttrFlags::MOUNT_ATTR_NODEV, attributes.nodev);
    flags.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, attributes.noexec);
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, flags).context(operation)
}

/// Attributes of a new mount.
#[derive(Debug, Clone, Copy, Default)]
pub struct NewAttributes {
    /// Forbids writes through the mount.
    pub readonly: bool,
    /// Ignores setuid and setgid bits.
    pub nosuid: bool,
    /// Forbids opening device files.
    pub nodev: bool,
    /// Forbids executing files.
    pub noexec: bool,
}

/// Returns a detached bind mount of `path`, idmapped with the mappings of `userns`.
pub fn clone_mapped(path: &Path, userns: impl AsFd) -> Result<OwnedFd> {
    let tree = clone_tree(path, false)?;
    set_id_map(&tree, userns)?;
    Ok(tree)
}

/// Reads the mount table of this process, oldest mount first.
pub fn mounts() -> Result<Vec<MountInfo>> {
    let table = std::fs::read("/proc/self/mountinfo").context(|| "read /proc/self/mountinfo".to_owned())?;
    Ok(String::from_utf8_lossy(&table).lines().filter_map(MountInfo::parse).collect())
}

/// Returns whether `path` exists and is a mount point.
pub fn is_mountpoint(path: &Path) -> Result<bool> {
    let path = match path.canonicalize() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        other => other.context(|| format!("resolve {}", path.display()))?,
    };
    Ok(mounts()?.iter().any(|info| info.target == path))
}

/// Returns whether any of these processes has `dir`, or something below it, mounted at any path in a container.
pub fn is_in_containers(dir: &Path, pids: &[i32]) -> Result<bool> {
    let Ok(dir) = dir.canonicalize() else { return Ok(false) };
    let own = mounts()?;
    Ok(pids.iter().any(|pid| {
        // A process that has exited has no mounts.
        let table = std::fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
        has_foreign_mount(&String::from_utf8_lossy(&table), &own, &dir)
    }))
}

/// Returns whether `table` mounts anything from `dir` that the host's table `own` does not.
fn has_foreign_mount(table: &str, own: &[MountInfo], dir: &Path) -> bool {
    let ancestors = own.iter().filter(|info| dir.starts_with(&info.target));
    let Some(disk) = ancestors.max_by_key(|info| info.target.components().count()) else { return false };
    let inside = disk.root.join(dir.strip_prefix(&disk.target).unwrap_or(dir));
    let conflicts_with_host =
        |info: &MountInfo| own.iter().any(|own| own.target == info.target && own.root == info.root);
    let mut mounts = table.lines().filter_map(MountInfo::parse);
    mounts.any(|info| info.device == disk.device && info.root.starts_with(&inside) && !conflicts_with_host(&info))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_host_directories_mounted_in_containers() {
        let host = "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 8:2 /sub /data rw - ext4 /dev/b rw";
        let own: Vec<_> = host.lines().filter_map(MountInfo::parse).collect();
        let is_mounted = |line: &str, dir: &str| has_foreign_mount(line, &own, Path::new(dir));
        let volume = "9 8 8:2 /sub/volumes/x /mnt rw - ext4 /dev/b rw";
        assert!(is_mounted(volume, "/data/volumes"));
        assert!(!is_mounted(volume, "/data/volumes2") && !is_mounted(volume, "/sub/volumes"));
        // A process outside any container has only the host's mounts.
        assert!(!is_mounted(host, "/data"));
    }
}
