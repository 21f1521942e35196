//! Finds, measures and removes the volumes of this machine.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_well_known::volume_dirs;
use serde::{Deserialize, Serialize};

use crate::{Hidden, Incoming, incoming, readers, removal, tree};

/// In the directory of a container's volume: its name, labels and options, and its files.
pub(crate) const RECORD_FILE: &str = "volume.json";
pub(crate) const FILES_DIR: &str = "_data";
const CONTAINERS_DIR: &str = "engine/volumes";
/// How long a command waits for the readers of a volume that it removes.
const READERS_TIME_MAX: Duration = Duration::from_secs(60);

/// A volume on one node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum VolumeId {
    /// That of a PVC, by the name of its directory.
    Claim(String),
    /// That of containers outside of pods, by its name.
    Container(String),
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim(dir) => write!(f, "volume {dir}"),
            Self::Container(name) => write!(f, "container volume {name}"),
        }
    }
}

/// The volumes of this machine.
#[derive(Debug, Clone)]
pub struct Volumes {
    pub(crate) claims_dir: PathBuf,
    containers_dir: PathBuf,
    /// That of an engine outside of the data directory.
    shared_dir: Option<PathBuf>,
}

impl Volumes {
    /// Neither directory has to exist.
    #[must_use]
    pub fn new(claims_dir: PathBuf, containers_dir: PathBuf) -> Self {
        Self { claims_dir, containers_dir, shared_dir: None }
    }

    /// Returns the volumes of a data directory.
    #[must_use]
    pub fn in_data_dir(root: &Path) -> Self {
        Self::new(root.join("volumes"), root.join(CONTAINERS_DIR))
    }

    /// Adds the volumes of the engine in another data directory, which also gets the new volumes of containers.
    #[must_use]
    pub fn with_engine(self, root: &Path) -> Self {
        let shared_dir = Some(root.join(CONTAINERS_DIR)).filter(|dir| *dir != self.containers_dir);
        Self { shared_dir, ..self }
    }

    /// Returns the directory of a volume that is out of reach, because the added engine has a volume of the same name.
    #[must_use]
    pub fn shadowed_by(&self, id: &VolumeId) -> Option<PathBuf> {
        let VolumeId::Container(name) = id else { return None };
        Some(self.containers_dir.join(name)).filter(|own| own.exists() && self.parent(id) != self.containers_dir)
    }

    /// Returns all volumes, sorted. Other files in their directories are not listed.
    pub fn list(&self) -> io::Result<Vec<VolumeId>> {
        let mut names = names_in(&self.claims_dir)?;
        // That directory is the user's, and one broken disk must not hide the volumes of the others.
        for disk in self.disks() {
            names.extend(names_in(&disk).into_iter().flatten());
        }

        let claims = names.into_iter().filter(|name| is_claim_dir(name)).map(VolumeId::Claim);
        let containers = self.containers_dirs().map(|dir| names_in(dir)).collect::<io::Result<Vec<_>>>()?;
        let containers = containers.into_iter().flatten().map(VolumeId::Container);

        let mut all: Vec<VolumeId> = claims.chain(containers).filter(|id| self.exists(id)).collect();
        all.sort();
        all.dedup();
        Ok(all)
    }

    /// Returns the directory with a volume's files. Fails if no volume can have that name.
    pub fn path(&self, id: &VolumeId) -> io::Result<PathBuf> {
        let dir = self.dir(id)?;
        Ok(if matches!(id, VolumeId::Container(_)) { dir.join(FILES_DIR) } else { dir })
    }

    /// Returns whether the volume is there. A symlink is no volume.
    #[must_use]
    pub fn exists(&self, id: &VolumeId) -> bool {
        let Ok(dir) = self.dir(id) else { return false };
        crate::dirs::is_real_dir(&dir) && (matches!(id, VolumeId::Claim(_)) || dir.join(RECORD_FILE).is_file())
    }

