//! Renames that overwrite nothing, also where `renameat2` takes no flags, as on NFS and most of FUSE.

use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

/// Renames a file or a directory, which appears in one step. Fails with `AlreadyExists` if anything is at `to`.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    if rename_with(from, to, RenameFlags::NOREPLACE)? {
        return Ok(());
    }

    // A link never replaces anything.
    if std::fs::hard_link(from, to).is_ok() {
        return std::fs::remove_file(from);
    }

    // A directory has no links. If its place is taken after this check, it can replace only an empty directory.
    match to.symlink_metadata() {
        Ok(_) => Err(Errno::EXIST.into()),
        Err(error) if error.kind() == ErrorKind::NotFound => std::fs::rename(from, to),
        Err(error) => Err(error),
    }
}

/// Swaps two entries. Where that takes several steps, a crash can leave the old `current` at `NEW.tmp`, and nothing in its place.
pub fn exchange(new: &Path, current: &Path) -> io::Result<()> {
    if rename_with(new, current, RenameFlags::EXCHANGE)? {
        return Ok(());
    }

    let aside = new.with_added_extension("tmp");
    rename_new(current, &aside)?;
    match rename_new(new, current) {
        Ok(()) => rename_new(&aside, new),
        Err(error) => rename_new(&aside, current).and(Err(error)),
    }
}

/// Returns `false` if the file system lacks the flag.
fn rename_with(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<bool> {
    match renameat_with(CWD, from, CWD, to, flags) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}
