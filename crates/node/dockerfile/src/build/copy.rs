//! Executes `COPY` and `ADD` by writing a layer directly, without a mount or a container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use coracle_host::Context;
use coracle_image::{
    Digest, Draft, Entry, History, ImageStore, Kind, LayerWriter, Metadata, Temporary, Tree, TreeNode, extract_archive,
};

use super::files::{Files, Match};
use super::{Builder, cache_key, owner};
use crate::error::invalid;
use crate::plan::{CopyStep, Source};
use crate::{Error, Result};

/// A source that has been found or downloaded.
enum Input<'a> {
    Matches(Vec<Match>),
    Heredoc { name: &'a str, content: &'a str },
    Download { name: &'a str, file: Temporary },
}

impl Builder<'_> {
    pub(super) fn copy(&mut self, step: &CopyStep, files: &Files, draft: &mut Draft, history: History) -> Result<()> {
        let inputs = step.sources.iter().map(|source| self.fetch(source, files)).collect::<Result<Vec<_>>>()?;
        let current_key = || {
            let fingerprints = inputs.iter().map(|input| input.fingerprint(files)).collect::<Result<Vec<_>>>()?;
            Result::Ok(cache_key(&(step, fingerprints)))
        };
        let key = current_key()?;
        if self.use_cache(draft, &history, &key)? {
            return Ok(());
        }
        let tree = draft.tree();
        let owner = step.chown.as_deref().map(|owner| owner::resolve(&tree, owner)).transpose()?;
        draft.add_layer(history, |writer| {
            Destination::new(writer, &tree, owner, step.chmod).copy_all(self.store, step, files, &inputs)?;
            // A file that was saved meanwhile must not be cached under its earlier content.
            Ok::<_, Error>((!files.is_context() || current_key()? == key).then_some(key))
        })
    }

    fn fetch<'a>(&mut self, source: &'a Source, files: &Files) -> Result<Input<'a>> {
        Ok(match source {
            Source::Path(path) => Input::Matches(files.find(path)?),
            Source::Heredoc { name, content } => Input::Heredoc { name, content },
            Source::Url { url, checksum } => {
                let file = self.store.temporary("download");
                self.backend.download(url, checksum.as_ref(), file.create_file()?).map_err(Error::Backend)?;
                let segments = url.split(['?', '#']).next().unwrap_or_default().split('/').skip(3);
                let name = segments.filter(|name| !["", ".", ".."].contains(name)).last().unwrap_or("__unnamed__");
                Input::Download { name, file }
            }
        })
    }
}

impl Input<'_> {
    fn fingerprint(&self, files: &Files) -> Result<Digest> {
        match self {
            Self::Matches(matches) => files.fingerprint(matches),
            Self::Heredoc { content, .. } => Ok(Digest::of(content.as_bytes())),
            Self::Download { file, .. } => {
                Ok(File::open(file.path()).and_then(Digest::of_stream).context(|| "read a download".into())?)
            }
        }
    }
}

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
    mode: Option<u32>,
    /// Whether each written path is a directory. Other runtimes reject a layer that has a path twice.
    written: BTreeMap<PathBuf, bool>,
}

impl<'a> Destination<'a> {
    pub fn new(writer: &'a mut LayerWriter, lower: &'a Tree, owner: Option<(u32, u32)>, mode: Option<u32>) -> Self {
        Self { writer, lower, owner, mode, written: BTreeMap::new() }
    }

    fn copy_all(&mut self, store: &ImageStore, step: &CopyStep, files: &Files, inputs: &[Input<'_>]) -> Result<()> {
        let target = self.lower.resolve(&step.destination)?;
        let into_dir = step.into_dir || self.lower.get(&target)?.is_some_and(|node| node.is_dir());
        let count: usize = inputs.iter().map(|it| if let Input::Matches(all) = it { all.len() } else { 1 }).sum();
        let file_path = |name: &Path| match into_dir {
            true => Ok(target.join(name)),
            false if count == 1 => Ok(target.clone()),
            false => Err(invalid!("with several source files, the destination must be a directory and end with a /")),
        };
        // Backwards, because the first entry for a path is kept and the last source must win.
        for input in inputs.iter().rev() {
            match input {
                Input::Heredoc { name, content } => {
                    self.create_file(&file_path(Path::new(name))?, 0o644, content.len() as u64, content.as_bytes())?;
                }
                Input::Download { name, file } => {
                    let opened = File::open(file.path()).and_then(|file| Ok((file.metadata()?.len(), file)));
                    let (size, file) = opened.context(|| "read a download".into())?;
                    self.create_file(&file_path(Path::new(name))?, 0o600, size, file)?;
                }
                Input::Matches(matches) => {
                    for Match { name, path } in matches.iter().rev() {
                        let node = files.node(path)?;
                        if node.is_dir() {
                            self.copy_contents(Origin { files, listed_dirs: None }, path, &node, &target)?;
                        } else if !(step.extracts && self.extract(store, &node, &target)?) {
                            self.copy_to(files, path, &file_path(Path::new(name))?)?;
                        }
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

    /// Returns `false` if the file is not an archive.
    fn extract(&mut self, store: &ImageStore, archive: &TreeNode, target: &Path) -> Result<bool> {
        if archive.kind() != Some(Kind::File) {
            return Ok(false);
        }
        let dir = store.temporary("extract");
        dir.create_dir()?;
        let Some(listed_dirs) = extract_archive(&archive.open()?, dir.path())? else { return Ok(false) };
        let (files, root) = (Files::extracted(dir.path()), Path::new(""));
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
        match (node.is_dir(), existing.as_ref().and_then(TreeNode::kind)) {
            // As with /lib, which is a symlink to usr/lib in many images.
            (true, Some(Kind::Symlink)) => {
                return self.copy_contents(origin, source, node, &self.lower.resolve(target)?);
            }
            (true, Some(kind)) if kind != Kind::Directory => return Err(not_a_directory(target)),
            (false, Some(Kind::Directory)) => return Err(is_a_directory(target)),
            _ => {}
        }
        let is_implicit = node.is_dir() && origin.listed_dirs.is_some_and(|listed| !listed.contains(source));
        if !is_written && !is_implicit {
            let mut entry = node.entry(target)?;
            if let Some(owner) = self.owner.or(origin.files.is_context().then_some((0, 0))) {
                (entry.metadata.uid, entry.metadata.gid) = owner;
            }
            entry.metadata.mode = self.mode.filter(|_| entry.kind != Kind::Symlink).unwrap_or(entry.metadata.mode);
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
            let entry = self.new_entry(Kind::File, path, self.mode.unwrap_or(default_mode));
            self.writer.append(&entry, size, content)?;
        }
        Ok(())
    }

    fn new_entry(&self, kind: Kind, path: &Path, mode: u32) -> Entry {
        let (uid, gid) = self.owner.unwrap_or_default();
        let mut metadata = Metadata { uid, gid, mode, ..Metadata::default() };
        metadata.mtime.tv_sec = jiff::Timestamp::now().as_second();
        Entry { kind, path: path.as_os_str().as_bytes().to_vec(), link_target: Vec::new(), device: (0, 0), metadata }
    }
}

fn not_a_directory(path: &Path) -> Error {
    invalid!("/{} exists and is not a directory", path.display())
}

fn is_a_directory(path: &Path) -> Error {
    invalid!("cannot replace the directory /{} with a file", path.display())
}
