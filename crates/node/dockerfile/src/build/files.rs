//! The files that `COPY` and bind mounts read: the build context, a stage or an image.

mod digests;
mod snapshot;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_host::Context;
use coracle_image::{Digest, Draft, Kind, Metadata, Tree, TreeNode};

use self::digests::Digests;
use super::cache_key;
use crate::Result;
use crate::error::invalid;
use crate::parse::decode;
use crate::pattern::{Ignore, clean, compile, has_wildcard};

/// Each level of directories takes a stack frame and open files.
const DEPTH_MAX: usize = 200;

#[derive(Clone)]
pub(super) struct Files {
    tree: Tree,
    ignore: Arc<Ignore>,
    /// Further rules, each for the paths below a directory.
    filters: Vec<(PathBuf, Arc<Ignore>)>,
    /// Comes before `origin`, so that it is saved while the copy is still locked.
    digests: Option<Arc<Digests>>,
    origin: Origin,
}

#[derive(Clone)]
enum Origin {
    Context,
    /// The copy of a context in the directory `original`.
    Snapshot {
        original: PathBuf,
        /// Locks the copy, or removes a temporary one.
        _owner: Arc<dyn Send + Sync>,
    },
    Image {
        name: String,
    },
}

/// A file or directory that a source names.
pub(super) struct Match {
    /// Its own name, or that of the symlink to it.
    pub name: OsString,
    /// Without symlinks.
    pub path: PathBuf,
}

impl Files {
    pub fn context(dir: Option<&Path>, ignore_file: Option<&Path>) -> Result<Self> {
        let open = |dir: &Path| dir.canonicalize().context(|| format!("open the build context {}", dir.display()));
        let tree = Tree(dir.map(open).transpose()?.into_iter().collect());
        let mut ignore = Ignore::default();
        for path in ignore_file.map(Path::to_owned).into_iter().chain(dir.map(|dir| dir.join(".dockerignore"))) {
            if path.is_file() {
                let text = decode(&std::fs::read(&path).context(|| format!("read {}", path.display()))?);
                ignore = Ignore::parse(&path.display().to_string(), &text)?;
                break;
            }
        }
        Ok(Self { tree, ignore: Arc::new(ignore), filters: Vec::new(), digests: None, origin: Origin::Context })
    }

    pub fn image(name: &str, draft: &Draft) -> Self {
        let origin = Origin::Image { name: name.to_owned() };
        Self { tree: draft.tree(), ignore: Arc::default(), filters: Vec::new(), digests: None, origin }
    }

    /// Returns all files of a directory, with their owners.
    pub fn extracted(dir: &Path) -> Self {
        let origin = Origin::Image { name: "the archive".to_owned() };
        Self { tree: Tree(vec![dir.to_owned()]), ignore: Arc::default(), filters: Vec::new(), digests: None, origin }
    }

    /// Returns the files of a Git checkout, to which no `.dockerignore` applies.
    pub fn checkout(dir: &Path) -> Self {
        Self { origin: Origin::Context, ..Self::extracted(dir) }
    }

    /// Returns the copy of a client's context, which only this build writes to.
    pub fn received(dir: &Path, ignore: Ignore) -> Self {
        Self { ignore: Arc::new(ignore), digests: Some(Arc::new(Digests::beside(dir))), ..Self::checkout(dir) }
    }

    /// Hides what `rules` exclude below the directory `dir`.
    pub fn filtered(mut self, dir: &Path, rules: Arc<Ignore>) -> Self {
        self.filters.push((dir.to_owned(), rules));
        self
    }

    /// Whether these are the files of `scratch` or of no context, which have not even a root.
    pub fn is_empty(&self) -> bool {
        self.tree.0.is_empty()
    }

    /// Files of the context belong to root in an image; others keep their owner.
    pub fn is_context(&self) -> bool {
        !matches!(self.origin, Origin::Image { .. })
    }

    /// Returns what a source names. A wildcard may match nothing, and `..` stops at the root.
    pub fn find(&self, source: &str) -> Result<Vec<Match>> {
        let cleaned = clean(Path::new(source));
        // A name such as `[id].js` stands for itself if the file exists.
        if let Some(found) = self.follow(&cleaned)? {
            return Ok(vec![found]);
        } else if cleaned.as_os_str().is_empty() {
            return Ok(Vec::new());
        } else if !has_wildcard(source) {
            return Err(match &self.origin {
                Origin::Image { name } => invalid!("{source:?} not found in {name}"),
                _ if self.ignore.excludes(&self.tree.resolve(&cleaned)?) || self.ignore.excludes(&cleaned) => {
                    invalid!("{source:?} not found in the build context: .dockerignore excludes it")
                }
                _ if source.starts_with("../") => {
                    invalid!("{source:?} is outside the build context: choose a context that contains it")
                }
                _ if self.leads_out(&cleaned) => {
                    invalid!("{cleaned:?} leads through a symlink out of the build context: copy the file into it")
                }
                _ => invalid!("{source:?} not found in the build context"),
            });
        }
        self.expand(&cleaned)?.iter().filter_map(|path| self.follow(path).transpose()).collect()
    }

