//! Describes one file of a container.

use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use coracle_host::Context as _;
use serde::{Deserialize, Serialize};

use crate::{Container, Engine, Result};

/// A file in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathStat {
    /// In bytes.
    pub size: u64,
    /// The type and permission bits of `stat`.
    pub mode: u32,
    /// Nanoseconds since the epoch.
    pub modified_at: i64,
    /// The absolute path that it leads to if it is a symlink, otherwise empty.
    pub link_target: String,
    /// Whether it is a directory or leads to one.
    pub leads_to_dir: bool,
}

impl Engine {
    /// Returns `None` if the container has no such file. The process must have one thread.
    pub fn stat_path(&self, container: &Container, path: &str) -> Result<Option<PathStat>> {
        let (reader, mut writer) = io::pipe().context(|| "create a pipe".to_owned())?;
        let path = PathBuf::from(super::absolute(path));
        let mut found = None;
        let inside = move || writer.write_all(&coracle_json::to_vec(&stat(&path)?)?);
        self.run_both(container, super::Access::Read, inside, || {
            found = coracle_json::from_str(&io::read_to_string(reader)?)?;
            Ok(())
        })?;
        Ok(found)
    }
}

fn stat(path: &Path) -> io::Result<Option<PathStat>> {
    let metadata = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other.map_err(super::archive::at(path))?,
    };
    let dangling = |_| path.read_link().map(|target| path.with_file_name("").join(target));
    let target = metadata.is_symlink().then(|| path.canonicalize().or_else(dangling)).transpose()?;
    Ok(Some(PathStat {
        size: metadata.len(),
        mode: metadata.mode(),
        modified_at: metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec()),
        link_target: target.unwrap_or_default().to_string_lossy().into_owned(),
        leads_to_dir: path.is_dir(),
    }))
}
