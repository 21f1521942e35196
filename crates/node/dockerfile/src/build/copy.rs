//! Executes `COPY` and `ADD`: finds or downloads the sources, and adds their layer.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use coracle_host::Context;
use coracle_image::{Digest, Draft, History, Temporary};

use super::destination::Destination;
use super::files::{Files, Match};
use super::{Builder, Current, Event, cache_key, owner};
use crate::error::invalid;
use crate::pattern::{Ignore, clean, has_wildcard};
use crate::plan::{CopyStep, Source};
use crate::{Error, GitSource, Result};

/// A file or a directory that has been found or downloaded.
pub(super) enum Input<'a> {
    Local { files: Files, found: Match },
    Heredoc { name: &'a str, content: &'a str },
    Download { name: String, file: Temporary, extracts: bool },
    Checkout { files: Files, found: Match, commit: String, _dir: Temporary },
}

impl Builder<'_> {
    pub(super) fn copy(&self, step: &CopyStep, files: &Files, draft: &mut Draft, current: Current) -> Result<()> {
        let mut inputs = Vec::new();
        let excludes = Arc::new(Ignore::of(step.excludes.iter().map(String::as_str))?);
        for source in &step.sources {
            match source {
                Source::Path(path) if step.keeps_parents => inputs.extend(with_parents(path, files, &excludes)?),
                Source::Path(path) => inputs.extend(matches(path, files, &excludes)?),
                Source::Heredoc { name, content } => inputs.push(Input::Heredoc { name, content }),
                Source::Url { url, checksum, extracts } => {
                    let file = self.store.temporary("download");
                    self.backend_result(self.backend.download(url, checksum.as_ref(), file.create_file()?))?;
                    inputs.push(Input::Download { name: file_name_of(url), file, extracts: *extracts });
                }
                Source::Git(repository) => inputs.push(self.check_out(repository, &excludes)?),
            }
        }
        let fingerprints = inputs.iter().map(Input::fingerprint).collect::<Result<Vec<_>>>()?;
        let key = cache_key(&(step, fingerprints));
        let Some(_slot) = self.use_cache(draft, &current, &key)? else { return Ok(()) };
        let tree = draft.tree();
        let owner = step.chown.as_deref().map(|owner| owner::resolve(&tree, owner)).transpose()?;
        draft.add_layer(current.history, |writer| {
            let mut destination = Destination::new(writer, &tree, owner, step.chmod.as_ref());
            destination.copy_all(self.store, step, &inputs)?;
            if inputs.len() > 1 && destination.has_file(&tree.resolve(&step.destination)?) {
                let path = step.destination.display();
                self.backend.report(Event::Warning(&format!(
                    "/{path} is only the last of several sources: end the destination with a / to copy them all"
                )));
            }
            Ok::<_, Error>(Some(key))
        })
    }

    /// Returns an image that holds all these files and nothing else.
    pub(super) fn image_of(&self, files: &Files) -> Result<Draft> {
        let mut draft = self.store.draft(None)?;
        let empty = draft.tree();
        let root = Match { name: "".into(), path: "".into() };
        let key = files.fingerprint(&root)?;
        if !draft.add_cached(&History::default(), &key)? {
            draft.add_layer(History::default(), |writer| {
                Destination::new(writer, &empty, None, None).copy_root(files)?;
                Ok::<_, Error>(Some(key))
            })?;
        }
        Ok(draft)
    }

    fn check_out(&self, repository: &GitSource, excludes: &Arc<Ignore>) -> Result<Input<'static>> {
        let dir = self.store.temporary("git");
        dir.create_dir()?;
        let commit = self.backend_result(self.backend.check_out(repository, dir.path()))?;
        let files = Files::checkout(dir.path());
        let subdir = repository.subdir.to_string_lossy();
        let found = files.find(&subdir).ok().and_then(|mut all| all.pop());
        let found = found.ok_or_else(|| invalid!("commit {commit} has no directory {subdir}"))?;
        Ok(Input::Checkout { files: files.filtered(&found.path, excludes.clone()), found, commit, _dir: dir })
    }
}

/// Returns what a source names. `excludes` apply to the name of a file, and to the paths below a directory.
fn matches(source: &str, files: &Files, excludes: &Arc<Ignore>) -> Result<Vec<Input<'static>>> {
    let mut inputs = Vec::new();
    for found in files.find(source)? {
        if files.node(&found.path)?.is_dir() || !excludes.excludes(Path::new(&found.name)) {
            inputs.push(Input::Local { files: files.clone().filtered(&found.path, excludes.clone()), found });
        }
    }
    Ok(inputs)
}

/// Returns a source of `--parents` as the directory before its `/./`, in which only the rest is visible.
fn with_parents(source: &str, files: &Files, excludes: &Arc<Ignore>) -> Result<Vec<Input<'static>>> {
    let (pivot, pattern) = source.split_once("/./").unwrap_or(("", source));
    if !has_wildcard(source) {
        files.find(source)?;
        let parent = clean(Path::new(pattern)).parent().map(Path::to_owned).unwrap_or_default();
        let written = files.resolve(&clean(Path::new(pivot)))?.join(parent);
        let real = files.resolve(&written)?;
        if real != written {
            return Err(invalid!(
                "--parents does not follow the symlink in {source:?}: name it below /{}",
                real.display()
            ));
        }
    }
    let pattern = format!("!{}", clean(Path::new(pattern)).display());
    let only = Arc::new(if pattern == "!" { Ignore::default() } else { Ignore::of(["**", pattern.as_str()])? });
    let mut inputs = Vec::new();
    for found in files.find(pivot)? {
        if files.node(&found.path)?.is_dir() {
            let files = files.clone().filtered(&found.path, only.clone()).filtered(&found.path, excludes.clone());
            inputs.push(Input::Local { files, found });
        }
    }
    Ok(inputs)
}

fn file_name_of(url: &str) -> String {
    let path = url.split(['?', '#']).next().unwrap_or_default().splitn(4, '/').nth(3).unwrap_or_default();
    let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    path.split('/').rfind(|name| !["", ".", ".."].contains(name)).unwrap_or("__unnamed__").to_owned()
}

impl Input<'_> {
    fn fingerprint(&self) -> Result<Digest> {
        match self {
            Self::Local { files, found } => files.fingerprint(found),
            Self::Heredoc { content, .. } => Ok(Digest::of(content.as_bytes())),
            Self::Checkout { commit, .. } => Ok(Digest::of(commit.as_bytes())),
            Self::Download { file, .. } => {
                Ok(File::open(file.path()).and_then(Digest::of_stream).context(|| "read a download".into())?)
            }
        }
    }

    pub fn is_dir(&self) -> bool {
        matches!(self, Self::Local { files, found } | Self::Checkout { files, found, .. }
            if files.node(&found.path).is_ok_and(|node| node.is_dir()))
    }
}