    /// Like [`Self::exists`], but false for a container's volume of which only the record is left.
    #[must_use]
    pub fn has_files(&self, id: &VolumeId) -> bool {
        self.exists(id) && self.path(id).is_ok_and(|path| path.symlink_metadata().is_ok())
    }

    /// Fails if the volumes of containers have a disk of their own that is not mounted. Records the disk if it is.
    pub fn check_containers_disk(&self) -> io::Result<()> {
        self.containers_dirs().try_for_each(|dir| crate::disk::check_containers_disk(dir))
    }

    /// Returns the bytes that a volume takes on its disk.
    pub fn size(&self, id: &VolumeId) -> io::Result<u64> {
        Ok(coracle_host::fs::disk_usage(&self.path(id)?).0)
    }

    /// Returns the JSON with the labels and options of a container's volume, and `None` for that of a PVC.
    pub fn record(&self, id: &VolumeId) -> io::Result<Option<String>> {
        match id {
            VolumeId::Claim(_) => Ok(None),
            VolumeId::Container(_) => std::fs::read_to_string(self.dir(id)?.join(RECORD_FILE)).map(Some),
        }
    }

    /// Removes a volume, if it exists: [`Self::wait_for_readers`], [`Self::hide`] and [`Hidden::delete`].
    pub fn remove(&self, id: &VolumeId) -> io::Result<()> {
        self.wait_for_readers(id)?;
        self.hide(id)?.delete()
    }

    /// Fails with `WouldBlock` if a transfer still reads the volume after a minute.
    pub fn wait_for_readers(&self, id: &VolumeId) -> io::Result<()> {
        readers::wait_for_readers(&self.path(id)?, READERS_TIME_MAX)
    }

    /// Takes a volume out of sight in one step, which fails its readers. Fails with `ResourceBusy` while anything is mounted in it.
    pub fn hide(&self, id: &VolumeId) -> io::Result<Hidden> {
        removal::hide(&self.dir(id)?, &self.path(id)?)
    }

    /// Deletes in the background what killed processes have left of removed and unfinished volumes.
    pub fn resume_removals(&self) {
        let volumes = self.clone();
        let resume = move || {
            for parent in [&volumes.claims_dir, &volumes.containers_dir].into_iter().chain(&volumes.disks()) {
                incoming::remove_abandoned(parent);
                removal::resume(parent);
            }
        };
        if let Err(error) = coracle_tasks::spawn_request_thread("volume removal", resume) {
            tracing::warn!(%error, "failed to look for the files of removed volumes");
        }
    }

    /// Begins a new volume. Fails with `AlreadyExists` if anything has its name, other than a record without files.
    pub fn receive(&self, id: &VolumeId) -> io::Result<Incoming> {
        self.check_disk_of(id)?;

        let has_only_record = self.exists(id) && !self.has_files(id);
        Incoming::begin(id, &self.parent(id), self.dir(id)?, has_only_record)
    }

    pub(crate) fn check_disk_of(&self, id: &VolumeId) -> io::Result<()> {
        match id {
            VolumeId::Claim(name) => crate::check_disk_of(&self.claims_dir, name),
            VolumeId::Container(_) => self.check_containers_disk(),
        }
    }

    /// Returns the directory that holds all volumes of the same kind and disk.
    pub(crate) fn parent(&self, id: &VolumeId) -> PathBuf {
        match id {
            VolumeId::Claim(name) => volume_dirs::parent(&self.claims_dir, name),
            VolumeId::Container(name) => {
                let holder = self.containers_dirs().find(|dir| dir.join(name).symlink_metadata().is_ok());
                holder.or(self.shared_dir.as_ref()).unwrap_or(&self.containers_dir).clone()
            }
        }
    }

    fn containers_dirs(&self) -> impl Iterator<Item = &PathBuf> {
        self.shared_dir.iter().chain([&self.containers_dir])
    }

    fn disks(&self) -> Vec<PathBuf> {
        let disks = self.claims_dir.with_file_name(volume_dirs::DISKS_DIR);
        names_in(&disks).into_iter().flatten().map(|name| disks.join(name)).collect()
    }

