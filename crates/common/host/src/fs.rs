//! File system helpers: path resolution confined to a root, atomic replacement, removal and disk usage.

mod copy;

use std::ffi::{CStr, OsStr, OsString};
use std::fs::File;

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use coracle_files::disk::Pool;
use coracle_files::{Durability, Replace};
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, ResolveFlags, fchmod, fstat, mkdirat, mknodat, openat, openat2, readlinkat,
    renameat, statat, unlinkat,
};
use rustix::io::Errno;

use crate::{Context, Error, Result};
pub use copy::copy_tree;
pub use rustix::fs::OFlags;

/// Maximum recursion depth of a removal. Containers can nest directories deeper than the stack or the limit of open
/// files allows, so deeper ones are moved to the top first.
const REMOVE_DEPTH_MAX: usize = 64;
/// Maximum number of symlinks followed while creating a path. Source: linux/namei.h `MAXSYMLINKS`.
const LINKS_MAX: usize = 40;
/// `openat2` fails with `EAGAIN` when any mount or rename on the host races with the resolution of a `..`.
const RESOLVE_ATTEMPTS_MAX: usize = 128;

/// Opens a directory with `O_PATH`, to resolve paths in.
pub fn open_dir(path: &Path) -> Result<OwnedFd> {
    openat(CWD, path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .context(|| format!("open {}", path.display()))
}

/// Opens `path` as if `root` were `/`, so that symlinks and `..` cannot escape it.
pub fn open_in_root(root: impl AsFd, path: &Path, flags: OFlags, mode: u32) -> Result<OwnedFd> {
    let mode = if flags.contains(OFlags::CREATE) { Mode::from_raw_mode(mode) } else { Mode::empty() };
    let open = || openat2(&root, relative(path), flags | OFlags::CLOEXEC, mode, ResolveFlags::IN_ROOT);
    let mut attempts = std::iter::repeat_with(open).take(RESOLVE_ATTEMPTS_MAX);
    let result = attempts.find(|result| !matches!(result, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN));
    result.context(|| format!("open {}", path.display()))
}

/// Creates the directory `path` and its parents inside `root`, and opens it. Symlinks, including dangling ones, are
/// followed inside the root.
pub fn mkdir_all_in_root(root: impl AsFd, path: &Path, mode: u32) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY;
    match open_in_root(&root, path, flags, 0) {
        Err(error) if error.is_not_found() => {}
        other => return other,
    }
    let mut current = open_in_root(&root, Path::new("/"), flags, 0)?;
    let mut resolved = PathBuf::from("/");
    let mut rest = names(path).rev().map(OsStr::to_owned).collect::<Vec<_>>();
    let mut links = 0;
    while let Some(name) = rest.pop() {
        if name == ".." {
            resolved.pop();
        } else if let Some(target) = link_target(&current, &name) {
            links += 1;
            if links > LINKS_MAX {
                return Err(Error::new(format!("mkdir {}", path.display()), libc::ELOOP));
            }
            if target.is_absolute() {
                resolved = PathBuf::from("/");
            }
            rest.extend(names(&target).rev().map(OsStr::to_owned));
        } else {
            resolved.push(&name);
            match mkdir_with_mode(&current, &name, Mode::from_raw_mode(mode)) {
                Ok(()) | Err(Errno::EXIST) => {}
                other => other.context(|| format!("mkdir {}", resolved.display()))?,
            }
        }
        // Resolve each step from the root again, so that concurrent changes cannot lead outside it.
        current = open_in_root(&root, &resolved, flags, 0)?;
    }
    Ok(current)
}

/// Opens `path` below `root`. Fails on any symlink, even one that is created concurrently.
pub fn open_without_links(root: impl AsFd, path: &Path) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    openat2(root, relative(path), flags, Mode::empty(), resolve).context(|| format!("open {}", path.display()))
}

