//! Unpacks one layer into a directory that overlayfs can use as a lower layer.
//!
//! Whiteouts are converted to the overlayfs format. Every path is resolved inside the directory, so that a malicious
//! archive cannot write elsewhere. Source: containerd `pkg/archive`; OCI image specification, "Applying Changesets".

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use coracle_host::{Context, fs as host_fs};
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, Timespec};

use crate::archive::{Entry, Kind, Reader, unreadable};
use crate::compression::decompress;
use crate::digest::Hasher;
use crate::inode::{Node, file_type, is_whiteout};
use crate::pipeline::{self, Output};
use crate::stack::{Found, Stack};
use crate::{Digest, Error, Result};

const ENTRIES_MAX: u64 = 4_000_000;
/// Source: linux/limits.h `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4096;
/// Limit of the paths of all directories in a layer, which are held in memory until its end.
const DIRECTORY_PATHS_BYTES_MAX: usize = 256 << 20;

pub(crate) const WHITEOUT_PREFIX: &[u8] = b".wh.";
pub(crate) const OPAQUE_WHITEOUT: &str = ".wh..wh..opq";

/// The outcome of [`unpack`].
pub struct Unpacked {
    /// The digest of the uncompressed archive.
    pub diff_id: Digest,
    /// Names of extended attributes that could not be set.
    pub skipped_xattrs: BTreeSet<String>,
    /// The directories whose metadata comes from the archive or a lower layer.
    pub directories: BTreeSet<PathBuf>,
}

/// What the unpacker may have to wait for, because other threads are still downloading or unpacking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// The layers below this one exist.
    LowerLayers,
    /// The disk has room for one more entry or buffer.
    Room,
    /// The archive is complete and matches its digest.
    VerifiedArchive,
}

/// Returns when a need is met, or fails if it never will be.
pub(crate) type Wait<'a> = &'a (dyn Fn(Need) -> Result<()> + Sync);

/// The layers below the one that is being unpacked.
#[derive(Clone, Copy)]
pub(crate) struct Lower<'a> {
    /// The lowest first. They may not exist before `wait` has returned.
    pub dirs: &'a [PathBuf],
    pub wait: Wait<'a>,
}

impl<'a> Lower<'a> {
    fn stack(self) -> Result<Stack<'a>> {
        (self.wait)(Need::LowerLayers).map(|()| Stack(self.dirs))
    }
}

/// Unpacks a plain, gzip or zstd archive into the empty directory `dir`, on top of the layers `lower`, the lowest first.
pub fn unpack(archive: impl Read + Send, dir: &Path, lower: &[PathBuf], hasher: Hasher) -> Result<Unpacked> {
    unpack_beside(archive, dir, Lower { dirs: lower, wait: &|_| Ok(()) }, hasher)
}

/// Like [`unpack`], while the archive may still be arriving and the lower layers may still be being unpacked.
pub(crate) fn unpack_beside(
    archive: impl Read + Send,
    dir: &Path,
    lower: Lower<'_>,
    hasher: Hasher,
) -> Result<Unpacked> {
    let layers = [lower.dirs, &[dir.to_owned()]].concat();
    let mut unpacker = Unpacker {
        root: host_fs::open_dir(dir)?,
        lower,
        own: Stack(&layers[lower.dirs.len()..]),
        merged: Lower { dirs: &layers, ..lower },
        last_parent: None,
        opaque_root: false,
        directory_times: BTreeMap::new(),
        directory_paths_bytes: 0,
        skipped_xattrs: BTreeSet::new(),
    };
    let stream = Paced { stream: decompress(archive)?, wait: lower.wait };
    // The digest covers whatever follows the trailer.
    let ((), diff_id) = pipeline::hashed(stream, hasher, |stream| unpacker.unpack_all(stream))?;
    let skipped_xattrs = unpacker.skipped_xattrs;
    let directories = unpacker.directory_times.into_keys().collect();
    Ok(Unpacked { diff_id, skipped_xattrs, directories })
}

