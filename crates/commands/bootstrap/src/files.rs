//! Files that are there whole or not at all.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use crate::{Error, Result};

pub(crate) fn failed<'a>(verb: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> Error + use<'a> {
    move |source| match source.kind() {
        ErrorKind::PermissionDenied => Error::Denied { verb, path: path.to_owned(), owner: owner(path) },
        _ => Error::File { verb, path: path.to_owned(), source },
    }
}

/// Who may do what we may not: the owner of the file or, when that cannot be seen, of the folder that hides it.
fn owner(path: &Path) -> String {
    let uid = path.ancestors().find_map(|path| fs::metadata(path).ok()).map(|metadata| metadata.uid());
    match uid {
        Some(0) | None => "root".to_owned(),
        Some(uid) => format!("the user with id {uid}"),
    }
}

/// Makes a folder and its parents, for the owner only.
pub(crate) fn make_folder(path: &Path) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("create folder", path))
}

/// The file that a file of [`write`] was to become, when it is one that was cut off.
pub(crate) fn written_as(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?.strip_prefix('.')?.strip_suffix(".new")?;
    let (name, process) = name.rsplit_once('.')?;
    process.bytes().all(|byte| byte.is_ascii_digit()).then_some(name)
}

/// Replaces a file by writing beside it and renaming.
pub(crate) fn write(path: &Path, contents: &[u8], mode: u32) -> Result<()> {
    let folder = path.parent().unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let beside = folder.join(format!(".{name}.{}.new", std::process::id()));
    let written = (|| {
        // What a cut-off write of a process with the same number left behind.
        let _ = fs::remove_file(&beside);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&beside)?;
        file.write_all(contents)?;
        file.sync_all()?;
        fs::rename(&beside, path)?;
        File::open(folder)?.sync_all()
    })();
    written.map_err(|error| {
        let _ = fs::remove_file(&beside);
        failed("write", path)(error)
    })
}

/// `None` when there is no such file.
pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", path)(error)),
    }
}
