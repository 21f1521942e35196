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
    /// Fails if the file is unreadable, because starting without it could give one device to two pods.
    pub fn open(path: PathBuf) -> Result<Self, Error> {
        let state = match std::fs::read(&path) {
            Ok(bytes) => decode(&bytes),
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

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let damaged = |error| format!("damaged checkpoint: {error}");
    let file: File<coracle_json::Value> = coracle_json::from_slice(bytes).map_err(damaged)?;
    if file.version != VERSION {
        return Err(format!("checkpoint of version {}, but this release reads version {VERSION}", file.version));
    }
    coracle_json::from_value(file.state).map_err(damaged)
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
        for (content, message) in [("{\"vers", "damaged"), (r#"{"version":2,"state":{}}"#, "version 2")] {
            std::fs::write(&path, content).expect("write");
            let error = open().err().expect("an error").to_string();
            assert!(error.contains("state.json") && error.contains(message), "{error}");
        }
    }

    #[test]
    fn reads_version_1() {
        let cpus: crate::cpu::State = decode(include_bytes!("../tests/data/cpus.json")).expect("CPUs");
        let plugins: crate::plugins::State =
            decode(include_bytes!("../tests/data/device-plugins.json")).expect("devices");
        let claims: crate::dra::State = decode(include_bytes!("../tests/data/claims.json")).expect("claims");
        assert!(cpus != Default::default() && plugins != Default::default() && !claims.is_empty());
    }
}
