//! Writes the files of a `COPY` into a layer directly, without a mount or a container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use coracle_host::Context;
use coracle_image::{Entry, ImageStore, Kind, LayerWriter, Metadata, Tree, TreeNode, extract_archive};

use super::copy::Input;
use super::files::Files;
use crate::error::invalid;
use crate::plan::{CopyStep, Mode};
use crate::{Error, Result};

/// The files of one source, as they are walked.
#[derive(Clone, Copy)]
struct Origin<'a> {
    files: &'a Files,
    /// For an archive, the directories that it has entries for. Others leave existing directories as they are.
    listed_dirs: Option<&'a BTreeSet<PathBuf>>,
}

/// Writes files on top of an image. Paths are relative to its root.
pub(super) struct Destination<'a> {
    writer: &'a mut LayerWriter,
    lower: &'a Tree,
    owner: Option<(u32, u32)>,
    mode: Option<&'a Mode>,
    /// Whether each written path is a directory. Other runtimes reject a layer that has a path twice.
    written: BTreeMap<PathBuf, bool>,
}

impl<'a> Destination<'a> {
    pub fn new(
        writer: &'a mut LayerWriter,
        lower: &'a Tree,
        owner: Option<(u32, u32)>,
        mode: Option<&'a Mode>,
    ) -> Self {
        Self { writer, lower, owner, mode, written: BTreeMap::new() }
    }

