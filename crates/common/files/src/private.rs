//! Closes directories to other users.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

const GROUP_AND_OTHERS: u32 = 0o077;
const SEARCH_BY_GROUP_OR_OTHERS: u32 = 0o011;
const STICKY: u32 = 0o1000;

/// Takes all permissions on `dir` from its group and from others, and follows a symlink. Succeeds if no directory is there.
///
/// Fails if the mode cannot be changed, unless a directory above keeps other users out. Behind a symlink, a directory that
/// all users share, such as `/tmp`, is never changed.
pub fn make_private(dir: &Path) -> io::Result<()> {
    let mode = match dir.metadata() {
        Ok(metadata) if metadata.is_dir() && metadata.mode() & GROUP_AND_OTHERS != 0 => metadata.mode() & 0o7777,
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Err(error),
        _ => return Ok(()),
    };

    let reason = if mode & STICKY != 0 && dir.is_symlink() {
        "all users share it".to_owned()
    } else {
        match fs::set_permissions(dir, Permissions::from_mode(mode & !GROUP_AND_OTHERS)) {
            Ok(()) => return Ok(()),
            Err(error) => format!("its mode cannot be changed: {error}"),
        }
    };

    let real = dir.canonicalize()?;
    if real.ancestors().any(|above| above.metadata().is_ok_and(|it| it.mode() & SEARCH_BY_GROUP_OR_OTHERS == 0)) {
        return Ok(());
    }
    let real = real.display();
    Err(io::Error::other(format!("other users can enter {real}, and {reason}: use a directory with mode 700 instead")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closes_the_target_of_a_symlink_unless_all_users_share_it() -> io::Result<()> {
        let root = tempfile::tempdir_in("/tmp")?;
        fs::set_permissions(root.path(), Permissions::from_mode(0o755))?;
        let disk = root.path().join("disk");
        let link = root.path().join("link");
        std::os::unix::fs::symlink(&disk, &link)?;
        make_private(&link)?;
        fs::create_dir(&disk)?;

        for (path, before, after, is_private) in
            [(&link, 0o755, 0o700, true), (&disk, 0o1777, 0o1700, true), (&link, 0o1777, 0o1777, false)]
        {
            fs::set_permissions(&disk, Permissions::from_mode(before))?;
            assert_eq!(make_private(path).is_ok(), is_private, "{before:o}");
            assert_eq!(disk.metadata()?.mode() & 0o7777, after, "{before:o}");
        }
        Ok(())
    }
}