/// Creates the directory `path` and its parents below `root`, and opens it. Fails on symlinks like
/// [`open_without_links`].
pub fn mkdir_all_without_links(root: impl AsFd, path: &Path, mode: u32) -> Result<OwnedFd> {
    let mut current = open_without_links(root, Path::new("."))?;
    for name in names(path) {
        match mkdir_with_mode(&current, name, Mode::from_raw_mode(mode)) {
            Ok(()) | Err(Errno::EXIST) => {}
            other => other.context(|| format!("mkdir {}", path.display()))?,
        }
        current = open_without_links(&current, Path::new(name))?;
    }
    Ok(current)
}

/// Creates a directory with all bits of `mode`, regardless of the umask.
fn mkdir_with_mode(parent: &OwnedFd, name: &OsStr, mode: Mode) -> rustix::io::Result<()> {
    mkdirat(parent, name, mode)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let created = openat(parent, name, flags, Mode::empty())?;
    fchmod(&created, Mode::from_raw_mode(fstat(&created)?.st_mode) | mode)
}

/// Returns the target of a symlink, or `None` if `name` is not one.
fn link_target(dir: &OwnedFd, name: &OsStr) -> Option<PathBuf> {
    let target = readlinkat(dir, name, Vec::new()).ok()?;
    Some(OsString::from_vec(target.into_bytes()).into())
}

/// Opens `path` inside `root` as a mount point, creating an empty file if it is missing.
pub fn touch_in_root(root: impl AsFd, path: &Path) -> Result<OwnedFd> {
    match open_in_root(&root, path, OFlags::PATH, 0) {
        Err(error) if error.is_not_found() => {}
        other => return other,
    }
    let mut current = path.to_owned();
    for _ in 0..LINKS_MAX {
        let name = current.file_name().ok_or_else(|| Error::new("file without a name", libc::EINVAL))?;
        let parent = current.parent().unwrap_or(Path::new("/"));
        let dir = mkdir_all_in_root(&root, parent, 0o755)?;
        if let Some(target) = link_target(&dir, name) {
            current = parent.join(target);
            continue;
        }
        create_mount_point(&dir, name).context(|| format!("create {}", path.display()))?;
        return open_in_root(&root, path, OFlags::PATH, 0);
    }
    Err(Error::new(format!("create {}", path.display()), libc::ELOOP))
}

