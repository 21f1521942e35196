//! The target for the passes of a volume that another node sends.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::time::SystemTime;

use coracle_volumes::internals::{pack_passes, unpack_passes};

use crate::confined::Confined;

/// Writes the input as a volume, and returns whether it is a whole one. Panics if anything outside the volume changes.
pub fn passes(data: &[u8]) -> bool {
    Confined::new().write(|dir| unpack_passes(data, dir).is_ok())
}

/// Returns a draft, and a last pass in which a file has changed, a file has moved and a directory has become a symlink.
pub(crate) fn seed() -> io::Result<Vec<u8>> {
    let root = tempfile::tempdir()?;
    let path = |name: &str| root.path().join(name);
    fs::create_dir(path("a"))?;
    for name in ["a/outside", "b", "c"] {
        fs::write(path(name), name)?;
        File::open(path(name))?.set_modified(SystemTime::UNIX_EPOCH)?;
    }

    pack_passes(root.path(), &|| {
        fs::write(path("b"), "changed")?;
        fs::rename(path("a/outside"), path("d"))?;
        fs::hard_link(path("d"), path("e"))?;
        fs::remove_dir(path("a"))?;
        symlink("..", path("a"))
    })
}
