//! Checks the type of `hostPath` volumes. Source: `HostPathVolumeSource.type`.

use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

use crate::error::IoContext;
use crate::{Error, Result};

/// Creates the path for the `OrCreate` types, and fails if it exists with another type.
pub(crate) fn check(path: &Path, kind: &str) -> Result<()> {
    let display = path.display();
    let found = std::fs::metadata(path).ok().map(|metadata| metadata.file_type());
    let mismatch =
        |expected: &str| Err(Error::message(format!("hostPath type check failed: {display} is not {expected}")));
    match (kind, found) {
        ("", _) => Ok(()),
        ("DirectoryOrCreate", None) => {
            std::fs::create_dir_all(path).context(|| format!("create {display}"))?;
            set_mode(path, 0o755)
        }
        ("FileOrCreate", None) => {
            // Does not truncate a file that another process has created since the check.
            std::fs::File::options().append(true).create(true).open(path).context(|| format!("create {display}"))?;
            set_mode(path, 0o644)
        }
        ("DirectoryOrCreate" | "Directory", Some(found)) if found.is_dir() => Ok(()),
        ("FileOrCreate" | "File", Some(found)) if found.is_file() => Ok(()),
        ("Socket", Some(found)) if found.is_socket() => Ok(()),
        ("CharDevice", Some(found)) if found.is_char_device() => Ok(()),
        ("BlockDevice", Some(found)) if found.is_block_device() => Ok(()),
        ("DirectoryOrCreate" | "Directory", _) => mismatch("a directory"),
        ("FileOrCreate" | "File", _) => mismatch("a file"),
        ("Socket", _) => mismatch("a socket file"),
        ("CharDevice", _) => mismatch("a character device"),
        ("BlockDevice", _) => mismatch("a block device"),
        (other, _) => Err(Error::message(format!("{other} is an invalid volume type"))),
    }
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
        .context(|| format!("set the mode of {}", path.display()))
}