/// Creates an empty file in `dir` unless the name exists. What exists is not opened, because it may be a FIFO or a device.
pub fn create_mount_point(dir: impl AsFd, name: &OsStr) -> rustix::io::Result<()> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    match openat(dir, name, flags, Mode::from_raw_mode(0o644)) {
        Ok(_) | Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Reads up to `bytes_max` bytes of a file inside `root`. Returns `None` if it is missing or not a regular file.
pub fn read_in_root(root: impl AsFd, path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>> {
    use std::io::Read;
    let file = match open_in_root(root, path, OFlags::RDONLY | OFlags::NONBLOCK, 0) {
        Ok(file) => File::from(file),
        Err(error) if [libc::ENOENT, libc::ENOTDIR, libc::ENXIO, libc::ELOOP].contains(&error.errno()) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    if !file.metadata().is_ok_and(|metadata| metadata.is_file()) {
        return Ok(None);
    }
    let mut content = Vec::new();
    file.take(bytes_max).read_to_end(&mut content).context(|| format!("read {}", path.display()))?;
    Ok(Some(content))
}

/// Creates a device node in `dir`. Succeeds if the name exists.
pub fn mknod(dir: impl AsFd, name: &Path, character: bool, device: (u32, u32), mode: u32) -> Result<()> {
    let kind = if character { FileType::CharacterDevice } else { FileType::BlockDevice };
    let number = rustix::fs::makedev(device.0, device.1);
    match mknodat(dir, name, kind, Mode::from_raw_mode(mode), number) {
        Err(Errno::EXIST) => Ok(()),
        other => other.context(|| format!("mknod {}", name.display())),
    }
}

/// Type, numbers, mode and owner of a device node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceNode {
    /// A character device; otherwise a block device.
    pub character: bool,
    /// The driver's number.
    pub major: u32,
    /// The device's number within its driver.
    pub minor: u32,
    /// The permission bits, such as `0o644`.
    pub mode: u32,
    /// The owning user.
    pub uid: u32,
    /// The owning group.
    pub gid: u32,
}

/// Returns `None` if `path` is missing or not a device node.
pub fn device_node(path: &Path) -> Option<DeviceNode> {
    let stat = statat(CWD, path, AtFlags::empty()).ok()?;
    let character = match FileType::from_raw_mode(stat.st_mode) {
        FileType::CharacterDevice => true,
        FileType::BlockDevice => false,
        _ => return None,
    };
    Some(DeviceNode {
        character,
        major: rustix::fs::major(stat.st_rdev),
        minor: rustix::fs::minor(stat.st_rdev),
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
    })
}

/// Atomically replaces the content of a file. With `durable`, the change also survives a power failure.
pub fn replace(path: &Path, content: &[u8], durable: bool) -> Result<()> {
    let durability = if durable { Durability::Synced } else { Durability::Cached };
    Replace::new(path, durability).write(content).context(|| format!("write {}", path.display()))
}

/// Flushes the whole file system that holds `path` to disk.
pub fn sync_file_system(path: &Path) -> Result<()> {
    let file = File::open(path).context(|| format!("open {}", path.display()))?;
    rustix::fs::syncfs(&file).context(|| format!("sync {}", path.display()))
}

/// Flushes the entries of a directory to disk.
pub fn sync_dir(path: &Path) -> Result<()> {
    let operation = || format!("sync {}", path.display());
    File::open(path).context(operation)?.sync_all().context(operation)
}

/// Removes a file or a directory tree. Succeeds if `path` does not exist. Fails with `EBUSY` at a mount point, and removes
/// nothing of what is mounted there.
pub fn remove_all(path: &Path) -> Result<()> {
    let result = match std::fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => remove_dir_tree(path).map_err(std::io::Error::from),
        Ok(_) => std::fs::remove_file(path),
        Err(error) => Err(error),
    };
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other.context(|| format!("remove {}", path.display())),
    }
}

fn remove_dir_tree(path: &Path) -> rustix::io::Result<()> {
    // The kernel reports a mount point before it reports that a directory has entries.
    if let result @ (Ok(()) | Err(Errno::BUSY)) = unlinkat(CWD, path, AtFlags::REMOVEDIR) {
        return result;
    }

    let top = openat(CWD, path, subdir_flags(), Mode::empty())?;
    let mut moved = 0;
    loop {
        let before = moved;
        clear(&top, &top, REMOVE_DEPTH_MAX, &mut moved)?;
        if moved == before {
            return unlinkat(CWD, path, AtFlags::REMOVEDIR);
        }
    }
}

/// Empties `dir`, moving directories more than `levels` deep to `top`. `moved` counts the names used there.
fn clear(dir: &OwnedFd, top: &OwnedFd, levels: usize, moved: &mut u64) -> rustix::io::Result<()> {
    let entries = match Dir::read_from(dir) {
        // It was removed concurrently.
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let is_dir = entry.file_type() == FileType::Directory;
        if (!is_dir && unlink(dir, name, AtFlags::empty())?) || unlink(dir, name, AtFlags::REMOVEDIR)? {
            continue;
        }
        if levels == 0 {
            move_up(dir, name, top, moved)?;
            continue;
        }
        let inner = match openat(dir, name, subdir_flags(), Mode::empty()) {
            Err(Errno::NOENT) => continue,
            other => other?,
        };
        clear(&inner, top, levels - 1, moved)?;
        if !unlink(dir, name, AtFlags::REMOVEDIR)? {
            return Err(Errno::NOTEMPTY);
        }
    }
    Ok(())
}

/// Returns `false` if the entry remains because it is a directory, or with `REMOVEDIR` a non-empty one.
fn unlink(dir: &OwnedFd, name: &CStr, flags: AtFlags) -> rustix::io::Result<bool> {
    match unlinkat(dir, name, flags) {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::ISDIR | Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(error),
    }
}

