//! Copies what a build reads of a local directory, so that all its steps see one version.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_host::Context as _;
use coracle_image::{ImageStore, Kind, Tree, TreeCopy, TreeNode};

use super::{Files, Origin};
use crate::Result;
use crate::pattern::has_wildcard;

/// The copy has the permissions of the context, so it is inside a private directory.
const ROOT: &str = "files";

struct Snapshot<'a> {
    files: &'a Files,
    copy: TreeCopy,
    /// What `add_route` has visited.
    passed: BTreeSet<PathBuf>,
    /// The store's temporary files, if they are in the context. The copy is among them.
    skipped: Option<&'a Path>,
    check_canceled: &'a dyn Fn() -> Result<()>,
}

impl Files {
    /// Returns a copy of `paths` and of what their symlinks lead to, or of everything if there are no paths.
    pub fn snapshot(
        self,
        store: &ImageStore,
        paths: &[String],
        check_canceled: &dyn Fn() -> Result<()>,
    ) -> Result<Self> {
        let dir = store.temporary("context");
        dir.create_dir()?;
        let temporary = dir.path().join("..").canonicalize().context(|| format!("open {}", dir.path().display()))?;
        // An archive or a repository that was unpacked for this build does not change.
        let Some(original) = self.tree.0.first().filter(|root| !root.starts_with(&temporary)).cloned() else {
            return Ok(self);
        };

        let skipped = temporary.strip_prefix(&original).ok();
        let mut snapshot = Snapshot {
            files: &self,
            copy: TreeCopy::new(dir.path())?,
            passed: BTreeSet::new(),
            skipped,
            check_canceled,
        };
        snapshot.add(Path::new(""), &self.node(Path::new(""))?)?;
        for source in paths.iter().map(String::as_str).chain(paths.is_empty().then_some("")) {
            snapshot.add_source(source)?;
        }
        snapshot.copy.finish()?;

        let tree = Tree(vec![dir.path().join(ROOT)]);
        Ok(Self { tree, origin: Origin::Snapshot { original, _dir: Arc::new(dir) }, ..self })
    }
}

impl Snapshot<'_> {
    fn add_source(&mut self, source: &str) -> Result<()> {
        let mut paths = vec![PathBuf::from(source)];
        if has_wildcard(source) {
            paths.extend(self.files.expand(Path::new(source))?);
        }

        for path in paths {
            // This fails for a chain of symlinks that is too long, and so bounds the recursion of `add_route`.
            let found = self.files.follow(&path)?;
            self.add_route(&path)?;
            if let Some(found) = found {
                self.add_tree(&found.path, &self.files.node(&found.path)?)?;
            }
        }
        Ok(())
    }

    /// Copies the directories and symlinks that the resolution of `path` passes.
    fn add_route(&mut self, path: &Path) -> Result<()> {
        let mut parent = PathBuf::new();
        for component in path {
            let next = parent.join(component);
            if let Some(node) = self.files.tree.get(&next)?
                && matches!(node.kind(), Some(Kind::Directory | Kind::Symlink))
                && self.passed.insert(next.clone())
            {
                self.add(&next, &node)?;
                if !node.is_dir() {
                    self.add_route(&parent.join(OsStr::from_bytes(&node.entry(&next)?.link_target)))?;
                }
            }
            parent = self.files.resolve(&next)?;
        }
        Ok(())
    }

    fn add_tree(&mut self, path: &Path, node: &TreeNode) -> Result<()> {
        self.add(path, node)?;
        if self.skipped == Some(path) {
            return Ok(());
        }
        self.files.for_each_child(path, node, |name, child| self.add_tree(&path.join(name), child))
    }

    fn add(&mut self, path: &Path, node: &TreeNode) -> Result<()> {
        (self.check_canceled)()?;
        let added = self.copy.add(&Path::new(ROOT).join(path), node);
        Ok(added.map_err(|error| error.during(&format!("copy {path:?} of the build context")))?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn keeps_one_version_of_the_sources_and_of_what_their_links_lead_to() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path| dir.path().join(path);
        for name in ["app", "real", "unused"] {
            fs::create_dir(at(name)).unwrap();
        }
        symlink("../alias/code", at("app/link")).unwrap();
        symlink("/real", at("alias")).unwrap();
        let store = ImageStore::open(coracle_image::Config { dir: at("store"), ..Default::default() }).unwrap();

        for paths in [vec!["app".to_owned(), "app/l*".to_owned()], Vec::new()] {
            fs::write(at("real/code"), "release").unwrap();
            let files = Files::context(Some(dir.path()), None).unwrap().snapshot(&store, &paths, &|| Ok(())).unwrap();
            fs::write(at("real/code"), "experiment").unwrap();

            let found = files.find("app/[l]ink").unwrap().remove(0);
            assert_eq!(std::io::read_to_string(files.node(&found.path).unwrap().open().unwrap()).unwrap(), "release");
            assert_eq!(files.find("unused").is_ok(), paths.is_empty());
            assert!(files.find("store/tmp/*").unwrap().is_empty());
        }
    }
}
