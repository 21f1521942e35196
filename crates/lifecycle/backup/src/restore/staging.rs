//! Unpacks volumes beside their place, so that each appears whole or not at all.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{DirBuilder, File};
use std::io::Read;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use coracle_format::human_size;
use coracle_host::fs::{remove_all, sync_dir, sync_file_system};
use coracle_provisioner::create_volume_dir;
use indicatif::ProgressBar;

use crate::volumes::LocalVolume;
use crate::wire::printable;
use crate::{Summary, tree};

/// The context of an error that concerns one volume.
#[derive(Debug)]
pub(super) struct Unfit {
    /// Its name in the backup.
    pub name: String,
    claim: String,
}

impl Unfit {
    fn of(name: &str, volume: &LocalVolume) -> Self {
        Self { name: printable(name), claim: printable(&volume.claim) }
    }
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unpack the volume of PVC {}", self.claim)
    }
}

/// A directory in the volumes directory that only root can enter. It is removed on drop, or by the next restore.
pub(super) struct Staging {
    volumes_dir: PathBuf,
    dir: PathBuf,
    /// By their names in the backup.
    volumes: BTreeMap<String, LocalVolume>,
    bar: ProgressBar,
    _lock: File,
}

impl Staging {
    /// Fails if one of the volumes' directories exists, or the disk is too small for them.
    pub fn begin(volumes_dir: &Path, volumes: BTreeMap<String, LocalVolume>, summary: &Summary) -> Result<Self> {
        let open =
            || DirBuilder::new().recursive(true).mode(0o711).create(volumes_dir).and_then(|()| File::open(volumes_dir));
        let lock = open().with_context(|| format!("create {}", volumes_dir.display()))?;
        lock.try_lock().map_err(|_| anyhow!("another restore is writing to {}", volumes_dir.display()))?;
        let dir = volumes_dir.join(".restoring");
        remove_all(&dir)?;
        for path in volumes.values().map(|volume| volumes_dir.join(&volume.dir)) {
            ensure!(
                path.symlink_metadata().is_err(),
                "{} exists, and a restore overwrites nothing: move it away",
                path.display()
            );
        }
        let sizes = || summary.volumes.iter().filter(|(name, _)| volumes.contains_key(*name));
        let bytes: u64 = sizes().map(|(_, usage)| usage.bytes).sum();
        let disk = rustix::fs::fstatvfs(&lock)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if let Some((name, usage)) = sizes().max_by_key(|(_, usage)| usage.bytes).filter(|_| bytes > free) {
            let ([needed, free, largest], path) = ([bytes, free, usage.bytes].map(human_size), volumes_dir.display());
            let reason =
                format!("it takes {largest} of the {needed} that the volumes need, and {path} has {free} free");
            return Err(anyhow!(reason).context(Unfit::of(name, &volumes[name])));
        }
        DirBuilder::new().mode(0o700).create(&dir).with_context(|| format!("create {}", dir.display()))?;
        let bar = crate::stream::progress("restoring", bytes);
        Ok(Self { volumes_dir: volumes_dir.to_owned(), dir, volumes, bar, _lock: lock })
    }

    /// Unpacks the section of a volume, if that is one of ours. Adds what the user must know to `notes`.
    pub fn unpack(&self, name: &str, body: &mut dyn Read, notes: &mut Vec<String>) -> Result<()> {
        let Some(volume) = self.volumes.get(name) else { return Ok(()) };
        self.bar.set_message(format!("volume of {}", volume.claim));
        let path = self.dir.join(&volume.dir);
        let mut body = std::io::BufReader::with_capacity(crate::wire::BUFFER_BYTES, self.bar.wrap_read(body));
        // The quota comes last: where none was enforced, the volume may have outgrown its capacity.
        let unpacked = create_volume_dir(&path, 0)
            .and_then(|()| tree::unpack(&mut body, &path))
            .and_then(|skipped| create_volume_dir(&path, volume.capacity).map(|()| skipped));
        let skipped = Vec::from_iter(unpacked.with_context(|| Unfit::of(name, volume))?);
        if !skipped.is_empty() {
            notes.push(format!(
                "PVC {}: this file system refused the extended attributes {}",
                volume.claim,
                skipped.join(", ")
            ));
        }
        Ok(())
    }

    /// Returns where the volumes will be.
    pub fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.volumes.values().map(|volume| self.volumes_dir.join(&volume.dir))
    }

    /// Moves the volumes into place, durably.
    pub fn commit(self) -> Result<()> {
        sync_file_system(&self.dir)?;
        for volume in self.volumes.values() {
            move_new(&self.dir.join(&volume.dir), &self.volumes_dir.join(&volume.dir))?;
        }
        Ok(sync_dir(&self.volumes_dir)?)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // The next restore tries again.
        let _ = remove_all(&self.dir);
    }
}

/// Renames a file or a directory, unless something has the new name.
pub(super) fn move_new(from: &Path, to: &Path) -> Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).with_context(|| format!("create {}", to.display()))
}