    pub fn copy_all(&mut self, store: &ImageStore, step: &CopyStep, inputs: &[Input<'_>]) -> Result<()> {
        let target = self.lower.resolve(&step.destination)?;
        let existing = self.lower.get(&target)?;
        if inputs.is_empty() && step.into_dir && existing.is_none() {
            return self.create_dirs(&target);
        }
        let into_dir = step.into_dir || existing.is_some_and(|node| node.is_dir()) || inputs.iter().any(Input::is_dir);
        let file_path = |name: &Path| if into_dir { target.join(name) } else { target.clone() };
        // Backwards, because the first entry for a path is kept and the last source must win.
        for input in inputs.iter().rev() {
            match input {
                Input::Heredoc { name, content } => {
                    self.create_file(&file_path(Path::new(name)), 0o644, content.len() as u64, content.as_bytes())?;
                }
                Input::Download { name, file, extracts } => {
                    let open = || File::open(file.path()).context(|| "read a download".into());
                    if !(*extracts && self.extract(store, &open()?, &target)?) {
                        let size = file.path().metadata().context(|| "read a download".into())?.len();
                        self.create_file(&file_path(Path::new(name)), 0o600, size, open()?)?;
                    }
                }
                Input::Local { files, found } | Input::Checkout { files, found, .. } => {
                    let node = files.node(&found.path)?;
                    let may_be_archive = step.extracts && node.kind() == Some(Kind::File);
                    if node.is_dir() {
                        self.create_top_dir(&target)?;
                        self.copy_contents(Origin { files, listed_dirs: None }, &found.path, &node, &target)?;
                    } else if !(may_be_archive && self.extract(store, &node.open()?, &target)?) {
                        self.copy_to(files, &found.path, &file_path(Path::new(&found.name)))?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Copies a file or a directory, so that `target` is the copy.
    pub fn copy_to(&mut self, files: &Files, source: &Path, target: &Path) -> Result<()> {
        self.create_dirs(target.parent().unwrap_or(target))?;
        let origin = Origin { files, listed_dirs: None };
        self.copy_node(origin, source, &files.node(source)?, target, self.lower.get(target)?)
    }

    /// Copies all these files to the root.
    pub fn copy_root(&mut self, files: &Files) -> Result<()> {
        let root = Path::new("");
        self.copy_contents(Origin { files, listed_dirs: None }, root, &files.node(root)?, root)
    }

    /// Returns `false` if the file is not an archive.
    fn extract(&mut self, store: &ImageStore, archive: &File, target: &Path) -> Result<bool> {
        let dir = store.temporary("extract");
        dir.create_dir()?;
        let Some(listed_dirs) = extract_archive(archive, dir.path())? else { return Ok(false) };
        let files = Files::extracted(dir.path());
        let root = Path::new("");
        self.copy_contents(
            Origin { files: &files, listed_dirs: Some(&listed_dirs) },
            root,
            &files.node(root)?,
            target,
        )?;
        Ok(true)
    }

    fn copy_contents(&mut self, origin: Origin<'_>, source: &Path, dir: &TreeNode, target: &Path) -> Result<()> {
        self.create_dirs(target)?;
        let existing = self.lower.get(target)?;
        origin.files.for_each_child(source, dir, |name, child| {
            let existing = existing.as_ref().map_or(Ok(None), |dir| dir.child(name.as_os_str()))?;
            self.copy_node(origin, &source.join(name), child, &target.join(name), existing)
        })
    }

    fn copy_node(
        &mut self,
        origin: Origin<'_>,
        source: &Path,
        node: &TreeNode,
        target: &Path,
        existing: Option<TreeNode>,
    ) -> Result<()> {
        let is_written = match self.written.get(target) {
            Some(is_dir) if !is_dir || !node.is_dir() => return Ok(()),
            written => written.is_some(),
        };
        let is_listed = origin.listed_dirs.is_some_and(|listed| !node.is_dir() || listed.contains(source));
        match (node.is_dir(), existing.as_ref().and_then(TreeNode::kind)) {
            // As with /lib, which is a symlink to usr/lib in many images.
            (true, Some(Kind::Symlink)) => {
                return self.copy_contents(origin, source, node, &self.lower.resolve(target)?);
            }
            // An entry of an archive replaces a file of another type, as in Docker.
            _ if is_listed => {}
            (true, Some(kind)) if kind != Kind::Directory => return Err(not_a_directory(target)),
            (false, Some(Kind::Directory)) => return Err(is_a_directory(target)),
            _ => {}
        }
        let is_implicit = origin.listed_dirs.is_some() && !is_listed;
        if !is_written && !is_implicit {
            let mut entry = node.entry(target)?;
            if let Some(owner) = self.owner.or(origin.files.is_context().then_some((0, 0))) {
                (entry.metadata.uid, entry.metadata.gid) = owner;
            }
            if entry.kind != Kind::Symlink {
                entry.metadata.mode = self.mode_for(entry.metadata.mode, node.is_dir());
            }
            self.writer.append_node(entry, node)?;
            self.written.insert(target.to_owned(), node.is_dir());
        }
        if node.is_dir() { self.copy_contents(origin, source, node, target) } else { Ok(()) }
    }

    /// Writes a directory and its parents: existing ones as they are, new ones with mode 0755.
    pub fn create_dirs(&mut self, path: &Path) -> Result<()> {
        let Some(parent) = path.parent() else { return Ok(()) };
        match self.written.get(path) {
            Some(true) => return Ok(()),
            Some(false) => return Err(not_a_directory(path)),
            None => self.create_dirs(parent)?,
        }
        let entry = match self.lower.get(path)? {
            Some(node) if node.is_dir() => node.entry(path)?,
            Some(_) => return Err(not_a_directory(path)),
            None => self.new_entry(Kind::Directory, path, 0o755),
        };
        self.written.insert(path.to_owned(), true);
        Ok(self.writer.append(&entry, 0, io::empty())?)
    }

    fn create_file(&mut self, path: &Path, default_mode: u32, size: u64, content: impl Read) -> Result<()> {
        self.create_dirs(path.parent().unwrap_or(path))?;
        if self.lower.get(path)?.is_some_and(|node| node.is_dir()) {
            return Err(is_a_directory(path));
        }
        if !self.written.contains_key(path) {
            self.written.insert(path.to_owned(), false);
            let entry = self.new_entry(Kind::File, path, self.mode_for(default_mode, false));
            self.writer.append(&entry, size, content)?;
        }
        Ok(())
    }

    /// Like [`Self::create_dirs`], for the destination of a directory: if it is new, `--chmod` applies to it.
    fn create_top_dir(&mut self, path: &Path) -> Result<()> {
        let Some(parent) = path.parent() else { return Ok(()) };
        if self.written.contains_key(path) || self.lower.get(path)?.is_some() {
            return self.create_dirs(path);
        }
        self.create_dirs(parent)?;
        self.written.insert(path.to_owned(), true);
        let entry = self.new_entry(Kind::Directory, path, self.mode_for(0o755, true));
        Ok(self.writer.append(&entry, 0, io::empty())?)
    }

    pub fn has_file(&self, path: &Path) -> bool {
        self.written.get(path) == Some(&false)
    }

    fn mode_for(&self, mode: u32, is_dir: bool) -> u32 {
        self.mode.map_or(mode, |change| change.apply(mode, is_dir))
    }

    fn new_entry(&self, kind: Kind, path: &Path, mode: u32) -> Entry {
        let (uid, gid) = self.owner.unwrap_or_default();
        let mut metadata = Metadata { uid, gid, mode, ..Metadata::default() };
        let now = jiff::Timestamp::now();
        metadata.mtime.tv_sec = now.as_second();
        metadata.mtime.tv_nsec = now.subsec_nanosecond().into();
        Entry { kind, path: path.as_os_str().as_bytes().to_vec(), link_target: Vec::new(), device: (0, 0), metadata }
    }
}

fn not_a_directory(path: &Path) -> Error {
    invalid!("/{} exists and is not a directory", path.display())
}

fn is_a_directory(path: &Path) -> Error {
    invalid!("cannot replace the directory /{} with a file", path.display())
}
