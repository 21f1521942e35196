//! Copies what a build reads of a local directory, so that all its steps see one version.
//!
//! The copy stays in the build cache, and the next build updates only the files that have changed.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_host::fs as host_fs;
use coracle_image::{ImageStore, Kind, Tree, TreeCopy, TreeNode};

use super::{Digests, Files, Origin};
use crate::Result;
use crate::pattern::has_wildcard;

/// The copy has the permissions of the context, so it is inside a private directory.
const ROOT: &str = "files";

struct Snapshot<'a> {
    files: &'a Files,
    copy: TreeCopy,
    /// What `add_route` has visited.
    passed: BTreeSet<PathBuf>,
    /// The store's directories for copies, if they are in the context.
    skipped: Vec<&'a Path>,
    check_canceled: &'a dyn Fn() -> Result<()>,
}

impl Files {
    /// Returns a copy of `paths` and of what their symlinks lead to, or of everything if there are no paths.
    /// With `no_cache`, nothing of an earlier copy is kept.
    pub fn snapshot(
        self,
        store: &ImageStore,
        paths: &[String],
        no_cache: bool,
        check_canceled: &dyn Fn() -> Result<()>,
    ) -> Result<Self> {
        let [temporary, cached] = store.context_dirs()?;
        // An archive or a repository that was unpacked for this build does not change.
        let Some(original) = self.tree.0.first().filter(|root| !root.starts_with(&temporary)).cloned() else {
            return Ok(self);
        };

        let cache = store.context_cache(&format!("local {original:?} {paths:?}"))?;
        let (dir, owner): (_, Arc<dyn Send + Sync>) = match cache.filter(|_| TreeCopy::is_worth_keeping(&original)) {
            Some(cache) => (cache.path().to_owned(), Arc::new(cache)),
            // Another build is reading the cached copy, or no later build could use it.
            None => {
                let own = store.temporary("context");
                (own.path().to_owned(), Arc::new(own))
            }
        };
        if no_cache {
            host_fs::remove_all(&dir)?;
        }

        let skipped = [&temporary, &cached].into_iter().filter_map(|dir| dir.strip_prefix(&original).ok()).collect();
        let snapshot =
            Snapshot { files: &self, copy: TreeCopy::open(&dir)?, passed: BTreeSet::new(), skipped, check_canceled };
        // Half a copy is useless, and may have filled the disk. The first error is the one to report.
        snapshot.take(paths).inspect_err(|_| drop(host_fs::remove_all(&dir)))?;

        let root = dir.join(ROOT);
        let digests = Some(Arc::new(Digests::beside(&root)));
        Ok(Self { tree: Tree(vec![root]), digests, origin: Origin::Snapshot { original, _owner: owner }, ..self })
    }
}

impl Snapshot<'_> {
    fn take(mut self, paths: &[String]) -> Result<()> {
        self.add(Path::new(""), &self.files.node(Path::new(""))?)?;
        for source in paths.iter().map(String::as_str).chain(paths.is_empty().then_some("")) {
            self.add_source(source)?;
        }
        Ok(self.copy.finish()?)
    }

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
        if self.skipped.contains(&path) {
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

    fn await_version(files: &Files, path: &str) -> String {
        let began = std::time::Instant::now();
        loop {
            if let Some(version) = files.node(Path::new(path)).unwrap().version() {
                return version;
            }
            assert!(began.elapsed().as_secs() < 60, "{path} has no version");
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_later_build_copies_and_reads_only_what_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path| dir.path().join("context").join(path);
        fs::create_dir_all(at("dir")).unwrap();
        for name in ["same", "removed", "file", "dir/inner", "edited"] {
            fs::write(at(name), "old").unwrap();
        }
        let store =
            ImageStore::open(coracle_image::Config { dir: dir.path().join("store"), ..Default::default() }).unwrap();
        let context = Files::context(Some(&at("")), None).unwrap();
        let snapshot = |no_cache| context.clone().snapshot(&store, &[], no_cache, &|| Ok(())).unwrap();
        let fingerprint = |files: &Files| files.fingerprint(&files.find(".").unwrap()[0]).unwrap();
        await_version(&context, "edited");
        let first = snapshot(false);
        let copied = await_version(&first, "same");
        let before = fingerprint(&first);

        // The edit keeps the size and the modification time.
        let modified = at("edited").metadata().unwrap().modified().unwrap();
        fs::write(at("edited"), "new").unwrap();
        fs::File::open(at("edited")).unwrap().set_modified(modified).unwrap();
        fs::remove_file(at("removed")).unwrap();
        for (from, to) in [("file", "aside"), ("dir", "file"), ("aside", "dir")] {
            fs::rename(at(from), at(to)).unwrap();
        }
        await_version(&context, "edited");
        assert_eq!(fingerprint(&snapshot(false)), fingerprint(&context), "a concurrent build");
        assert_eq!(fingerprint(&first), before);
        drop(first);

        let second = snapshot(false);
        let is_kept = TreeCopy::is_worth_keeping(dir.path());
        assert_eq!(await_version(&second, "same") == copied, is_kept);
        let same = second.node(Path::new("same")).unwrap();
        let digest = second.digests.as_ref().unwrap().of(&same, &|| Err(crate::error::invalid!("read again")));
        assert_eq!(digest.is_ok(), is_kept);
        assert_eq!(fingerprint(&second), fingerprint(&context));
        drop(second);
        assert_ne!(await_version(&snapshot(true), "same"), copied);
    }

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
            let files =
                Files::context(Some(dir.path()), None).unwrap().snapshot(&store, &paths, false, &|| Ok(())).unwrap();
            fs::write(at("real/code"), "experiment").unwrap();

            let found = files.find("app/[l]ink").unwrap().remove(0);
            assert_eq!(std::io::read_to_string(files.node(&found.path).unwrap().open().unwrap()).unwrap(), "release");
            assert_eq!(files.find("unused").is_ok(), paths.is_empty());
            assert!(files.find("store/cache/mounts/*").unwrap().is_empty());
        }
    }
}
