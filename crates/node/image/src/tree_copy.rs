//! Copies chosen files of a directory that may be changing.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use coracle_host::{Context as _, fs as host_fs};
use rustix::fs::FileType;

use crate::inode::Node;
use crate::{Entry, Error, Kind, Metadata, Result, TreeNode};

/// A directory that receives files with all their attributes but the owner. No symlink in it is followed.
pub struct TreeCopy {
    root: OwnedFd,
    /// The first path of each file that has several.
    links: BTreeMap<(u64, u64), PathBuf>,
    /// Their attributes are set last, because new entries change the time and inherit ACLs.
    dirs: Vec<(PathBuf, Metadata)>,
}

impl TreeCopy {
    /// Writes to the empty directory `dir`.
    pub fn new(dir: &Path) -> Result<Self> {
        Ok(Self { root: host_fs::open_dir(dir)?, links: BTreeMap::new(), dirs: Vec::new() })
    }

    /// Copies a file, or a directory without its entries. Does nothing if `path` exists or the source has vanished.
    pub fn add(&mut self, path: &Path, source: &TreeNode) -> Result<()> {
        let parent = self.parent_of(path)?;
        let node = node_at(&parent, path);
        if node.stat()?.is_some() {
            return Ok(());
        }

        match source.entry(path).and_then(|entry| self.create(node, path, entry, source)) {
            Err(Error::Host(error)) if error.is_not_found() => Ok(()),
            result => result,
        }
    }

    /// Gives the directories their attributes.
    pub fn finish(self) -> Result<()> {
        for (path, metadata) in self.dirs.iter().rev() {
            node_at(&self.parent_of(path)?, path).apply(metadata, &mut BTreeSet::new())?;
        }
        Ok(())
    }

    fn create(&mut self, node: Node<'_>, path: &Path, entry: Entry, source: &TreeNode) -> Result<()> {
        if let Some(first) = source.shared_inode().and_then(|inode| self.links.get(&inode)) {
            return Ok(node.create_hard_link(node_at(&self.parent_of(first)?, first))?);
        }

        let uid = rustix::process::geteuid().as_raw();
        let metadata = Metadata { uid, gid: rustix::process::getegid().as_raw(), ..entry.metadata };
        let device = rustix::fs::makedev(entry.device.0, entry.device.1);
        match entry.kind {
            Kind::Directory => {
                node.create_dir()?;
                self.dirs.push((path.to_owned(), metadata));
                return Ok(());
            }
            Kind::File | Kind::HardLink => {
                let file = source.open()?;
                // The copy of a growing file must end.
                let size = file.metadata().context(|| "stat".into())?.len();
                io::copy(&mut file.take(size), &mut node.create_file()?).context(|| "write".into())?;
                self.links.extend(source.shared_inode().map(|inode| (inode, path.to_owned())));
            }
            Kind::Symlink => node.create_symlink(OsStr::from_bytes(&entry.link_target))?,
            Kind::Fifo => node.create_special(FileType::Fifo, 0)?,
            Kind::CharDevice => node.create_special(FileType::CharacterDevice, device)?,
            Kind::BlockDevice => node.create_special(FileType::BlockDevice, device)?,
        }
        Ok(node.apply(&metadata, &mut BTreeSet::new())?)
    }

    fn parent_of(&self, path: &Path) -> Result<OwnedFd> {
        Ok(host_fs::open_without_links(&self.root, &Path::new(".").join(path.parent().unwrap_or(path)))?)
    }
}

fn node_at<'a>(parent: &'a OwnedFd, path: &'a Path) -> Node<'a> {
    Node { parent, name: path.file_name().unwrap_or_default() }
}