    /// Returns the paths that match, with their symlinks.
    fn expand(&self, wildcards: &Path) -> Result<Vec<PathBuf>> {
        let mut paths = vec![PathBuf::new()];
        for component in wildcards {
            let pattern = compile(&component.to_string_lossy())?;
            let mut matched = Vec::new();
            for path in &paths {
                let Some(dir) = self.tree.get(&self.tree.resolve(path)?)? else { continue };
                let names = dir.names()?.into_iter().filter(|name| pattern.is_match(&name.to_string_lossy()));
                matched.extend(names.map(|name| path.join(name)));
            }
            paths = matched;
        }
        Ok(paths)
    }

    fn leads_out(&self, path: &Path) -> bool {
        let root = match &self.origin {
            Origin::Snapshot { original, .. } => Some(original),
            _ => self.tree.0.first(),
        };
        root.is_some_and(|root| root.join(path).canonicalize().is_ok_and(|it| !it.starts_with(root)))
    }

    fn follow(&self, path: &Path) -> Result<Option<Match>> {
        let resolved = self.tree.resolve(path)?;
        if resolved != path && self.ignore.excludes(path) {
            return Ok(None);
        }
        let Some(node) = self.tree.get(&resolved)? else { return Ok(None) };
        let name = path.file_name().unwrap_or_default().to_owned();
        Ok(self.is_visible(&resolved, &node)?.then_some(Match { name, path: resolved }))
    }

    /// Resolves the symlinks in a path.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf> {
        Ok(self.tree.resolve(path)?)
    }

    pub fn node(&self, path: &Path) -> Result<TreeNode> {
        self.tree.get(path)?.ok_or_else(|| invalid!("{path:?} was removed during the build"))
    }

    /// Calls `visit` with the name and node of each entry of a directory that is not ignored.
    pub fn for_each_child(
        &self,
        path: &Path,
        dir: &TreeNode,
        mut visit: impl FnMut(&Path, &TreeNode) -> Result<()>,
    ) -> Result<()> {
        if path.iter().count() > DEPTH_MAX {
            return Err(invalid!("directories are nested more than {DEPTH_MAX} levels deep"));
        }
        for name in dir.names()? {
            if let Some(child) = dir.child(&name)?
                && self.is_visible(&path.join(&name), &child)?
            {
                visit(Path::new(&name), &child)?;
            }
        }
        Ok(())
    }

    fn is_visible(&self, path: &Path, node: &TreeNode) -> Result<bool> {
        let filters = self.filters.iter().filter_map(|(dir, rules)| Some((path.strip_prefix(dir).ok()?, rules)));
        let mut excluding =
            filters.chain([(path, &self.ignore)]).filter(|(path, rules)| rules.excludes(path)).peekable();
        if excluding.peek().is_none() {
            return Ok(node.kind().is_some());
        }
        let mut has_exception = false;
        if node.is_dir() && excluding.all(|(path, rules)| rules.may_include_below(path)) {
            self.for_each_child(path, node, |_, _| {
                has_exception = true;
                Ok(())
            })?;
        }
        Ok(has_exception)
    }

    /// Hashes all files of a match. The result changes when names, contents or permissions do, but not with times.
    pub fn fingerprint(&self, Match { name, path }: &Match) -> Result<Digest> {
        Ok(cache_key(&(name, self.fingerprint_node(path, &self.node(path)?)?)))
    }

    fn fingerprint_node(&self, path: &Path, node: &TreeNode) -> Result<Digest> {
        let entry = node.entry(path)?;
        let mut content = Vec::new();
        if entry.kind == Kind::File {
            let read = || Ok(Digest::of_stream(node.open()?).context(|| format!("read {}", path.display()))?);
            content.push(self.digests.as_ref().map_or_else(read, |digests| digests.of(node, &read))?);
        }
        self.for_each_child(path, node, |name, child| {
            content.push(self.fingerprint_node(&path.join(name), child)?);
            Ok(())
        })?;
        let Metadata { uid, gid, mode, xattrs, .. } = entry.metadata;
        let owner = (!self.is_context()).then_some((uid, gid));
        Ok(cache_key(&(path, entry.kind, entry.link_target, entry.device, owner, mode, xattrs, content)))
    }
}
