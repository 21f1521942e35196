//! Checks that a decoder which writes files stays in its directory.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use tempfile::TempDir;

const BYTES_MAX: u64 = 16 << 20;

/// A temporary directory with the file `outside`, which the seeds try to reach as `../outside`.
pub(crate) struct Confined(TempDir);

impl Confined {
    pub fn new() -> Self {
        let root = tempfile::tempdir().expect("a directory");
        std::fs::write(root.path().join("outside"), "outside").expect("a file");
        Self(root)
    }

    /// Calls `write` with a new directory. Panics if it changes anything outside, or takes far more space than any input has.
    pub fn write<T>(&self, write: impl FnOnce(&Path) -> T) -> T {
        let root = self.0.path();
        let count = || root.read_dir().expect("a directory").count();
        let state = || {
            let outside = root.join("outside").symlink_metadata().ok();
            outside.map(|it| (it.mode(), it.nlink(), it.len(), it.ctime(), it.ctime_nsec()))
        };
        let dir = root.join((count() - 1).to_string());
        std::fs::create_dir(&dir).expect("a directory");
        let count_before = count();
        let state_before = state();

        let result = write(&dir);

        assert_eq!(state(), state_before, "a file outside the directory has changed");
        assert_eq!(count(), count_before, "a file was created outside");
        let files = dir.read_dir().into_iter().flatten().flatten();
        let blocks: u64 = files.filter_map(|file| Some(file.metadata().ok()?.blocks())).sum();
        assert!(blocks * 512 < BYTES_MAX, "the files take {blocks} blocks");
        result
    }
}
