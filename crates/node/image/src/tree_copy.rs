//! Copies chosen files of a directory that may be changing, and keeps what an earlier copy has unchanged.
//!
//! An index lists the version of each file's source. It is absent while the copy changes, and counts only until the
//! machine restarts. So the copy needs no sync, and a copy that was interrupted is discarded.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use coracle_files::disk::has_reliable_ctime;
use coracle_host::{Context as _, fs as host_fs};
use rustix::fs::FileType;

use crate::gc::list;
use crate::inode::{Node, file_type};
use crate::{Entry, Error, Kind, Metadata, Result, TreeNode};

/// Its last line is the boot ID, which a truncated index lacks.
const INDEX_FILE: &str = "sources-1";
/// Holds the bytes that the copy takes, so that the cache can limit them without a walk.
const SIZE_FILE: &str = "size-1";
const BLOCK_BYTES: u64 = 4096;

/// A directory that receives files with all their attributes but the owner. No symlink in it is followed.
pub struct TreeCopy {
    dir: PathBuf,
    root: OwnedFd,
    /// The lines of the earlier copy's index.
    known: HashSet<String>,
    index: String,
    bytes: u64,
    /// When the sync of each source's file system began, or `None` if its times can miss a change.
    synced_at: BTreeMap<u64, Option<SystemTime>>,
    added: HashSet<PathBuf>,
    /// The first path of each file that has several.
    links: BTreeMap<(u64, u64), PathBuf>,
    /// Their attributes are set last, because new entries change the time and inherit ACLs.
    dirs: Vec<(PathBuf, Metadata)>,
}

impl TreeCopy {
    /// Returns whether a later copy of the directory `source` can tell which files have changed.
    #[must_use]
    pub fn is_worth_keeping(source: &Path) -> bool {
        File::open(source).and_then(|dir| has_reliable_ctime(&dir)).unwrap_or(false)
    }

    /// Returns the bytes that the finished copy in `dir` takes.
    pub(crate) fn size(dir: &Path) -> Option<u64> {
        std::fs::read_to_string(dir.join(SIZE_FILE)).ok()?.parse().ok()
    }

    /// Writes to the private directory `dir`, which may be missing or hold an earlier copy.
    pub fn open(dir: &Path) -> Result<Self> {
        let index = std::fs::read_to_string(dir.join(INDEX_FILE)).ok();
        let lines = index.as_deref().and_then(|index| index.strip_suffix(&coracle_host::info::boot_id()));
        let known: HashSet<_> = lines.into_iter().flat_map(str::lines).map(str::to_owned).collect();
        if known.is_empty() {
            host_fs::remove_all(dir)?;
            std::fs::DirBuilder::new().mode(0o700).create(dir).context(|| format!("create {}", dir.display()))?;
        }
        host_fs::remove_all(&dir.join(INDEX_FILE))?;

        let root = host_fs::open_dir(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            root,
            known,
            index: String::new(),
            bytes: 0,
            synced_at: BTreeMap::new(),
            added: HashSet::new(),
            links: BTreeMap::new(),
            dirs: Vec::new(),
        })
    }

    /// Copies a file, or a directory without its entries. Does nothing if `path` was added or the source has vanished.
    pub fn add(&mut self, path: &Path, source: &TreeNode) -> Result<()> {
        if self.added.contains(path) {
            return Ok(());
        }

        let parent = self.parent_of(path)?;
        let node = node_at(&parent, path);
        // Taken before the content is read, so that a write during the copy shows next time.
        let mut line = source.version().filter(|_| !source.is_dir()).map(|version| format!("{version} {path:?}"));
        let is_link = source.shared_inode().is_some_and(|inode| self.links.contains_key(&inode));
        // The disk decides too, because a prune may have been killed halfway.
        if !is_link && line.as_ref().is_some_and(|line| self.known.contains(line)) && node.stat()?.is_some() {
            self.links.extend(source.shared_inode().map(|inode| (inode, path.to_owned())));
        } else {
            line = line.filter(|_| self.shows_next_write(source));
            match source.entry(path).and_then(|entry| self.create(node, path, entry, source)) {
                Err(Error::Host(error)) if error.is_not_found() => return Ok(()),
                result => result?,
            }
        }

        if !is_link {
            self.bytes = self.bytes.saturating_add(source.size().next_multiple_of(BLOCK_BYTES));
        }
        self.index.extend(line.map(|line| line + "\n"));
        self.added.insert(path.to_owned());
        Ok(())
    }

    /// Removes the files that only the earlier copy had, gives the directories their attributes, and writes the index.
    pub fn finish(self) -> Result<()> {
        for (path, metadata) in self.dirs.iter().rev() {
            let entries = if self.known.is_empty() { Vec::new() } else { list(&self.dir.join(path))? };
            for entry in entries.iter().filter(|entry| !self.added.contains(&path.join(entry.file_name()))) {
                host_fs::remove_all(&entry.path())?;
            }
            node_at(&self.parent_of(path)?, path).apply(metadata, &mut BTreeSet::new())?;
        }

        let index = self.index + &coracle_host::info::boot_id();
        for (name, content) in [(SIZE_FILE, self.bytes.to_string()), (INDEX_FILE, index)] {
            let path = self.dir.join(name);
            std::fs::write(&path, content).context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }

    /// Returns whether the next write to `source` changes its version. A write through a memory mapping does so only if
    /// its page has been written to the disk since the write before, so this syncs each file system once.
    fn shows_next_write(&mut self, source: &TreeNode) -> bool {
        if source.kind() != Some(Kind::File) {
            return true;
        }

        let sync = || {
            let began = SystemTime::now();
            let file = source.open().ok()?;
            (has_reliable_ctime(&file).ok()? && rustix::fs::syncfs(&file).is_ok()).then_some(began)
        };
        let synced_at = *self.synced_at.entry(source.file_system()).or_insert_with(sync);
        synced_at.and_then(|time| source.version_before(time)).is_some()
    }

    fn create(&mut self, node: Node<'_>, path: &Path, entry: Entry, source: &TreeNode) -> Result<()> {
        let kept_dir = node.stat()?.filter(|stat| source.is_dir() && file_type(stat) == FileType::Directory);
        if kept_dir.is_none() {
            node.remove()?;
        }
        if let Some(first) = source.shared_inode().and_then(|inode| self.links.get(&inode)) {
            return Ok(node.create_hard_link(node_at(&self.parent_of(first)?, first))?);
        }

        let uid = rustix::process::geteuid().as_raw();
        let metadata = Metadata { uid, gid: rustix::process::getegid().as_raw(), ..entry.metadata };
        let device = rustix::fs::makedev(entry.device.0, entry.device.1);
        match entry.kind {
            Kind::Directory => {
                match kept_dir {
                    Some(stat) => remove_xattrs(&self.dir.join(path), &node.metadata(&stat)?)?,
                    None => node.create_dir()?,
                }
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

/// Makes a kept directory like a new one, which has only the label that the host gives it.
fn remove_xattrs(dir: &Path, present: &Metadata) -> Result<()> {
    for (name, _) in present.xattrs.iter().filter(|(name, _)| !name.starts_with(b"security.")) {
        rustix::fs::lremovexattr(dir, name.as_slice()).context(|| "remove an attribute".into())?;
    }
    Ok(())
}

fn node_at<'a>(parent: &'a OwnedFd, path: &'a Path) -> Node<'a> {
    Node { parent, name: path.file_name().unwrap_or_default() }
}
