//! Writes the files of an image, without its layers, to a tar archive or a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use coracle_host::{Context, fs as host_fs};
use rustix::fs::{FileType, Gid, Mode, Uid};

use crate::compression::BUFFER_BYTES;
use crate::inode::{Node, file_type};
use crate::writer::append_entry;
use crate::{Entry, Error, Kind, Metadata, Result, Tree, TreeNode};

/// Each level of directories takes a stack frame and open files.
const DEPTH_MAX: usize = 200;

impl Tree {
    /// Writes all files as an uncompressed archive. Blocks.
    pub fn write_archive(&self, output: &mut dyn Write) -> Result<()> {
        let mut archive = tar::Builder::new(BufWriter::with_capacity(BUFFER_BYTES, output));
        let mut links = BTreeMap::new();
        if let Some(root) = self.get(Path::new(""))? {
            walk(&root, Path::new(""), &mut |path, node| {
                let mut entry = node.entry(path)?;
                // As in Docker. A fraction of a second would need a PAX header of 1 KiB for each file.
                entry.metadata.mtime.tv_nsec = 0;
                let first = node.shared_inode().map(|inode| links.entry(inode).or_insert_with(|| entry.path.clone()));
                match first.filter(|first| **first != entry.path).cloned() {
                    Some(link_target) => append_entry(
                        &mut archive,
                        &Entry { kind: Kind::HardLink, link_target, ..entry },
                        0,
                        io::empty(),
                    ),
                    None if entry.kind == Kind::File => append_entry(&mut archive, &entry, node.size(), node.open()?),
                    None => append_entry(&mut archive, &entry, 0, io::empty()),
                }
            })?;
        }
        Ok(archive.into_inner().and_then(|mut output| output.flush()).context(|| "write the archive".into())?)
    }

    /// Copies all files into a directory and gives them to `owner`, without setuid and setgid bits.
    ///
    /// Files that are in the way are replaced, directories never. No symlink below `dir` is followed. Blocks.
    pub fn write_dir(&self, dir: &Path, owner: (u32, u32)) -> Result<()> {
        let Some(root) = self.get(Path::new(""))? else { return Ok(()) };
        let destination = host_fs::open_dir(dir)?;
        walk(&root, Path::new(""), &mut |path, source| {
            let parent = path.parent().unwrap_or(path);
            let parent = host_fs::open_without_links(&destination, &Path::new(".").join(parent))?;
            let written = write_node(&parent, path, source, owner);
            written.map_err(|error| error.during(&format!("write {}", dir.join(path).display())))
        })
    }
}

/// Visits what is below a directory, parents first.
fn walk(dir: &TreeNode, path: &Path, visit: &mut dyn FnMut(&Path, &TreeNode) -> Result<()>) -> Result<()> {
    if path.iter().count() > DEPTH_MAX {
        return Err(Error::TooLarge(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    for name in dir.names()? {
        if let Some(child) = dir.child(&name)?.filter(|child| child.kind().is_some()) {
            visit(&path.join(&name), &child)?;
            walk(&child, &path.join(&name), visit)?;
        }
    }
    Ok(())
}

fn write_node(parent: &OwnedFd, path: &Path, source: &TreeNode, (uid, gid): (u32, u32)) -> Result<()> {
    let node = Node { parent, name: path.file_name().unwrap_or_default() };
    let entry = source.entry(path)?;
    match node.stat()?.map(|stat| file_type(&stat)) {
        Some(FileType::Directory) if source.is_dir() => return Ok(()),
        Some(FileType::Directory) => return Err(Error::Config("it is a directory".into())),
        _ => node.remove()?,
    }
    let metadata = Metadata { uid, gid, mode: entry.metadata.mode & 0o1777, xattrs: Vec::new(), ..entry.metadata };
    match entry.kind {
        Kind::Directory => node.create_dir()?,
        Kind::Symlink => node.create_symlink(source.node().read_link()?.as_os_str())?,
        Kind::Fifo => node.create_special(FileType::Fifo, 0)?,
        Kind::File | Kind::HardLink => {
            let mut file = node.create_file()?;
            io::copy(&mut source.open()?, &mut file).context(|| "write".into())?;
            // By descriptor, because the directory's owner may replace the name.
            rustix::fs::fchown(&file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid))).context(|| "chown".into())?;
            rustix::fs::fchmod(&file, Mode::from_raw_mode(metadata.mode)).context(|| "chmod".into())?;
            return Ok(node.set_mtime(metadata.mtime)?);
        }
        Kind::CharDevice | Kind::BlockDevice => {
            return Err(Error::Config("it is a device, which only a tar archive can hold".into()));
        }
    }
    Ok(node.apply(&metadata, &mut BTreeSet::new())?)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn an_empty_file_takes_one_block_of_an_archive() {
        let dir = tempfile::tempdir().expect("a directory");
        for name in ["a", "b", "c"] {
            let file = std::fs::File::create(dir.path().join(name)).expect("a file");
            file.set_modified(UNIX_EPOCH + Duration::from_millis(1500)).expect("a time");
        }

        let mut archive = Vec::new();
        Tree(vec![dir.path().into()]).write_archive(&mut archive).expect("an archive");
        // Two blocks end the archive.
        assert_eq!(archive.len() / 512, 3 + 2);
    }
}