/// Returns a path relative to the root, without `.` and `..`. As in a chroot, `..` stops at the root.
pub(crate) fn clean(path: &[u8]) -> Result<PathBuf> {
    if path.len() > PATH_BYTES_MAX {
        return Err(Error::TooLarge(format!("archive has a path of more than {PATH_BYTES_MAX} bytes")));
    }
    let mut cleaned = PathBuf::new();
    for component in Path::new(OsStr::from_bytes(path)).components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => _ = cleaned.pop(),
            _ => {}
        }
    }
    Ok(cleaned)
}

/// Waits for room before each read, since one entry can be larger than the disk.
struct Paced<'a, R> {
    stream: R,
    wait: Wait<'a>,
}

impl<R: Read> Read for Paced<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (self.wait)(Need::Room).map_err(io::Error::other)?;
        self.stream.read(buffer)
    }
}

struct Unpacker<'a> {
    root: OwnedFd,
    lower: Lower<'a>,
    /// The layer that is being unpacked.
    own: Stack<'a>,
    /// Both together.
    merged: Lower<'a>,
    /// The directory of the last entry, and its path without symlinks. An entry never removes its own parents.
    last_parent: Option<(OwnedFd, PathBuf)>,
    opaque_root: bool,
    /// Applied at the end, because each new file changes the time of its directory.
    directory_times: BTreeMap<PathBuf, Timespec>,
    directory_paths_bytes: usize,
    skipped_xattrs: BTreeSet<String>,
}

