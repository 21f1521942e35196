//! Records which files of a data directory are not the cluster's, although they have the names of its files.
//!
//! The first start records what it finds, such as the user's CA or the volumes of another cluster on the same disk. A
//! directory of release 0.3.0 or earlier has no record, so there the [layout](crate::layout) decides alone.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::files::{failed, read, write};
use crate::layout::is_empty;
use crate::{Contents, DataDir, Error, Result};

pub(crate) const FILE: &str = "ownership.json";
const VERSION: u32 = 1;

/// A start would replace these without reading them.
const OVERWRITTEN: [&str; 7] =
    ["api-servers", "apply-status.json", "flags.json", "host.json", "lock", "restoring", "store.importing"];

/// The record of one data directory. Its paths are relative, so it holds for a moved directory too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    version: u32,
    /// What was there before the cluster.
    found: BTreeSet<PathBuf>,
    /// The volumes that a reset has left for the next cluster.
    kept: BTreeSet<PathBuf>,
}

impl Ownership {
    /// Reads the record. Where no cluster has started, all counts as found but the engine's files and kept volumes.
    pub fn of(data_dir: &DataDir) -> Result<Self> {
        let stored = Self::load(data_dir)?;
        if has_started(data_dir) || (stored.is_none() && data_dir.has_only_volumes()) {
            return Ok(stored.unwrap_or_default());
        }
        stored.unwrap_or_default().survey(data_dir)
    }

    /// Lists the directory, and tells Coracle's entries from all others.
    pub fn contents(&self, data_dir: &DataDir) -> Result<Contents> {
        let mut contents = Contents::read(data_dir.root())?;
        contents.others.extend(contents.own.extract_if(.., |path| self.found.contains(path)));
        contents.others.sort();
        Ok(contents)
    }

    /// Records the volumes that a reset leaves for the next cluster. Returns whether the record must outlive that reset.
    pub fn hand_over(&self, data_dir: &DataDir, volumes: &[PathBuf]) -> Result<bool> {
        let is_needed = !volumes.is_empty() || self.found.iter().any(|path| path.starts_with("volumes"));
        if is_needed {
            Self { kept: volumes.iter().cloned().collect(), ..self.clone() }.save(data_dir)?;
        }
        Ok(is_needed)
    }

    /// Fails if a first start would overwrite a file of the user.
    pub(crate) fn check(data_dir: &DataDir) -> Result<()> {
        let has_content = |path: &PathBuf| path.metadata().is_ok_and(|file| file.len() > 0) && !is_empty(path);
        match OVERWRITTEN.iter().map(|name| data_dir.root().join(name)).find(has_content) {
            Some(path) if !has_started(data_dir) => Err(Error::Foreign(path)),
            _ => Ok(()),
        }
    }

    /// Records what a first start finds, if anything. The directory must be locked.
    pub(crate) fn claim(data_dir: &DataDir) -> Result<()> {
        if has_started(data_dir) {
            return Ok(());
        }
        let stored = Self::load(data_dir)?.unwrap_or_default();
        let current = stored.clone().survey(data_dir)?;
        if current == stored { Ok(()) } else { current.save(data_dir) }
    }

    fn survey(self, data_dir: &DataDir) -> Result<Self> {
        let root = data_dir.root();
        // Containers and images need no cluster.
        let has_engine = ["engine/names", "node/images/leases"].iter().any(|mark| root.join(mark).exists());
        let is_ours = |path: &Path| {
            [FILE, "lock", crate::reset_guard::FILE].iter().any(|name| path == Path::new(name))
                || self.kept.contains(path)
                || (has_engine && (path.starts_with("engine") || path.starts_with("node/images")))
                || (root.join(path).is_symlink() && is_empty(&root.join(path).join(".")))
                || (!path.starts_with("volumes") && is_empty(&root.join(path)))
        };
        let found = Contents::read(root)?.own.into_iter().filter(|path| !is_ours(path)).collect();
        Ok(Self { found, ..self })
    }

    fn load(data_dir: &DataDir) -> Result<Option<Self>> {
        let path = data_dir.root().join(FILE);
        let Some(text) = read(&path)? else { return Ok(None) };
        let record: Self = coracle_json::from_str(&text).map_err(|error| Error::Damaged {
            path,
            reason: format!(
                "{error}: move your own keys, backups and volumes out of the directory, and delete that file"
            ),
        })?;
        if record.version > VERSION {
            return Err(Error::Newer { path: data_dir.root().to_owned(), found: record.version, known: VERSION });
        }
        Ok(Some(record))
    }

    fn save(self, data_dir: &DataDir) -> Result<()> {
        let path = data_dir.root().join(FILE);
        let text = coracle_json::to_vec(&Self { version: VERSION, ..self }).map_err(std::io::Error::other);
        write(&path, &text.map_err(failed("write", &path))?, 0o600)
    }
}

/// Returns whether a cluster or one of its components has used the directory since its last reset.
fn has_started(data_dir: &DataDir) -> bool {
    let root = data_dir.root();
    let marks = ["kubeconfigs.json", "local-node.json", "store/mark", "etcd/member.json", "node/runtime"];
    data_dir.exists()
        || marks.iter().any(|mark| root.join(mark).exists())
        || std::fs::read_to_string(root.join("lock")).is_ok_and(|pid| pid.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write_private;

    const VERSION_1: &str = r#"{"version":1,"found":["pki/ca.key"],"kept":[]}"#;

    #[test]
    fn only_the_first_start_records_what_it_finds() -> Result<()> {
        let dir = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(dir.path());
        for name in ["ca.key", "sa.key"] {
            write_private(&data_dir.pki(name), b"key")?;
            data_dir.lock()?;
        }
        assert_eq!(read(&dir.path().join(FILE))?.as_deref(), Some(VERSION_1));
        assert_eq!(Ownership::of(&data_dir)?.contents(&data_dir)?.others, [Path::new("pki/ca.key")]);

        for text in ["{", &VERSION_1.replace('1', "2")] {
            write_private(&dir.path().join(FILE), text.as_bytes())?;
            assert!(Ownership::of(&data_dir).is_err(), "{text}");
        }
        Ok(())
    }

    #[test]
    fn a_first_start_overwrites_no_file() -> Result<()> {
        for name in ["lock", "host.json", "restoring/photo"] {
            let dir = tempfile::tempdir().expect("directory");
            write_private(&dir.path().join(name), b"mine")?;
            assert!(matches!(DataDir::new(dir.path()).lock(), Err(Error::Foreign(_))), "{name}");
            assert_eq!(read(&dir.path().join(name))?.as_deref(), Some("mine"));
        }
        Ok(())
    }
}
