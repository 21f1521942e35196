//! Populates `/dev` of a container.

use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::Path;

use coracle_host::mount::{self, NewAttributes};
use coracle_host::{Context, Result, fs as host_fs, process, rootless};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::rootfs::{attach_below, labelled};
use crate::spec::{ContainerSpec, DeviceSpec};

/// Devices of every container. Source: OCI runtime specification, config-linux "Default Devices".
const NODES: [(&str, u32, u32); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];
const PROC_LINKS: [(&str, &str); 4] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
];

/// The `/dev` of a container, which stays open even if a volume covers it.
pub(super) struct Dev {
    dir: OwnedFd,
    /// The container's `/dev/null`.
    pub null: OwnedFd,
}

impl Dev {
    /// Creates the symlinks into `/proc`, unless a volume has taken the name.
    ///
    /// As in runc, they come after the volumes. So a file can be mounted on an image's symlink to `/dev/stdout`.
    pub fn link_into_proc(&self) -> Result<()> {
        let core = Some(("core", "/proc/kcore")).filter(|(_, target)| Path::new(target).exists());
        for (name, target) in PROC_LINKS.into_iter().chain(core) {
            match rustix::fs::symlinkat(target, &self.dir, name) {
                Err(Errno::EXIST) => {}
                other => other.context(|| format!("link /dev/{name}"))?,
            }
        }
        Ok(())
    }
}

/// Mounts and populates `/dev` below `root`. `shm` is mounted at `/dev/shm`.
pub(super) fn set_up(root: &OwnedFd, spec: &ContainerSpec, shm: Option<OwnedFd>) -> Result<Dev> {
    let nosuid = NewAttributes { nosuid: true, ..NewAttributes::default() };
    let noexec = NewAttributes { nosuid: true, noexec: true, ..NewAttributes::default() };
    let (uid, gid, tty) = match &spec.users {
        Some(map) => (map.uid(0), map.gid(0), map.gid(5)),
        None => (0, 0, 5),
    };
    let tty = if rootless::require_ids(&[], &[tty]).is_ok() { tty } else { gid };
    let uid = uid.to_string();
    let gid = gid.to_string();
    let tty = tty.to_string();
    let options = [("mode", "755"), ("size", "65536k"), ("uid", &uid), ("gid", &gid)];
    attach_below(root, "dev", &labelled(spec, "tmpfs", &options, nosuid)?)?;
    let options = [("newinstance", ""), ("ptmxmode", "0666"), ("mode", "0620"), ("gid", &tty)];
    attach_dir(root, "/dev/pts", &labelled(spec, "devpts", &options, noexec)?)?;
    let restricted = NewAttributes { nosuid: true, noexec: true, nodev: true, ..NewAttributes::default() };
    match shm {
        _ if spec.no_shm => {}
        Some(shm) => attach_dir(root, "/dev/shm", &shm)?,
        None => {
            let shm = labelled(spec, "tmpfs", &[("mode", "1777"), ("size", "65536k")], restricted)?;
            attach_dir(root, "/dev/shm", &shm)?;
        }
    }
    match super::rootfs::new_or_of_host("mqueue", "/dev/mqueue", restricted) {
        // The host has not mounted its own either.
        Err(error) if error.is_not_found() => {}
        tree => attach_queues(root, spec, &tree?)?,
    }
    let dev = host_fs::open_in_root(root, Path::new("/dev"), OFlags::PATH, 0)?;
    // The umask would clear mode bits of the nodes, and a later chmod could follow a symlink from the image.
    process::set_umask(0);
    for (name, major, minor) in NODES {
        if rootless::is_active() {
            bind_node(&dev, Path::new(name), &Path::new("/dev").join(name))?;
        } else {
            host_fs::mknod(&dev, Path::new(name), true, (major, minor), 0o666)?;
        }
    }
    rustix::fs::symlinkat("pts/ptmx", &dev, "ptmx").context(|| "link /dev/ptmx".to_owned())?;
    spec.devices.iter().try_for_each(|device| add(root, device))?;

    // It becomes the source of the masks, so any other file would be exposed in their place. Source: runc `verifyDevNull`.
    let null = host_fs::open_without_links(&dev, Path::new("null"))?;
    crate::null::verify(&null)?;
    Ok(Dev { dir: dev, null })
}