    fn dir(&self, id: &VolumeId) -> io::Result<PathBuf> {
        let (VolumeId::Claim(name) | VolumeId::Container(name)) = id;
        if !tree::is_name(name.as_bytes()) || name.starts_with('.') {
            return Err(io::Error::new(ErrorKind::InvalidInput, format!("{name:?} is not the directory of a volume")));
        }
        Ok(self.parent(id).join(name))
    }
}

/// The provisioner names them `pvc-UID_NAMESPACE_NAME`.
fn is_claim_dir(name: &str) -> bool {
    let parts = name.strip_prefix("pvc-").and_then(|rest| rest.split_once('_'));
    parts.is_some_and(|(uid, _)| !uid.is_empty() && uid.chars().all(|c| c.is_ascii_hexdigit() || c == '-'))
}

pub(crate) fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_volumes_are_listed_and_removed() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let at = |path: &str| root.path().join(path);
        let claim = format!("pvc-{}_shop_data", uuid::Uuid::nil());
        for dir in [&format!("volumes/{claim}"), "volumes/pvc-of_mine", "engine/volumes/a/_data", "engine/volumes/b"] {
            std::fs::create_dir_all(at(dir))?;
        }
        std::fs::write(at("engine/volumes/a/volume.json"), "{}")?;
        std::os::unix::fs::symlink("a", at("engine/volumes/link"))?;

        let volumes = Volumes::in_data_dir(root.path());
        let all = volumes.list()?;
        assert_eq!(all, [VolumeId::Claim(claim), VolumeId::Container("a".into())]);

        for name in ["link", "..", "", "a/_data"] {
            volumes.remove(&VolumeId::Container(name.into())).expect_err(name);
        }
        assert!(at("engine/volumes/a/_data").exists());

        all.iter().chain(&all).try_for_each(|id| volumes.remove(id))?;
        assert!(volumes.list()?.is_empty() && at("volumes/pvc-of_mine").exists() && at("engine/volumes/b").exists());
        Ok(())
    }

    #[test]
    fn an_added_engine_comes_before_that_of_the_data_directory() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let at = |data_dir: &str, name: &str| root.path().join(data_dir).join(CONTAINERS_DIR).join(name);
        for dir in [at("own", "both"), at("own", "own"), at("user", "both"), at("user", "user")] {
            std::fs::create_dir_all(&dir)?;
            std::fs::write(dir.join(RECORD_FILE), "{}")?;
        }

        let volumes = Volumes::in_data_dir(&root.path().join("own")).with_engine(&root.path().join("user"));

        assert_eq!(volumes.list()?.len(), 3);
        for (name, data_dir) in [("both", "user"), ("own", "own"), ("user", "user"), ("new", "user")] {
            let id = VolumeId::Container(name.to_owned());
            assert_eq!(volumes.dir(&id)?, at(data_dir, name));
            assert_eq!(volumes.shadowed_by(&id), (name == "both").then(|| at("own", name)));
        }
        Ok(())
    }

    #[test]
    fn a_record_without_files_gets_them_back_once() -> io::Result<()> {
        use crate::Sink as _;

        let source = tempfile::tempdir()?;
        std::fs::write(source.path().join("rows"), "saved")?;
        let root = tempfile::tempdir()?;
        let dir = root.path().join("engine/volumes/a");
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join(RECORD_FILE), "present")?;
        let volumes = Volumes::in_data_dir(root.path());
        let id = VolumeId::Container("a".into());

        let mut incoming = Box::new(volumes.receive(&id)?);
        incoming.add(&mut tree::tests::packed(source.path())?.as_slice())?;
        incoming.commit(&crate::Placement { capacity: 0, record: Some("saved".into()) })?;

        assert_eq!(std::fs::read_to_string(dir.join("_data/rows"))?, "saved");
        assert_eq!(volumes.record(&id)?.as_deref(), Some("present"));
        assert!(volumes.receive(&id).is_err_and(|error| error.kind() == ErrorKind::AlreadyExists));
        Ok(())
    }
}
