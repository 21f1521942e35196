//! The directory `node/upgrade`, which a node and its guard share.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::DataDir;
use coracle_files::{Durability, Replace};
use coracle_host::fs::remove_all;
use serde::{Deserialize, Serialize};

use crate::binary::{RUNNING, measure, stamp};
use crate::protocol::{Attempt, Binary};

const VERSION: u32 = 1;
const INCOMING: &str = "incoming-";

/// The content of `record.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Record {
    version: u32,
    pub generation: u64,
    /// The digest of the binary that the last upgrade installed. `previous` counts only while that one runs.
    pub installed: String,
    pub previous: Option<Binary>,
    /// The latest trial, which may be over.
    pub attempt: Option<Attempt>,
    /// The checks that passed before it.
    pub passed: BTreeSet<String>,
    pub is_confirmed: bool,
    pub failure: Option<String>,
    /// The binaries of that trial by their [`stamp`], because a digest takes seconds on a small machine.
    pub measured: BTreeMap<String, Binary>,
}

impl Record {
    pub fn remember(&mut self, path: &Path, binary: &Binary) {
        self.measured.extend(stamp(path).map(|stamp| (stamp, binary.clone())));
    }

    /// Returns the binary of this process.
    pub fn running(&self) -> Result<Binary> {
        let known = stamp(Path::new(RUNNING)).and_then(|stamp| self.measured.get(&stamp).cloned());
        known.map_or_else(|| measure(Path::new(RUNNING), env!("CARGO_PKG_VERSION")), Ok)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Dir(pub PathBuf);

impl Dir {
    pub fn of(data_dir: &DataDir) -> Self {
        Self(data_dir.node().join("upgrade"))
    }

    pub fn create(&self) -> Result<()> {
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.with_context(|| format!("create {}", self.0.display()))
    }

    /// The binary on trial. Its file name becomes that of the process.
    pub fn candidate(&self) -> PathBuf {
        self.0.join("coracle")
    }

    pub fn previous(&self) -> PathBuf {
        self.0.join("previous")
    }

    pub fn load(&self) -> Result<Record> {
        let path = self.0.join("record.json");
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Record::default()),
            read => read.with_context(|| format!("read {}", path.display()))?,
        };
        let record = coracle_json::from_slice::<Record>(&bytes).ok().filter(|record| record.version == VERSION);
        record.with_context(|| format!("{} is damaged or of a newer release: delete it", path.display()))
    }

    pub fn update(&self, change: impl FnOnce(&mut Record)) -> Result<()> {
        let mut record = Record { version: VERSION, ..self.load()? };
        change(&mut record);

        let path = self.0.join("record.json");
        let written = Replace::new(&path, Durability::Synced).write(&coracle_json::to_vec(&record)?);
        written.with_context(|| format!("write {}", path.display()))
    }

    /// Returns the digest and the length of the partial transfer. There is at most one.
    pub fn received(&self) -> Option<(String, u64)> {
        self.0.read_dir().ok()?.flatten().find_map(|entry| {
            Some((entry.file_name().to_str()?.strip_prefix(INCOMING)?.to_owned(), entry.metadata().ok()?.len()))
        })
    }

    pub fn receive(&self, binary: &Binary, offset: u64, chunk: &[u8]) -> Result<()> {
        let path = self.incoming(&binary.sha256)?;
        ensure!(offset.saturating_add(chunk.len() as u64) <= binary.bytes, "the file has grown during the transfer");
        self.create()?;
        if let Some((other, _)) = self.received().filter(|(digest, _)| *digest != binary.sha256) {
            remove_all(&self.incoming(&other)?)?;
        }

        let file = File::options().write(true).create(true).truncate(false).mode(0o755).open(&path);
        let written = file.and_then(|file| file.write_all_at(chunk, offset));
        if written.is_err() {
            // The disk may be full, and pods need it more.
            remove_all(&path)?;
        }
        written.with_context(|| format!("write {}", path.display()))
    }

