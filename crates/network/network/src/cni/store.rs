//! A directory with one JSON file per sandbox.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use coracle_files::{Durability, Replace};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Error;

const ID_BYTES_MAX: usize = 200;

pub(super) struct Store(pub(super) PathBuf);

/// Whether the text is a valid container ID or network name, and so a safe file name.
pub(super) fn is_identifier(text: &str) -> bool {
    text.len() <= ID_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|character| character.is_ascii_alphanumeric() || "_.-".contains(character))
}

impl Store {
    /// Waits until no other process uses the directory. The lock lasts as long as the file is open.
    pub(super) async fn lock(&self) -> Result<File, Error> {
        let dir = self.0.clone();
        let lock = move || {
            std::fs::create_dir_all(&dir)?;
            let file = File::create(dir.join("lock"))?;
            file.lock().map(|()| file)
        };
        let locked = coracle_tasks::spawn_blocking(lock).await.unwrap_or_else(|error| Err(io::Error::other(error)));
        locked.map_err(|error| failed("lock", &self.0, &error))
    }

    /// The files that can be read. A damaged one is skipped, so that it does not block all other sandboxes.
    pub(super) fn all<T: DeserializeOwned>(&self) -> Vec<T> {
        let paths = std::fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path());
        paths
            .filter(|path| path.extension().is_some_and(|extension| extension == "json"))
            .filter_map(|path| read(&path))
            .collect()
    }

    pub(super) fn get<T: DeserializeOwned>(&self, id: &str) -> Option<T> {
        read(&self.path(id))
    }

    pub(super) fn put(&self, id: &str, record: &impl Serialize) -> Result<(), Error> {
        let path = self.path(id);
        let write = || {
            std::fs::create_dir_all(&self.0)?;
            Replace::new(&path, Durability::Cached).write(&coracle_json::to_vec(record).map_err(io::Error::other)?)
        };
        write().map_err(|error| failed("write", &path, &error))
    }

    pub(super) fn remove(&self, id: &str) -> Result<(), Error> {
        match std::fs::remove_file(self.path(id)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("remove", &self.path(id), &error)),
            _ => Ok(()),
        }
    }

    fn path(&self, id: &str) -> PathBuf {
        self.0.join(format!("{id}.json"))
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let parsed = coracle_json::from_slice(&std::fs::read(path).ok()?);
    parsed.inspect_err(|error| tracing::warn!(%error, path = %path.display(), "skipping a damaged CNI record")).ok()
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> Error {
    Error::Cni(format!("{verb} {}: {error}", path.display()))
}
