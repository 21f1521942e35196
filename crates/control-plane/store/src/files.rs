//! Which files there are. A generation is a log of writes and, but for the first, a snapshot of what was before them.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::StoreError;

const LOG: &str = "log-";
const SNAPSHOT: &str = "snapshot-";
/// Of files that are not whole yet.
const UNFINISHED: &str = ".new";
/// What the store was before the first release.
const OLD_FORMAT: &str = "state.db";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Generation {
    pub(crate) snapshot: bool,
    pub(crate) log: bool,
}

pub(crate) type Generations = BTreeMap<u64, Generation>;

pub(crate) fn log(folder: &Path, generation: u64) -> PathBuf {
    folder.join(format!("{LOG}{generation}"))
}

pub(crate) fn snapshot(folder: &Path, generation: u64) -> PathBuf {
    folder.join(format!("{SNAPSHOT}{generation}"))
}

pub(crate) fn list(folder: &Path) -> io::Result<Generations> {
    let mut found = Generations::new();
    let entries = match std::fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(found),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        let number = |prefix: &str| name.strip_prefix(prefix)?.parse::<u64>().ok();
        if let Some(generation) = number(LOG) {
            found.entry(generation).or_default().log = true;
        } else if let Some(generation) = number(SNAPSHOT) {
            found.entry(generation).or_default().snapshot = true;
        }
    }
    Ok(found)
}

/// The file of a store that this program cannot read, if there is one.
pub(crate) fn old_format(folder: &Path) -> Option<PathBuf> {
    let path = folder.join(OLD_FORMAT);
    std::fs::metadata(&path).is_ok_and(|file| file.len() > 0).then_some(path)
}

/// Makes a file that is there whole, and on the disk, or not at all.
pub(crate) fn create(path: &Path, write: impl FnOnce(&File) -> io::Result<()>) -> io::Result<File> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(UNFINISHED);
    let unfinished = PathBuf::from(unfinished);
    let make = || {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
        write(&file)?;
        file.sync_all()?;
        // Opened before the file has its name, as that may fail.
        let folder = File::open(path.parent().unwrap_or(path))?;
        std::fs::rename(&unfinished, path)?;
        folder.sync_all()?;
        Ok(file)
    };
    let made = make();
    if made.is_err() {
        let _ = std::fs::remove_file(&unfinished);
    }
    made
}

/// What is left of it costs room and nothing else.
pub(crate) fn remove(folder: &Path, generation: u64) {
    for path in [snapshot(folder, generation), log(folder, generation)] {
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "remove an old file of the store");
            }
            _ => {}
        }
    }
}

/// What a kill left unfinished.
pub(crate) fn remove_unfinished(folder: &Path) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.ends_with(UNFINISHED) && (name.starts_with(LOG) || name.starts_with(SNAPSHOT)) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

pub(crate) fn failure(path: &Path, error: &io::Error) -> StoreError {
    if is_full(error) {
        return StoreError::DiskFull { path: path.to_owned() };
    }
    StoreError::Io { path: path.to_owned(), detail: error.to_string() }
}
