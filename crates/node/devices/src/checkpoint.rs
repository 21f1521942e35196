//! State that survives a restart of the kubelet, as a JSON file.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Error;

const VERSION: u32 = 1;

/// A value and its file, which exists only while the value is not the default.
pub(crate) struct Checkpoint<T> {
    path: PathBuf,
    state: Mutex<T>,
}

#[derive(Serialize, Deserialize)]
struct File<T> {
    version: u32,
    state: T,
}

impl<T: Default + Clone + PartialEq + Serialize + DeserializeOwned> Checkpoint<T> {
    /// Sets a damaged file aside, because it must not keep the node and its API server from starting. Fails if the file
    /// cannot be read or is of another version.
    pub fn open(path: PathBuf) -> Result<Self, Error> {
        let state = match std::fs::read(&path) {
            Ok(bytes) => decode(&bytes).map(|state| state.unwrap_or_else(|| set_aside(&path))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(T::default()),
            Err(error) => Err(error.to_string()),
        };
        match state {
            Ok(state) => Ok(Self { path, state: Mutex::new(state) }),
            Err(reason) => Err(Error::Checkpoint { path, reason }),
        }
    }

    pub fn read<R>(&self, inspect: impl FnOnce(&T) -> R) -> R {
        inspect(&self.locked())
    }

    /// Applies a change durably, or not at all if it or the write fails. Returns whether the state differs.
    pub(crate) fn update(&self, change: impl FnOnce(&mut T) -> Result<(), String>) -> Result<bool, String> {
        let mut state = self.locked();
        let mut updated = state.clone();
        change(&mut updated)?;
        if updated == *state {
            return Ok(false);
        }
        if updated == T::default() {
            let failed = std::fs::remove_file(&self.path).err().filter(|_| self.path.exists());
            failed.map_or(Ok(()), |error| Err(format!("remove {}: {error}", self.path.display())))?;
        } else {
            let bytes =
                coracle_json::to_vec(&File { version: VERSION, state: &updated }).map_err(|error| error.to_string())?;
            coracle_host::fs::replace(&self.path, &bytes, true).map_err(|error| error.to_string())?;
        }
        *state = updated;
        Ok(true)
    }

    fn locked(&self) -> MutexGuard<'_, T> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns `None` if the bytes are damaged.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<Option<T>, String> {
    let Ok(file) = coracle_json::from_slice::<File<coracle_json::Value>>(bytes) else { return Ok(None) };
    if file.version != VERSION {
        return Err(format!("checkpoint of version {}, but this release reads version {VERSION}", file.version));
    }
    Ok(coracle_json::from_value(file.state).ok())
}

fn set_aside<T: Default>(path: &std::path::Path) -> T {
    tracing::warn!(
        path = %path.display(),
        "starting without a damaged checkpoint; recreate the pods that have devices or exclusive CPUs, which new pods may get too"
    );
    // If it stays, the next assignment replaces it.
    let _ = std::fs::rename(path, path.with_extension("damaged"));
    T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_complete_changes() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("state.json");
        let open = || Checkpoint::<u32>::open(path.clone());
        let set = |value: u32, result: Result<(), String>| {
            open().expect("open").update(|state| {
                *state = value;
                result
            })
        };
        assert_eq!(set(7, Ok(())), Ok(true));
        assert!(set(8, Err("no".to_owned())).is_err());
        assert_eq!(open().expect("open").read(|state| *state), 7);
        assert_eq!((set(0, Ok(())), path.exists()), (Ok(true), false));
        std::fs::write(&path, "{\"vers").expect("write");
        assert_eq!(open().expect("open").read(|state| *state), 0);
        assert!(!path.exists() && dir.path().join("state.damaged").exists());
        std::fs::write(&path, r#"{"version":2,"state":{}}"#).expect("write");
        let error = open().err().expect("an error").to_string();
        assert!(error.contains("state.json") && error.contains("version 2"), "{error}");
    }

    #[test]
    fn reads_version_1() {
        let cpus: crate::cpu::State =
            decode(include_bytes!("../tests/data/cpus.json")).expect("version").expect("CPUs");
        let plugins: crate::plugins::State =
            decode(include_bytes!("../tests/data/device-plugins.json")).expect("version").expect("devices");
        let claims: crate::dra::State =
            decode(include_bytes!("../tests/data/claims.json")).expect("version").expect("claims");
        assert!(cpus != Default::default() && plugins != Default::default() && !claims.is_empty());
    }
}
