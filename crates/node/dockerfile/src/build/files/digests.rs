//! Remembers the digests of the files in the copy of a context, so that the next build need not read them.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use coracle_image::{Digest, TreeNode};
use coracle_tasks::locked;

use crate::Result;

/// Each line has the version of a file and its digest.
const FILE: &str = "digests-1";

/// Digests by [`TreeNode::version`]. The ones that this build has used are saved on drop.
pub(super) struct Digests {
    path: PathBuf,
    earlier: HashMap<String, Digest>,
    used: Mutex<HashMap<String, Digest>>,
}

impl Digests {
    /// Reads the digests that are kept beside a copy. A line that is missing or cut short is a cache miss.
    pub fn beside(copy: &Path) -> Self {
        let path = copy.with_file_name(FILE);
        let text = std::fs::read_to_string(&path).ok();
        let pairs = text.iter().flat_map(|text| text.lines()).filter_map(|line| line.split_once(' '));
        let earlier =
            pairs.filter_map(|(version, digest)| Some((version.to_owned(), Digest::parse(digest).ok()?))).collect();
        Self { path, earlier, used: Mutex::default() }
    }

    /// Returns the digest of a file, and calls `read` only if it is not known.
    pub fn of(&self, file: &TreeNode, read: &dyn Fn() -> Result<Digest>) -> Result<Digest> {
        let find = |version| self.earlier.get(&version).cloned().or_else(|| locked(&self.used).get(&version).cloned());
        let digest = file.version().and_then(find).map_or_else(read, Ok)?;
        // A new file may have got its version while it was read. Nothing writes to the copy during a build.
        locked(&self.used).extend(file.version().map(|version| (version, digest.clone())));
        Ok(digest)
    }
}

impl Drop for Digests {
    fn drop(&mut self) {
        let used = locked(&self.used);
        if used.keys().any(|version| !self.earlier.contains_key(version)) {
            let lines: Vec<_> = used.iter().map(|(version, digest)| format!("{version} {digest}\n")).collect();
            // After a failure, the next build reads the files again.
            std::fs::write(&self.path, lines.concat()).ok();
        }
    }
}
