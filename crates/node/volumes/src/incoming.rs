//! Writes a new volume beside its place, so that it appears whole or not at all.

use std::fs::{DirBuilder, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use coracle_files::disk::rename_new;
use coracle_host::fs::remove_all;
use serde::{Deserialize, Serialize};

use crate::local::{FILES_DIR, RECORD_FILE};
use crate::wire::{self, invalid};
use crate::{Needs, Unmet, VolumeId, create_volume_dir, removal, set_quota, tree};

/// A directory with this prefix and a UUID holds one unfinished volume. Its writer keeps it locked.
const STAGE_PREFIX: &str = ".incoming-";
const STAGE_ATTEMPTS_MAX: usize = 16;

/// Takes the passes of a new volume. If it is dropped before the commit, nothing is left.
pub trait Sink {
    /// Reads one pass to its end.
    fn add(&mut self, pass: &mut dyn Read) -> io::Result<()>;
    /// Puts the volume in its place, durably. Fails unless the last pass was added, or if the place was taken meanwhile.
    fn commit(self: Box<Self>, placement: &Placement) -> io::Result<Received>;
}

/// What a volume has besides its files.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Placement {
    /// The quota of a PVC's volume in bytes, or 0 for none.
    pub capacity: u64,
    /// The [`crate::Volumes::record`] of a container's volume.
    pub record: Option<String>,
}

/// A volume that was committed.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Received {
    /// The directory of its files, on its node.
    pub path: PathBuf,
    /// Names of extended attributes that the file system refused.
    pub skipped_xattrs: Vec<String>,
}

/// A [`Sink`] on this machine.
#[derive(Debug)]
pub struct Incoming {
    is_claim: bool,
    /// The target exists with its record, and gets only the files.
    has_only_record: bool,
    stage: PathBuf,
    lock: File,
    target: PathBuf,
    phase: Phase,
    /// Whether this process lives long enough to delete an unfinished volume in the background.
    pub(crate) is_on_node: bool,
}

#[derive(Debug)]
enum Phase {
    New,
    Open(tree::Draft),
    Whole { skipped_xattrs: Vec<String> },
    Failed,
}

impl Incoming {
    pub(crate) fn begin(id: &VolumeId, parent: &Path, target: PathBuf, has_only_record: bool) -> io::Result<Self> {
        if !has_only_record && target.symlink_metadata().is_ok() {
            let message = format!("{} exists, and is not overwritten", target.display());
            return Err(io::Error::new(ErrorKind::AlreadyExists, message));
        }

        let is_claim = matches!(id, VolumeId::Claim(_));
        crate::dirs::create_parent(parent)?;
        remove_abandoned(parent);

        let (stage, lock) = create_stage(parent)?;
        let incoming = Self { is_claim, has_only_record, stage, lock, target, phase: Phase::New, is_on_node: false };
        let files = incoming.files_in(&incoming.dir());
        match is_claim {
            // The limit comes last: where none was enforced, the volume may have outgrown its capacity.
            true => create_volume_dir(&files, 0)?,
            false => std::fs::create_dir_all(&files)?,
        }
        Ok(incoming)
    }

    /// Writes what has arrived to the disk, so that the commit has little left to do.
    pub(crate) fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.lock)?)
    }

    /// Returns what its disk would not keep, and leaves nothing there.
    pub(crate) fn try_out(self, needs: &Needs) -> io::Result<Unmet> {
        needs.try_in(&self.files_in(&self.dir()))
    }

    fn dir(&self) -> PathBuf {
        self.stage.join("volume")
    }

    fn files_in(&self, dir: &Path) -> PathBuf {
        if self.is_claim { dir.to_owned() } else { dir.join(FILES_DIR) }
    }
}

impl Sink for Incoming {
    fn add(&mut self, pass: &mut dyn Read) -> io::Result<()> {
        let mut draft = match std::mem::replace(&mut self.phase, Phase::Failed) {
            Phase::New => tree::Draft::new(self.files_in(&self.dir())),
            Phase::Open(draft) => draft,
            Phase::Whole { .. } | Phase::Failed => return Err(tree::pass_after_last()),
        };

        // Most of a large extent bypasses a small buffer.
        let mut pass = BufReader::new(pass);
        let (kind, skipped) = tree::unpack_pass(&mut pass, &mut draft)?;
        wire::expect_end(&mut pass)?;

        self.phase = match kind {
            tree::Pass::Early => Phase::Open(draft),
            tree::Pass::Last => Phase::Whole { skipped_xattrs: Vec::from_iter(skipped) },
        };
        Ok(())
    }

    fn commit(self: Box<Self>, placement: &Placement) -> io::Result<Received> {
        let Phase::Whole { skipped_xattrs } = &self.phase else { return Err(wire::truncated()) };
        match (self.is_claim, &placement.record) {
            (true, _) => set_quota(&self.dir(), placement.capacity)?,
            (false, Some(record)) => std::fs::write(self.dir().join(RECORD_FILE), record)?,
            (false, None) => return Err(invalid("a container's volume needs its record")),
        }

        rustix::fs::syncfs(&self.lock)?;
        let moved = |dir: &Path| if self.has_only_record { self.files_in(dir) } else { dir.to_owned() };
        let target = moved(&self.target);
        rename_new(&moved(&self.dir()), &target)?;
        target.parent().map(|parent| File::open(parent)?.sync_all()).transpose()?;
        Ok(Received { path: self.files_in(&self.target), skipped_xattrs: skipped_xattrs.clone() })
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if self.is_on_node && self.dir().exists() {
            discard(&self.stage);
        } else {
            // The next volume that arrives tries again.
            let _ = remove_all(&self.stage);
        }
    }
}

/// Returns a new directory and its lock. Until it is locked, [`remove_abandoned`] may take it away.
fn create_stage(parent: &Path) -> io::Result<(PathBuf, File)> {
    for _ in 0..STAGE_ATTEMPTS_MAX {
        let stage = parent.join(format!("{STAGE_PREFIX}{}", uuid::Uuid::new_v4()));
        DirBuilder::new().mode(0o700).create(&stage)?;

        let locked = File::open(&stage).and_then(|lock| lock.lock().map(|()| lock));
        if stage.try_exists()? {
            return Ok((stage, locked?));
        }
    }
    Err(io::Error::other(format!("new directories in {} keep being removed", parent.display())))
}

/// Removes the unfinished volumes of processes that were killed. A directory that cannot be read fails its own users.
pub(crate) fn remove_abandoned(parent: &Path) {
    for path in removal::entries_with(parent, STAGE_PREFIX).into_iter().flatten() {
        let Some(lock) = File::open(&path).ok().filter(|stage| stage.try_lock().is_ok()) else { continue };
        // An empty one may be about to be locked. It goes under the lock, so that its writer notices.
        if std::fs::remove_dir(&path).is_err() {
            drop(lock);
            discard(&path);
        }
    }
}

fn discard(stage: &Path) {
    if let Err(error) = removal::remove_volume_dir(stage) {
        coracle_tasks::warn_limited!(%error, path = %stage.display(), "failed to remove an unfinished volume");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_locked_directory_stays_even_if_empty() -> io::Result<()> {
        let parent = tempfile::tempdir()?;
        let (in_use, _lock) = create_stage(parent.path())?;
        for content in ["", "volume/rows"] {
            std::fs::create_dir_all(parent.path().join(format!("{STAGE_PREFIX}{}/{content}", uuid::Uuid::new_v4())))?;
        }

        remove_abandoned(parent.path());
        removal::tests::wait_for_entries(parent.path(), 1)?;
        assert!(in_use.exists());
        Ok(())
    }
}
