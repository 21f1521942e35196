//! `start.json`: the flags and the working directory with which a named cluster starts again.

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
    /// The working directory of the first start, from which a relative `hostPath` leads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    directory: Option<String>,
}

/// Returns the flags that `cluster start` repeats, or `None` if the data directory is not that of a named cluster.
pub fn flags_of_next_start(data_dir: &DataDir) -> Result<Option<Vec<String>>> {
    if coracle_bootstrap::named::name_of(data_dir.root()).is_none() {
        return Ok(None);
    }
    load(&path(data_dir))
}

/// Returns the directory of the first start, if `data_dir` is that of a named cluster or of one of its local nodes.
pub fn first_directory(data_dir: &DataDir) -> Result<Option<PathBuf>> {
    let cluster = data_dir.root().ancestors().find(|dir| coracle_bootstrap::named::name_of(dir).is_some());
    cluster.map_or(Ok(None), |cluster| directory(&path(&DataDir::new(cluster))))
}

pub(crate) fn path(data_dir: &DataDir) -> PathBuf {
    data_dir.root().with_file_name("start.json")
}

pub(crate) fn load(path: &Path) -> Result<Option<Vec<String>>> {
    Ok(read(path)?.map(|record| record.flags))
}

/// Returns the working directory of the first start that has recorded one.
pub(crate) fn directory(path: &Path) -> Result<Option<PathBuf>> {
    Ok(read(path)?.and_then(|record| record.directory).map(PathBuf::from))
}

fn read(path: &Path) -> Result<Option<Record>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.with_context(|| format!("read {}", path.display()))?,
    };
    let damaged = || format!("{} is damaged (delete it, and give the flags to `coracle up --name`)", path.display());
    let record: Record = coracle_json::from_slice(&bytes).with_context(damaged)?;
    ensure!(record.version <= VERSION, "{} was written by a newer release of Coracle", path.display());
    Ok(Some(record))
}

/// Records the flags, and this process's working directory unless the record has one.
pub(crate) fn save(path: &Path, flags: &[String]) -> Result<()> {
    let former = read(path)?;
    let has_flags = former.as_ref().is_some_and(|record| record.flags == flags);
    let recorded = former.and_then(|record| record.directory);
    if has_flags && recorded.is_some() {
        return Ok(());
    }

    let directory = recorded.or_else(|| std::env::current_dir().ok()?.into_os_string().into_string().ok());
    let record = Record { version: VERSION, flags: flags.to_vec(), directory };
    match coracle_bootstrap::write_private(path, &coracle_json::to_vec(&record)?) {
        // A cluster must start on a full disk. A later start records the directory.
        Err(_) if has_flags => Ok(()),
        written => Ok(written?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{"version":1,"flags":["--nodes=2"]}"#;
    const WITH_DIRECTORY: &str = r#"{"version":1,"flags":["--nodes=2"],"directory":"/project"}"#;

    #[test]
    fn keeps_version_1_and_overwrites_no_later_one() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("start.json");
        let flags = vec!["--nodes=2".to_owned()];
        std::fs::write(&path, VERSION_1)?;
        assert_eq!((load(&path)?, directory(&path)?), (Some(flags.clone()), None));
        save(&path, &flags)?;
        assert_eq!(directory(&path)?, Some(std::env::current_dir()?));

        std::fs::write(&path, WITH_DIRECTORY.replace("=2", "=3"))?;
        save(&path, &flags)?;
        assert_eq!(std::fs::read_to_string(&path)?, WITH_DIRECTORY);

        std::fs::write(&path, VERSION_1.replace('1', "2"))?;
        assert!(load(&path).is_err() && save(&path, &[]).is_err());
        Ok(())
    }
}
