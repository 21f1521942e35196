//! Reads the files of an image, or of a plain directory, without mounting anything.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle_host::{Context, fs as host_fs};
use rustix::fs::{Dir, FileType, Mode, OFlags, Stat};

use crate::inode::{Node, file_type, is_whiteout};
use crate::stack::Stack;
use crate::{Entry, Error, Kind, Result};

/// The label of the host's security policy, which means nothing on another machine.
const SELINUX_XATTR: &[u8] = b"security.selinux";

/// Longer than a step of the file times, where they have fractions of a second and where they have none.
const FINE_TIME_STEP: Duration = Duration::from_millis(20);
const COARSE_TIME_STEP: Duration = Duration::from_secs(3);

/// The merged view of layer directories, the lowest first. Paths are relative to its root.
#[derive(Debug, Clone)]
pub struct Tree(pub Vec<PathBuf>);

/// A file of a [`Tree`]. No access through it follows a symlink.
#[derive(Clone)]
pub struct TreeNode {
    parent: Rc<OwnedFd>,
    name: OsString,
    stat: Stat,
    /// For a directory, the directories that are merged into it, the highest first.
    dirs: Vec<Rc<OwnedFd>>,
}

impl Tree {
    /// Resolves `..` and symlinks without leaving the root. What does not exist is kept as it is.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf> {
        Ok(Stack(&self.0).resolve(path)?)
    }

    /// Returns the file at a resolved path. A tree without layers has not even a root.
    pub fn get(&self, path: &Path) -> Result<Option<TreeNode>> {
        let dirs = self.0.iter().rev().map(|dir| Ok(Rc::new(host_fs::open_dir(dir)?))).collect::<Result<Vec<_>>>()?;
        let Some(parent) = dirs.first().cloned() else { return Ok(None) };
        let stat = rustix::fs::fstat(&parent).context(|| "stat".into())?;
        let mut node = TreeNode { parent, name: ".".into(), stat, dirs };
        for name in path {
            let Some(child) = node.child(name)? else { return Ok(None) };
            node = child;
        }
        Ok(Some(node))
    }
}

impl TreeNode {
    /// Returns an entry of this directory.
    pub fn child(&self, name: &OsStr) -> Result<Option<Self>> {
        if matches!(name.as_bytes(), b"" | b"." | b"..") || name.as_bytes().contains(&b'/') {
            return Ok(None);
        }
        let mut found: Option<Self> = None;
        for parent in &self.dirs {
            let node = Node { parent, name };
            let Some(stat) = node.stat()? else { continue };
            if is_whiteout(&stat) {
                break;
            }
            let top =
                found.get_or_insert_with(|| Self { parent: parent.clone(), name: name.into(), stat, dirs: vec![] });
            if file_type(&stat) != FileType::Directory {
                break;
            }
            top.dirs.push(Rc::new(node.open_dir()?));
            if node.is_opaque() {
                break;
            }
        }
        Ok(found)
    }

    /// Returns the sorted names in this directory. For those that are deleted, [`Self::child`] returns `None`.
    pub fn names(&self) -> Result<BTreeSet<OsString>> {
        let mut names = BTreeSet::new();
        for dir in &self.dirs {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let entries = rustix::fs::openat(dir, ".", flags, Mode::empty()).and_then(Dir::new);
            for entry in entries.context(|| "list".into())? {
                names.insert(OsStr::from_bytes(entry.context(|| "list".into())?.file_name().to_bytes()).to_owned());
            }
        }
        names.retain(|name| name != "." && name != "..");
        Ok(names)
    }

    /// Returns `None` for a socket, which an archive cannot hold.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        match file_type(&self.stat) {
            FileType::RegularFile => Some(Kind::File),
            FileType::Directory => Some(Kind::Directory),
            FileType::Symlink => Some(Kind::Symlink),
            FileType::CharacterDevice => Some(Kind::CharDevice),
            FileType::BlockDevice => Some(Kind::BlockDevice),
            FileType::Fifo => Some(Kind::Fifo),
            FileType::Socket | FileType::Unknown => None,
        }
    }

    /// Returns whether this is a directory itself, and not a link to one.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.kind() == Some(Kind::Directory)
    }

    /// Returns the size of a regular file, and 0 for all others.
    #[must_use]
    pub fn size(&self) -> u64 {
        if self.kind() == Some(Kind::File) { self.stat.st_size.unsigned_abs() } else { 0 }
    }

    /// Returns the device and inode number of a regular file that has several names.
    #[must_use]
    pub fn shared_inode(&self) -> Option<(u64, u64)> {
        (self.kind() == Some(Kind::File) && self.stat.st_nlink > 1).then_some((self.stat.st_dev, self.stat.st_ino))
    }

    /// Returns a text that any later change to this file changes. Returns `None` while the last change is so recent that
    /// the next one could get the same time.
    #[must_use]
    pub fn version(&self) -> Option<String> {
        self.version_before(SystemTime::now())
    }

    /// Returns the ID of its file system.
    pub(crate) fn file_system(&self) -> u64 {
        self.stat.st_dev
    }

    /// Like [`Self::version`], but only if the last change was surely before `time`.
    pub(crate) fn version_before(&self, time: SystemTime) -> Option<String> {
        let Stat { st_dev, st_ino, st_size, st_mtime, st_mtime_nsec, st_ctime, st_ctime_nsec, .. } = self.stat;
        let changed = Duration::new(st_ctime.try_into().ok()?, st_ctime_nsec.try_into().ok()?);
        let age = time.duration_since(UNIX_EPOCH.checked_add(changed)?).ok()?;
        let step = if st_ctime_nsec == 0 { COARSE_TIME_STEP } else { FINE_TIME_STEP };
        (age > step)
            .then(|| format!("{st_dev}:{st_ino}:{st_size}:{st_mtime}.{st_mtime_nsec}:{st_ctime}.{st_ctime_nsec}"))
    }

    /// Opens a regular file.
    pub fn open(&self) -> Result<File> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = rustix::fs::openat(&self.parent, &self.name, flags, Mode::empty()).context(|| "open".into())?;
        // A running container may have replaced the file by a device or a pipe.
        if file_type(&rustix::fs::fstat(&handle).context(|| "stat".into())?) != FileType::RegularFile {
            return Err(Error::Corrupt("not a regular file".into()));
        }
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&handle));
        Ok(File::open(path).context(|| "open".into())?)
    }

    /// Describes this file as the entry `path` of an archive.
    pub fn entry(&self, path: &Path) -> Result<Entry> {
        let kind = self.kind().ok_or_else(|| Error::Corrupt("a socket cannot be part of an image".into()))?;
        let target = if kind == Kind::Symlink { self.node().read_link()? } else { PathBuf::new() };
        let mut metadata = self.node().metadata(&self.stat)?;
        metadata.xattrs.retain(|(name, _)| name != SELINUX_XATTR);
        metadata.xattrs.sort();
        Ok(Entry {
            kind,
            path: path.as_os_str().as_bytes().to_vec(),
            link_target: target.into_os_string().into_vec(),
            device: (rustix::fs::major(self.stat.st_rdev), rustix::fs::minor(self.stat.st_rdev)),
            metadata,
        })
    }

    pub(crate) fn node(&self) -> Node<'_> {
        Node { parent: &self.parent, name: &self.name }
    }
}