fn move_up(dir: &OwnedFd, name: &CStr, top: &OwnedFd, moved: &mut u64) -> rustix::io::Result<()> {
    loop {
        *moved += 1;
        match renameat(dir, name, top, format!(".{moved}")) {
            // The name is taken.
            Err(Errno::NOTEMPTY | Errno::EXIST | Errno::NOTDIR) => {}
            Err(Errno::NOENT) => return Ok(()),
            other => return other,
        }
    }
}

/// Flags that open a directory without following a symlink.
fn subdir_flags() -> OFlags {
    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC
}

/// Returns the bytes and inodes used below `path`. Hard links count once; entries that vanish during the walk are
/// skipped.
#[must_use]
pub fn disk_usage(path: &Path) -> (u64, u64) {
    let mut bytes = 0;
    let mut inodes = 0;
    let mut linked = std::collections::BTreeSet::new();
    // One iterator per level, because a queue of pending names could be made arbitrarily large by a container.
    let mut open = std::fs::read_dir(path).into_iter().collect::<Vec<_>>();
    while let Some(dir) = open.last_mut() {
        let Some(entry) = dir.next() else {
            open.pop();
            continue;
        };
        let Ok(entry) = entry else { continue };
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.nlink() > 1 && !metadata.is_dir() && !linked.insert((metadata.dev(), metadata.ino())) {
            continue;
        }
        bytes += metadata.blocks() * 512;
        inodes += 1;
        if metadata.is_dir() {
            open.extend(std::fs::read_dir(entry.path()));
        }
    }
    (bytes, inodes)
}

/// Returns whether `path` is on a procfs.
#[must_use]
pub fn is_proc(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stat| stat.f_type == rustix::fs::PROC_SUPER_MAGIC)
}

/// Returns whether both paths exist and share their free space.
#[must_use]
pub fn same_file_system(a: &Path, b: &Path) -> bool {
    matches!((Pool::of(a), Pool::of(b)), (Ok(a), Ok(b)) if a == b)
}

/// Changes the owner of an open file.
pub fn chown(file: impl AsFd, uid: u32, gid: u32) -> Result<()> {
    rustix::fs::fchown(file, Some(rustix::fs::Uid::from_raw(uid)), Some(rustix::fs::Gid::from_raw(gid)))
        .context(|| "change the owner of a file".to_owned())
}

fn relative(path: &Path) -> &Path {
    let path = path.strip_prefix("/").unwrap_or(path);
    if path.as_os_str().is_empty() { Path::new(".") } else { path }
}