    /// Returns the path of the received or the previous binary, if its digest is right.
    pub fn verified(&self, attempt: &Attempt) -> Result<PathBuf> {
        let path = if attempt.is_rollback { self.previous() } else { self.incoming(&attempt.binary.sha256)? };
        let found = measure(&path, &attempt.binary.version)?;
        if found != attempt.binary {
            self.discard()?;
            bail!("the binary has the digest {}, not {}", found.sha256, attempt.binary.sha256);
        }
        Ok(path)
    }

    /// Makes the received or the previous binary the candidate.
    pub fn stage(&self, attempt: &Attempt) -> Result<()> {
        remove_all(&self.candidate())?;
        match attempt.is_rollback {
            true => std::fs::hard_link(self.previous(), self.candidate()).context("find the previous binary"),
            false => std::fs::rename(self.incoming(&attempt.binary.sha256)?, self.candidate())
                .context("find the received binary"),
        }
    }

    /// Deletes what was received, and the directory if it has nothing else.
    pub fn discard(&self) -> Result<()> {
        if let Some((digest, _)) = self.received() {
            remove_all(&self.incoming(&digest)?)?;
        }
        let _ = std::fs::remove_dir(&self.0);
        Ok(())
    }

    /// Returns whether any process has the lock of the data directory or of its store.
    pub fn is_node_locked(&self) -> bool {
        let Some(data_dir) = self.0.ancestors().nth(2).map(DataDir::new) else { return false };
        let mut locks = [data_dir.root().join("lock"), data_dir.store().join("lock")].into_iter().flat_map(File::open);
        locks.any(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    pub fn incoming(&self, sha256: &str) -> Result<PathBuf> {
        ensure!(sha256.bytes().all(|byte| byte.is_ascii_hexdigit()), "{sha256:?} is not a digest");
        Ok(self.0.join(format!("{INCOMING}{sha256}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &str = r#"{"version":1,"generation":2,"installed":"bb",
        "previous":{"version":"0.4.0","sha256":"aa","bytes":3},
        "attempt":{"binary":{"version":"0.5.0","sha256":"bb","bytes":4},"generation":2,"isRollback":false,
            "checksWorkloads":true,"secondsMax":180},
        "passed":["cluster DNS"],"isConfirmed":true,"failure":null,
        "measured":{"1:2:4:5.6":{"version":"0.5.0","sha256":"bb","bytes":4}}}"#;

    #[test]
    fn format_1_is_read_whole_and_a_newer_one_is_rejected() -> Result<()> {
        let temporary = tempfile::tempdir()?;
        let dir = Dir(temporary.path().to_owned());
        std::fs::write(dir.0.join("record.json"), FORMAT_1)?;
        assert_eq!(coracle_json::to_value(dir.load()?)?, FORMAT_1.parse::<coracle_json::Value>()?);

        std::fs::write(dir.0.join("record.json"), r#"{"version":2}"#)?;
        assert!(dir.load().is_err());
        Ok(())
    }

    #[test]
    fn a_transfer_resumes_and_must_match_its_digest() -> Result<()> {
        let temporary = tempfile::tempdir()?;
        let dir = Dir(temporary.path().to_owned());
        std::fs::write(dir.previous(), "abcd")?;
        let binary = measure(&dir.previous(), "0.4.0")?;
        let attempt = Attempt {
            binary: binary.clone(),
            generation: 1,
            is_rollback: false,
            checks_workloads: true,
            seconds_max: 1,
        };

        dir.receive(&Binary { sha256: "00".to_owned(), ..binary.clone() }, 0, b"old")?;
        for (rest, is_whole) in [(b"xx", false), (b"cd", true)] {
            dir.receive(&binary, 0, b"ab")?;
            assert_eq!(dir.received(), Some((binary.sha256.clone(), 2)));
            dir.receive(&binary, 2, rest)?;
            let staged = dir.verified(&attempt).and_then(|_| dir.stage(&attempt));
            assert_eq!((staged.is_ok(), dir.received()), (is_whole, None));
        }
        assert!(dir.receive(&binary, 2, b"cde").is_err());
        Ok(())
    }
}
