//! The store's files. Each generation has a log of writes and, except for the first, a snapshot of the state before
//! them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use coracle_files::{Durability, Replace};

use crate::StoreError;

const LOG: &str = "log-";
const SNAPSHOT: &str = "snapshot-";
/// Suffix of files that are still being written.
const UNFINISHED: &str = ".new";
/// The database file of pre-release versions.
const OLD_FORMAT: &str = "state.db";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Generation {
    pub(crate) snapshot: bool,
    pub(crate) log: bool,
}

pub(crate) type Generations = BTreeMap<u64, Generation>;

pub(crate) fn log(dir: &Path, generation: u64) -> PathBuf {
    dir.join(format!("{LOG}{generation}"))
}

pub(crate) fn snapshot(dir: &Path, generation: u64) -> PathBuf {
    dir.join(format!("{SNAPSHOT}{generation}"))
}

pub(crate) fn list(dir: &Path) -> io::Result<Generations> {
    let mut generations = Generations::new();
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(generations),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        let number = |prefix: &str| name.strip_prefix(prefix)?.parse::<u64>().ok();
        if let Some(generation) = number(LOG) {
            generations.entry(generation).or_default().log = true;
        } else if let Some(generation) = number(SNAPSHOT) {
            generations.entry(generation).or_default().snapshot = true;
        }
    }
    Ok(generations)
}

/// Returns the path of a pre-release database, if there is one.
pub(crate) fn old_format(dir: &Path) -> Option<PathBuf> {
    let path = dir.join(OLD_FORMAT);
    std::fs::metadata(&path).is_ok_and(|file| file.len() > 0).then_some(path)
}

/// Creates a file atomically and durably.
pub(crate) fn create(path: &Path, write: impl FnOnce(&File) -> io::Result<()>) -> io::Result<File> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(UNFINISHED);
    Replace::new(path, Durability::Synced).via(unfinished).mode(0o600).write_with(write)
}

/// Removes the files of a generation. A failure only wastes space, so it is logged and ignored.
pub(crate) fn remove(dir: &Path, generation: u64) {
    for path in [snapshot(dir, generation), log(dir, generation)] {
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "failed to remove an old store file");
            }
            _ => {}
        }
    }
}

/// Removes temporary files left by a crash.
pub(crate) fn remove_unfinished(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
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
