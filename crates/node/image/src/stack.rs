//! Looks paths up in a stack of unpacked layers as overlayfs would, without mounting them.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use coracle_host::{Context, Result, fs as host_fs};
use rustix::fs::{FileType, Stat};
use rustix::io::Errno;

use crate::inode::{Node, file_type, is_whiteout};

/// Source: linux/namei.h `MAXSYMLINKS`.
const SYMLINKS_MAX: usize = 40;

/// The directories of layers, the lowest first.
#[derive(Clone, Copy)]
pub(crate) struct Stack<'a>(pub &'a [PathBuf]);

/// A file that is visible in a stack.
pub(crate) struct Found {
    /// The index of the layer that has it.
    pub layer: usize,
    pub stat: Stat,
    parent: OwnedFd,
    name: OsString,
}

impl Found {
    pub fn node(&self) -> Node<'_> {
        Node { parent: &self.parent, name: &self.name }
    }
}

impl Stack<'_> {
    /// Finds a relative path that has no symlinks, `.` or `..` among its parents.
    pub fn find(&self, path: &Path) -> Result<Option<Found>> {
        for (layer, dir) in self.0.iter().enumerate().rev() {
            let mut parent = host_fs::open_dir(dir)?;
            let mut opaque = false;
            let mut names = path.iter().peekable();
            while let Some(name) = names.next() {
                let node = Node { parent: &parent, name };
                match node.stat()? {
                    None if opaque => return Ok(None),
                    None => break,
                    Some(stat) if names.peek().is_none() => {
                        return Ok((!is_whiteout(&stat)).then(|| Found { layer, stat, parent, name: name.to_owned() }));
                    }
                    Some(stat) if file_type(&stat) != FileType::Directory => return Ok(None),
                    Some(_) => {
                        opaque |= node.is_opaque();
                        parent = node.open_dir()?;
                    }
                }
            }
        }
        Ok(None)
    }

    /// Resolves the symlinks in a path as if the stack were the root directory. What does not exist is kept as it is.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf> {
        let mut resolved = PathBuf::new();
        let mut rest = path.to_owned();
        let mut symlinks = 0;
        loop {
            let mut components = rest.components();
            let Some(component) = components.next() else { return Ok(resolved) };
            let mut next = components.as_path().to_owned();
            match component {
                Component::RootDir => resolved.clear(),
                Component::ParentDir => _ = resolved.pop(),
                Component::CurDir | Component::Prefix(_) => {}
                Component::Normal(name) => match self.find(&resolved.join(name))? {
                    Some(found) if file_type(&found.stat) == FileType::Symlink => {
                        symlinks += 1;
                        if symlinks > SYMLINKS_MAX {
                            return Err(Errno::LOOP).context(|| format!("resolve {}", path.display()));
                        }
                        next = found.node().read_link()?.join(next);
                    }
                    _ => resolved.push(name),
                },
            }
            rest = next;
        }
    }
}
