//! Atomic file writes and IO error context.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

use coracle_files::{Durability, Replace};

use crate::{Error, Result};

pub(crate) fn failed<'a>(verb: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> Error + use<'a> {
    move |source| match source.kind() {
        ErrorKind::PermissionDenied => Error::Denied { verb, path: path.to_owned(), owner: owner(path) },
        _ => Error::File { verb, path: path.to_owned(), source },
    }
}

/// Describes the owner of `path`, or of its nearest accessible ancestor.
fn owner(path: &Path) -> String {
    let uid = path.ancestors().find_map(|path| fs::metadata(path).ok()).map(|metadata| metadata.uid());
    match uid {
        Some(0) | None => "root".to_owned(),
        Some(uid) => format!("the user with id {uid}"),
    }
}

/// Creates a directory and its parents with mode 0700, durably.
pub(crate) fn create_dir(path: &Path) -> Result<()> {
    let missing = path.ancestors().take_while(|dir| !dir.exists()).count();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("create directory", path))?;
    // A parent that may not be read cannot be synced.
    let mut parents = path.ancestors().skip(1).take(missing).filter_map(|parent| fs::File::open(parent).ok());
    parents.try_for_each(|parent| parent.sync_all()).map_err(failed("sync", path))
}

/// If `path` is a temporary file left by an interrupted [`write`], returns the name of its target.
pub(crate) fn temporary_file_target(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?.strip_prefix('.')?.strip_suffix(".new")?;
    let (name, process) = name.rsplit_once('.')?;
    process.bytes().all(|byte| byte.is_ascii_digit()).then_some(name)
}

/// Replaces a file atomically and durably.
pub(crate) fn write(path: &Path, contents: &[u8], mode: u32) -> Result<()> {
    let dir = path.parent().unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary = dir.join(format!(".{name}.{}.new", std::process::id()));
    Replace::new(path, Durability::Synced).via(temporary).mode(mode).write(contents).map_err(failed("write", path))
}

/// Replaces a file that only its owner may read, atomically and durably. Creates its directory if needed.
pub fn write_private(path: &Path, contents: &[u8]) -> Result<()> {
    path.parent().map_or(Ok(()), create_dir)?;
    write(path, contents, 0o600)
}

/// Reads a text file. Returns `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", path)(error)),
    }
}
