//! Reads and changes the labels of files.

use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use coracle_host::Context as _;
use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags, XattrFlags};
use rustix::io::Errno;

use crate::{Error, Result};

const ATTRIBUTE: &str = "security.selinux";
/// Longer labels count as unknown.
const LABEL_BYTES_MAX: usize = 4096;
/// Each level of a walk holds a descriptor. No path that the kernel resolves has more levels.
const DEPTH_MAX: usize = 2048;
/// Source: `github.com/opencontainers/selinux` `chcon`.
const SYSTEM_PATHS: &str = "/ /bin /boot /dev /etc /etc/passwd /etc/pki /etc/shadow /home /lib /lib64 /media /opt /proc \
    /root /run /sbin /srv /sys /tmp /usr /var /var/lib /var/log";
/// The first ID of the users who log in, whose home directories are refused too.
const FIRST_LOGIN_UID: u32 = 1000;

/// Returns the label of a file, if it has one.
#[must_use]
pub fn label_of(path: &Path) -> Option<String> {
    let mut value = [0; LABEL_BYTES_MAX];
    let length = rustix::fs::getxattr(path, ATTRIBUTE, &mut value[..]).ok()?;
    Some(String::from_utf8_lossy(value.get(..length)?).trim_end_matches('\0').to_owned())
}

/// Sets the label of one file or directory, unless its file system has none.
pub fn set_label(path: &Path, label: &str) -> coracle_host::Result<()> {
    match rustix::fs::setxattr(path, ATTRIBUTE, label.as_bytes(), XattrFlags::empty()) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        result => result.context(|| format!("set the SELinux label {label:?} on {}", path.display())),
    }
}

/// Gives `path` and all below it the label. It follows no symlink below `path`, and enters no other mount.
///
/// A file system that is read-only or has no labels for single files, such as NFS, is left alone. Fails for a system directory.
pub fn relabel(path: &Path, label: &str) -> Result<()> {
    check_relabel(path)?;
    let operation = || format!("set the SELinux label {label:?} on {}", path.display());
    let root = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).context(operation)?;
    if !takes_labels(&path_of(&root)) {
        return Ok(());
    }

    let set = |path: &Path| match label_of(path) {
        Some(current) if current == label => Ok(()),
        _ => rustix::fs::setxattr(path, ATTRIBUTE, label.as_bytes(), XattrFlags::empty()),
    };
    Ok(walk(&root, set).context(operation)?)
}

/// Like [`relabel`], unless `path` itself has the label. That gets it last, so an interrupted run is repeated.
pub fn relabel_once(path: &Path, label: &str) -> Result<()> {
    if label_of(path).as_deref() == Some(label) { Ok(()) } else { relabel(path, label) }
}

/// Gives new files in a volume the volume's level. Some policies give them their creator's, which every container may read.
pub fn inherit(volume: &Path) -> Result<()> {
    match crate::is_enabled().then(|| label_of(volume)).flatten() {
        Some(label) if label.contains(":s0:c") => relabel(volume, &label),
        _ => Ok(()),
    }
}

/// Fails if `path` is a system or home directory, under whatever name.
pub fn check_relabel(path: &Path) -> Result<()> {
    let identity = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let Some(own) = identity(path) else { return Ok(()) };

    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let mut refused = SYSTEM_PATHS.split(' ').chain(homes(&users));
    if refused.any(|system| identity(Path::new(system)) == Some(own)) {
        return Err(Error::SystemPath(path.to_owned()));
    }
    Ok(())
}

/// Returns whether the files at `path` can have labels of their own.
#[must_use]
pub fn takes_labels(path: &Path) -> bool {
    let Some(current) = label_of(path) else { return false };
    let result = rustix::fs::setxattr(path, ATTRIBUTE, current.as_bytes(), XattrFlags::empty());
    !matches!(result, Err(Errno::OPNOTSUPP | Errno::ROFS))
}

fn homes(passwd: &str) -> impl Iterator<Item = &str> {
    passwd.lines().filter_map(|line| match *line.split(':').collect::<Vec<_>>() {
        [_, _, uid, _, _, home, _] if uid.parse().is_ok_and(|uid: u32| uid >= FIRST_LOGIN_UID) => Some(home),
        _ => None,
    })
}

/// Calls `visit` for everything below `root`, and then for `root`. Running containers may rename and replace the files
/// meanwhile, so each is opened relative to its directory and visited through its descriptor.
fn walk(root: &OwnedFd, mut visit: impl FnMut(&Path) -> rustix::io::Result<()>) -> rustix::io::Result<()> {
    let mut stack = Vec::from_iter(list(root)?);
    while let Some(dir) = stack.last_mut() {
        let Some(entry) = dir.read().transpose()? else {
            stack.pop();
            continue;
        };
        if [c".", c".."].contains(&entry.file_name()) {
            continue;
        }

        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = match rustix::fs::openat2(dir.fd()?, entry.file_name(), flags, Mode::empty(), ResolveFlags::NO_XDEV)
        {
            Err(Errno::NOENT | Errno::XDEV) => continue,
            result => result?,
        };
        match visit(&path_of(&file)).and_then(|()| list(&file)) {
            Err(Errno::NOENT) => {}
            result => stack.extend(result?),
        }
        if stack.len() > DEPTH_MAX {
            return Err(Errno::NAMETOOLONG);
        }
    }
    visit(&path_of(root))
}

/// Returns `None` unless `file` is a directory.
fn list(file: &OwnedFd) -> rustix::io::Result<Option<Dir>> {
    if FileType::from_raw_mode(rustix::fs::fstat(file)?.st_mode) != FileType::Directory {
        return Ok(None);
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Dir::new(rustix::fs::openat(file, ".", flags, Mode::empty())?).map(Some)
}

/// For a symlink, this path names the link itself.
fn path_of(file: impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_stays_in_its_tree_and_ends_at_the_root() {
        let dir = tempfile::tempdir().expect("a directory");
        let volume = dir.path().join("volume");
        std::fs::create_dir_all(volume.join("a")).expect("a directory");
        std::fs::write(dir.path().join("outside"), "").expect("a file");
        std::os::unix::fs::symlink(dir.path(), volume.join("a/link")).expect("a link");

        let mut visited = Vec::new();
        let root = coracle_host::fs::open_dir(&volume).expect("the volume");
        let record = |path: &Path| rustix::fs::stat(path).map(|stat| visited.push(stat.st_ino));
        walk(&root, record).expect("a walk");
        let inode = |name| volume.join(name).symlink_metadata().expect("a file").ino();
        assert_eq!(visited, ["a", "a/link", ""].map(inode));
    }

    #[test]
    fn system_directories_are_refused_under_any_name() {
        let dir = tempfile::tempdir().expect("a directory");
        std::os::unix::fs::symlink("/etc", dir.path().join("link")).expect("a link");
        for path in [Path::new("/"), Path::new("/usr/"), Path::new("/var/lib/.."), &dir.path().join("link")] {
            assert!(matches!(check_relabel(path), Err(Error::SystemPath(_))), "{path:?}");
        }
        assert!(check_relabel(dir.path()).is_ok());

        let users = "www:x:33:33::/var/www:/bin/false\nada:x:1000:1000::/home/ada:/bin/sh\nbroken";
        assert_eq!(homes(users).collect::<Vec<_>>(), ["/home/ada"]);
    }
}