impl Unpacker<'_> {
    fn unpack_all(&mut self, stream: &mut Output) -> Result<()> {
        let mut reader = Reader::new(stream);
        let mut count = 0;
        while let Some(entry) = reader.next_entry().map_err(unreadable)? {
            count += 1;
            if count > ENTRIES_MAX {
                return Err(Error::TooLarge(format!("layer has more than {ENTRIES_MAX} files")));
            }
            (self.lower.wait)(Need::Room)?;
            let path = clean(&entry.path)?;
            let result = self.unpack_entry(&path, &entry, &mut reader);
            result.map_err(|error| error.during(&format!("unpack /{}", path.display())))?;
        }
        self.finish()
    }

    fn unpack_entry(&mut self, path: &Path, entry: &Entry, reader: &mut Reader<&mut Output>) -> Result<()> {
        // The root directory belongs to the container, not to the image.
        let (Some(parent_path), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        let (parent, parent_path) = match self.last_parent.take() {
            Some(last) if last.1.as_os_str() == parent_path.as_os_str() => last,
            _ => self.open_parent(parent_path)?,
        };
        self.create(Node { parent: &parent, name }, &parent_path, entry, reader)?;
        self.last_parent = Some((parent, parent_path));
        Ok(())
    }

    fn create(
        &mut self,
        node: Node<'_>,
        parent_path: &Path,
        entry: &Entry,
        reader: &mut Reader<&mut Output>,
    ) -> Result<()> {
        let Node { parent, name } = node;
        if name == OPAQUE_WHITEOUT {
            return self.make_opaque(parent, parent_path);
        }
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT_PREFIX) {
            return self.whiteout(Node { parent, name: OsStr::from_bytes(hidden) }, parent_path);
        }
        if !matches!(entry.kind, Kind::Directory | Kind::HardLink | Kind::File) {
            node.remove()?;
        }
        let device = rustix::fs::makedev(entry.device.0, entry.device.1);
        match entry.kind {
            Kind::Directory => {
                ensure_directory(node)?;
                self.defer_time(parent_path.join(name), entry.metadata.mtime)?;
            }
            Kind::File => reader.copy_to(&mut node.replace_with_file(&entry.metadata)?, || "write".into())?,
            Kind::Symlink => node.create_symlink(OsStr::from_bytes(&entry.link_target))?,
            Kind::HardLink => self.hard_link(node, &clean(&entry.link_target)?)?,
            Kind::CharDevice => node.create_special(FileType::CharacterDevice, device)?,
            Kind::BlockDevice => node.create_special(FileType::BlockDevice, device)?,
            Kind::Fifo => node.create_special(FileType::Fifo, 0)?,
        }
        Ok(node.apply(&entry.metadata, &mut self.skipped_xattrs)?)
    }

    /// Opens a directory of this layer, creating what the archive left out. Also returns its path without symlinks.
    ///
    /// Only symlinks of this layer are followed: as with containerd, a new directory hides a lower layer's symlink.
    fn open_parent(&mut self, path: &Path) -> Result<(OwnedFd, PathBuf)> {
        if let Ok(dir) = self.open_without_symlinks(path) {
            return Ok((dir, path.to_owned()));
        }
        let mut dir = self.root.try_clone().context(|| "dup".into())?;
        let mut current = PathBuf::new();
        for name in &self.own.resolve(path)? {
            current.push(name);
            let node = Node { parent: &dir, name };
            if node.stat()?.is_none_or(|stat| is_whiteout(&stat)) {
                ensure_directory(node)?;
                self.inherit(node, &current)?;
            }
            dir = node.open_dir()?;
        }
        Ok((dir, current))
    }

    fn open_without_symlinks(&self, path: &Path) -> rustix::io::Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        rustix::fs::openat2(&self.root, Path::new(".").join(path), flags, Mode::empty(), resolve)
    }

    /// Gives an implicit directory the metadata that its path has in the lower layers. Source: containerd `mkparent`.
    fn inherit(&mut self, node: Node<'_>, path: &Path) -> Result<()> {
        let lower = self.lower.stack()?;
        // A symlink loop in the lower layers means that there is nothing to inherit.
        let Ok(resolved) = lower.resolve(path) else { return Ok(()) };
        let Some(found) = lower.find(&resolved)?.filter(is_directory) else { return Ok(()) };
        let metadata = found.node().metadata(&found.stat)?;
        node.apply(&metadata, &mut self.skipped_xattrs)?;
        self.defer_time(path.to_owned(), metadata.mtime)
    }

    fn defer_time(&mut self, path: PathBuf, mtime: Timespec) -> Result<()> {
        self.directory_paths_bytes += path.as_os_str().len();
        if self.directory_paths_bytes > DIRECTORY_PATHS_BYTES_MAX {
            return Err(Error::TooLarge("layer has too many directories".into()));
        }
        self.directory_times.insert(path, mtime);
        Ok(())
    }

    fn make_opaque(&mut self, dir: &OwnedFd, path: &Path) -> Result<()> {
        if path.as_os_str().is_empty() {
            self.opaque_root = true;
        } else if !self.lower.dirs.is_empty() {
            Node { parent: dir, name: OsStr::new(".") }.set_opaque()?;
        }
        Ok(())
    }

    /// Hides a name of the lower layers. What this layer itself has there stays.
    fn whiteout(&self, node: Node<'_>, parent_path: &Path) -> Result<()> {
        if matches!(node.name.as_bytes(), b"" | b"." | b"..") {
            return Err(Error::Corrupt("invalid whiteout name".into()));
        }
        if self.lower.dirs.is_empty() {
            // containerd applies a base layer without overlayfs, where a whiteout deletes an earlier entry.
            return Ok(node.remove()?);
        }
        // A whiteout that hides nothing would show up in directory listings.
        if self.lower.stack()?.find(&parent_path.join(node.name))?.is_none() {
            return Ok(());
        }
        match node.stat()? {
            None => node.create_special(FileType::CharacterDevice, 0)?,
            Some(stat) if file_type(&stat) == FileType::Directory => node.set_opaque()?,
            Some(_) => {}
        }
        Ok(())
    }

    fn hard_link(&mut self, node: Node<'_>, target: &Path) -> Result<()> {
        let missing = || Error::Corrupt(format!("the target of the hard link, /{}, is not a file", target.display()));
        let (Some(dir), Some(name)) = (target.parent(), target.file_name()) else { return Err(missing()) };
        // Most targets are in the same layer, and those need not wait for the lower ones.
        let mut found = self.own.find(target)?;
        if found.is_none() {
            let merged = self.merged.stack()?;
            let path = merged.resolve(dir)?.join(name);
            let source = merged.find(&path)?.filter(|found| !is_directory(found)).ok_or_else(missing)?;
            if source.layer < self.lower.dirs.len() {
                self.copy_up(&source, &path)?;
            }
            found = self.own.find(&path)?;
        }
        let found = found.filter(|found| !is_directory(found)).ok_or_else(missing)?;
        // GNU tar stores a file that it is given twice as a link to itself.
        if node.stat()?.is_none_or(|stat| stat.st_ino != found.stat.st_ino) {
            node.remove()?;
            node.create_hard_link(found.node())?;
        }
        Ok(())
    }

    /// Copies a file of a lower layer into this one, because a link to it would change a layer that others share.
    fn copy_up(&mut self, source: &Found, path: &Path) -> Result<()> {
        // The size of the copy has nothing to do with that of the archive.
        (self.lower.wait)(Need::VerifiedArchive)?;
        let (parent, _) = self.open_parent(path.parent().unwrap_or(Path::new("")))?;
        let copy = Node { parent: &parent, name: source.node().name };
        match file_type(&source.stat) {
            FileType::RegularFile => {
                let original = File::open(source.node().proc_path()).context(|| "open the link target".into())?;
                copy_with_holes(&original, &copy.create_file()?).context(|| "copy the link target".into())?;
            }
            FileType::Symlink => copy.create_symlink(source.node().read_link()?.as_os_str())?,
            special => copy.create_special(special, source.stat.st_rdev)?,
        }
        Ok(copy.apply(&source.node().metadata(&source.stat)?, &mut self.skipped_xattrs)?)
    }

    fn finish(&self) -> Result<()> {
        // Overlayfs ignores the opaque attribute on the root of a layer, so each name is hidden on its own.
        for dir in if self.opaque_root { self.lower.stack()?.0 } else { &[] } {
            let action = || format!("list {}", dir.display());
            for entry in std::fs::read_dir(dir).context(action)? {
                self.whiteout(Node { parent: &self.root, name: &entry.context(action)?.file_name() }, Path::new(""))?;
            }
        }
        for (path, mtime) in &self.directory_times {
            if let Ok(dir) = self.open_without_symlinks(path) {
                Node { parent: &dir, name: OsStr::new(".") }.set_mtime(*mtime)?;
            // A later entry may have replaced the directory, or the kernel lacks `openat2`.
            } else if let Some(found) = self.own.find(path)?.filter(is_directory) {
                found.node().set_mtime(*mtime)?;
            }
        }
        Ok(())
    }
}

/// Copies only the data, because a few bytes of an archive can describe a sparse file that is larger than the disk.
fn copy_with_holes(from: &File, mut to: &File) -> io::Result<()> {
    use rustix::fs::{SeekFrom, seek};
    let mut end = 0;
    loop {
        let start = match seek(from, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => return to.set_len(from.metadata()?.len()),
            start => start?,
        };
        end = seek(from, SeekFrom::Hole(start))?;
        seek(from, SeekFrom::Start(start)).and(seek(to, SeekFrom::Start(start)))?;
        io::copy(&mut from.take(end - start), &mut to)?;
    }
}

fn is_directory(found: &Found) -> bool {
    file_type(&found.stat) == FileType::Directory
}

/// Keeps an existing directory and replaces anything else. One that replaces a whiteout still hides the lower layers.
fn ensure_directory(node: Node<'_>) -> Result<()> {
    let existing = node.stat()?;
    if existing.as_ref().is_some_and(|stat| file_type(stat) == FileType::Directory) {
        return Ok(());
    }
    node.remove()?;
    node.create_dir()?;
    if existing.as_ref().is_some_and(is_whiteout) {
        node.set_opaque()?;
    }
    Ok(())
}