fn attach_dir(root: impl AsFd, path: &str, tree: &OwnedFd) -> Result<()> {
    let target = host_fs::mkdir_all_in_root(root, Path::new(path), 0o755)?;
    mount::attach(tree, target)
}

/// The file system belongs to the IPC namespace, so it takes no label as a mount option.
fn attach_queues(root: impl AsFd, spec: &ContainerSpec, tree: &OwnedFd) -> Result<()> {
    attach_dir(root, "/dev/mqueue", tree)?;
    let Some(label) = spec.mount_label.as_ref().filter(|_| !spec.has_host_ipc()) else { return Ok(()) };
    coracle_selinux::files::set_label(Path::new(&format!("/proc/self/fd/{}", tree.as_raw_fd())), label)
}

fn add(root: impl AsFd, device: &DeviceSpec) -> Result<()> {
    let (Some(parent), Some(name)) = (device.path.parent(), device.path.file_name()) else { return Ok(()) };
    let dir = host_fs::mkdir_all_in_root(root, parent, 0o755)?;
    let name = Path::new(name);
    if device.is_fifo {
        return add_fifo(&dir, name, device);
    }
    if rootless::is_active() {
        return bind_node(&dir, name, &device.host_path);
    }
    host_fs::mknod(&dir, name, device.character, (device.major, device.minor), device.mode)?;

    // Another file may have had the name, or have taken it since. That file keeps its owner.
    let operation = || format!("chown {}", device.path.display());
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let node = rustix::fs::openat(&dir, name, flags, Mode::empty()).context(operation)?;
    if rustix::fs::fstat(&node).context(operation)?.st_rdev != rustix::fs::makedev(device.major, device.minor) {
        return Ok(());
    }
    let uid = rustix::fs::Uid::from_raw(device.uid);
    let gid = rustix::fs::Gid::from_raw(device.gid);
    rustix::fs::chownat(&node, "", Some(uid), Some(gid), rustix::fs::AtFlags::EMPTY_PATH).context(operation)
}

fn add_fifo(dir: &OwnedFd, name: &Path, device: &DeviceSpec) -> Result<()> {
    let operation = || format!("create the FIFO {}", device.path.display());
    match rustix::fs::mkfifoat(dir, name, Mode::from_raw_mode(device.mode)) {
        Err(Errno::EXIST) => return Ok(()),
        other => other.context(operation)?,
    }
    let uid = rustix::fs::Uid::from_raw(device.uid);
    let gid = rustix::fs::Gid::from_raw(device.gid);
    rustix::fs::chownat(dir, name, Some(uid), Some(gid), rustix::fs::AtFlags::SYMLINK_NOFOLLOW).context(operation)
}

/// Mounts a node of the host, which keeps its owner and mode: a user namespace cannot create any. Succeeds if the name
/// exists.
fn bind_node(dir: &OwnedFd, name: &Path, host_path: &Path) -> Result<()> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    let target = match rustix::fs::openat(dir, name, flags, Mode::empty()) {
        Err(Errno::EXIST) => return Ok(()),
        other => other.context(|| format!("create the mount point of {}", host_path.display()))?,
    };
    mount::attach(mount::clone_tree(host_path, false)?, target)
}

/// Bind-mounts the terminal at `/dev/console`. A symlink there, which a volume at `/dev` can have, is an error.
pub(super) fn bind_console(terminal: &OwnedFd) -> Result<()> {
    let root = host_fs::open_dir(Path::new("/"))?;
    let dev = host_fs::open_without_links(&root, Path::new("/dev"))?;
    host_fs::create_mount_point(&dev, "console".as_ref()).context(|| "create /dev/console".to_owned())?;
    let target = host_fs::open_without_links(&root, Path::new("/dev/console"))?;
    mount::attach(mount::clone_tree_of(terminal, false)?, target)
}
