//! `start.json`: the flags with which a named cluster starts again.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::DataDir;
use serde::{Deserialize, Serialize};

const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    flags: Vec<String>,
}

/// Returns the flags that `cluster start` repeats, or `None` if the data directory is not that of a named cluster.
pub fn flags_of_next_start(data_dir: &DataDir) -> Result<Option<Vec<String>>> {
    if coracle_bootstrap::named::name_of(data_dir.root()).is_none() {
        return Ok(None);
    }
    load(&path(data_dir))
}

pub(crate) fn path(data_dir: &DataDir) -> PathBuf {
    data_dir.root().with_file_name("start.json")
}

pub(crate) fn load(path: &Path) -> Result<Option<Vec<String>>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.with_context(|| format!("read {}", path.display()))?,
    };
    let damaged = || format!("{} is damaged (delete it, and give the flags to `coracle up --name`)", path.display());
    let record: Record = coracle_json::from_slice(&bytes).with_context(damaged)?;
    ensure!(record.version <= VERSION, "{} was written by a newer release of Coracle", path.display());
    Ok(Some(record.flags))
}

/// Writes only a change, so that a cluster starts on a full disk.
pub(crate) fn save(path: &Path, flags: &[String]) -> Result<()> {
    if load(path)?.as_deref() != Some(flags) {
        let record = Record { version: VERSION, flags: flags.to_vec() };
        coracle_bootstrap::write_private(path, &coracle_json::to_vec(&record)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{"version":1,"flags":["--nodes=2"]}"#;

    #[test]
    fn keeps_version_1_and_overwrites_no_later_one() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("start.json");
        let flags = vec!["--nodes=2".to_owned()];
        save(&path, &flags)?;
        assert_eq!(std::fs::read_to_string(&path)?, VERSION_1);
        assert_eq!(load(&path)?, Some(flags));

        std::fs::write(&path, VERSION_1.replace('1', "2"))?;
        assert!(load(&path).is_err() && save(&path, &[]).is_err());
        Ok(())
    }
}