fn names(path: &Path) -> impl DoubleEndedIterator<Item = &OsStr> {
    path.components().filter_map(|component| match component {
        Component::Normal(name) => Some(name),
        Component::ParentDir => Some(OsStr::new("..")),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_cannot_leave_the_root() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", dir.path().join("etc")).unwrap();
        std::os::unix::fs::symlink("../../../..", dir.path().join("up")).unwrap();
        let root = open_dir(dir.path()).unwrap();
        assert_eq!(read_in_root(&root, Path::new("/etc/passwd"), 1000).unwrap(), None);
        assert_eq!(read_in_root(&root, Path::new("/up/etc/passwd"), 1000).unwrap(), None);
        mkdir_all_in_root(&root, Path::new("/up/a/b"), 0o755).unwrap();
        touch_in_root(&root, Path::new("/a/b/c/file")).unwrap();
        assert!(dir.path().join("a/b/c/file").is_file());
        mkdir_all_in_root(&root, Path::new("/open/to/all"), 0o777).unwrap();
        let modes = ["open", "open/to/all"].map(|path| dir.path().join(path).metadata().unwrap().mode() & 0o7777);
        assert_eq!(modes, [0o777, 0o777]);
    }

    #[test]
    fn without_links_rejects_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("inner");
        let outer = dir.path().join("outer");
        std::fs::create_dir_all(inner.join("a")).unwrap();
        std::fs::create_dir(&outer).unwrap();
        std::os::unix::fs::symlink("a", inner.join("near")).unwrap();
        std::os::unix::fs::symlink("../outer", inner.join("far")).unwrap();
        let root = open_dir(&inner).unwrap();
        for path in ["near", "far", "../outer"].map(Path::new) {
            assert!(open_without_links(&root, path).is_err(), "{}", path.display());
            assert!(mkdir_all_without_links(&root, &path.join("x"), 0o755).is_err(), "{}", path.display());
        }
        mkdir_all_without_links(&root, Path::new("a/b/c"), 0o777).unwrap();
        open_without_links(&root, Path::new("a/b/c")).unwrap();
        assert_eq!(inner.join("a/b/c").metadata().unwrap().mode() & 0o7777, 0o777);
        assert!(!outer.join("x").exists() && !inner.join("a/x").exists());
    }

    /// Common in images: systemd's `/etc/resolv.conf` and `/var/run`.
    #[test]
    fn follows_dangling_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let link = |target: &str, name: &str| std::os::unix::fs::symlink(target, dir.path().join(name)).unwrap();
        std::fs::create_dir(dir.path().join("etc")).unwrap();
        std::fs::create_dir(dir.path().join("var")).unwrap();
        link("../run/systemd/stub.conf", "etc/resolv.conf");
        link("/run", "var/run");
        link("again", "again");
        let root = open_dir(dir.path()).unwrap();
        mkdir_all_in_root(&root, Path::new("/var/run/secrets"), 0o755).unwrap();
        touch_in_root(&root, Path::new("/etc/resolv.conf")).unwrap();
        assert!(dir.path().join("run/secrets").is_dir() && dir.path().join("run/systemd/stub.conf").is_file());
        assert_eq!(touch_in_root(&root, Path::new("/again")).unwrap_err().errno(), libc::ELOOP);
        assert_eq!(mkdir_all_in_root(&root, Path::new("/again/x"), 0o755).unwrap_err().errno(), libc::ELOOP);
    }

    #[test]
    fn removes_directories_of_any_depth() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("top");
        std::fs::create_dir_all(path.join(".1/taken")).unwrap();
        std::fs::write(path.join(".2"), "taken").unwrap();
        std::fs::write(dir.path().join("kept"), "").unwrap();
        std::os::unix::fs::symlink(dir.path(), path.join("link")).unwrap();
        let mut current = open_dir(&path).unwrap();
        for _ in 0..20_000 {
            mkdirat(&current, "a", Mode::from_raw_mode(0o755)).unwrap();
            current = openat(&current, "a", subdir_flags(), Mode::empty()).unwrap();
        }
        drop(current);
        remove_all(&path).unwrap();
        assert!(!path.exists() && dir.path().join("kept").exists());
    }

    #[test]
    fn trees_are_copied_and_measured_whole() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        for name in ["a/b/c", "a/d", "e"] {
            std::fs::create_dir_all(from.join(name)).unwrap();
            std::fs::write(from.join(name).join("file"), [7; 4096]).unwrap();
        }
        std::os::unix::fs::symlink("a/d", from.join("link")).unwrap();
        std::fs::create_dir(&to).unwrap();
        copy_tree(open_dir(&from).unwrap(), &to).unwrap();
        for name in ["a/b/c/file", "a/d/file", "e/file", "link/file"] {
            assert_eq!(std::fs::read(to.join(name)).unwrap(), [7; 4096], "{name}");
        }
        assert_eq!((disk_usage(&from).1, disk_usage(&to).1), (9, 9));
        assert_eq!(disk_usage(&dir.path().join("none")), (0, 0));
    }

    #[test]
    fn files_are_replaced_and_measured() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(&path, b"one", true).unwrap();
        replace(&path, &[7; 8192], false).unwrap();
        std::fs::hard_link(&path, dir.path().join("again")).unwrap();
        assert_eq!(disk_usage(dir.path()), (8192, 1));
        remove_all(&path).unwrap();
        remove_all(&path).unwrap();
    }
}
